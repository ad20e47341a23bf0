"""The macros and patterns of conformance cases (see `tests/cases/README.md`)."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from tidelog_events.instants import SECOND, Instant, NotAnInstant, parse_instant

START = parse_instant("2026-01-01T00:00:00Z")
Counters = Mapping[str, int]
"""The counters of the surrounding loops, by their letters."""

_TERM = r"([a-z])(?:\*(\d+))?([+-]\d+)?"


def lines_of(script: list[Any], counters: Counters | None = None) -> Iterator[str]:
    """The lines of input that a script stands for."""
    counters = counters or {}
    for entry in script:
        if "for" in entry:
            for count in range(entry["from"], entry["to"] + 1):
                yield from lines_of(entry["do"], {**counters, entry["for"]: count})
        else:
            yield entry["raw"] if "raw" in entry else json.dumps(expand(entry, counters))


def expand(value: Any, counters: Counters) -> Any:
    """Replace the macros in a value."""
    match value:
        case {"$n": _} | {"$repeat": _} | {"$concat": _} if len(value) > 1:
            raise ValueError(f"keys beside a macro are ignored: {short(value)}")
        case str() if counters:
            return re.sub(rf"\{{{_TERM}\}}", lambda found: str(_compute(found, counters)), value)
        case list():
            return [part for entry in value for part in _expand_entry(entry, counters)]
        case {"$n": term}:
            found = re.fullmatch(_TERM, term)
            assert found, f"cannot compute {term!r}"
            return _compute(found, counters)
        case {"$repeat": [text, times]}:
            return text * times
        case {"$concat": parts}:
            return "".join(expand(part, counters) for part in parts)
        case dict():
            return {expand(key, counters): expand(part, counters) for key, part in value.items()}
    return value


def _expand_entry(entry: Any, counters: Counters) -> list[Any]:
    if isinstance(entry, dict) and entry.keys() == {"$range"}:
        letter, first, last, part = entry["$range"]
        return [expand(part, {**counters, letter: count}) for count in range(first, last + 1)]
    return [expand(entry, counters)]


def _compute(term: re.Match[str], counters: Counters) -> int:
    """`i`, `i-1` or `i*2+1`."""
    letter, factor, rest = term.groups()
    return counters[letter] * int(factor or 1) + int(rest or 0)


def mismatch(want: Any, got: Any, path: str = "value") -> str | None:
    """Where a value does not fit a pattern, and why; None if it fits."""
    match want:
        case {"$t": seconds}:
            fits = _instant(got) == START + round(seconds * SECOND)
        case {"$absent": _}:
            fits = False  # `mismatch` is not called for a missing key
        case {"$any": _}:
            fits = got is not None
        case {"$re": expression}:
            fits = isinstance(got, str) and re.search(expression, got) is not None
        case {"$len": length}:
            fits = isinstance(got, list | str) and len(got) == length
        case {"$set": parts}:
            fits = isinstance(got, list) and _fit_in_any_order(parts, got)
        case dict() if isinstance(got, dict):
            faults = (
                _unmentioned(part, got)
                if key == "$mentions"
                else None
                if part == {"$absent": True} and key not in got
                else mismatch(part, got.get(key), f"{path}.{key}")
                for key, part in want.items()
            )
            return next(filter(None, faults), None)
        case list() if isinstance(got, list) and len(want) == len(got):
            faults = (mismatch(part, got[n], f"{path}[{n}]") for n, part in enumerate(want))
            return next(filter(None, faults), None)
        case bool():
            fits = want is got
        case _:
            instant = _instant(want)
            fits = not isinstance(got, bool) and (
                want == got or (instant is not None and instant == _instant(got))
            )
    return None if fits else f"{path}: expected {short(want)}, got {short(got)}"


def short(value: Any) -> str:
    """A value in a message."""
    text = json.dumps(value)
    return text if len(text) <= 200 else f"{text[:200]}…"


def _instant(value: Any) -> Instant | None:
    try:
        return parse_instant(value) if isinstance(value, str) else None
    except NotAnInstant:
        return None


def _fit_in_any_order(patterns: list[Any], entries: list[Any]) -> bool:
    left = list(entries)
    for pattern in patterns:
        found = next((n for n, entry in enumerate(left) if mismatch(pattern, entry) is None), None)
        if found is None:
            return False
        del left[found]
    return not left


def _unmentioned(words: str | list[str], reply: dict[str, Any]) -> str | None:
    rest = json.dumps({key: reply[key] for key in reply.keys() - {"type", "command_id", "result"}})
    names = [words] if isinstance(words, str) else words
    return None if any(word in rest for word in names) else f"none of {names} is mentioned in {rest}"
