"""Refuses a conformance case with an entry that the runner would skip, or that could never fail."""

import re
from functools import cache
from pathlib import Path
from typing import Any

from tests.core.case_syntax import expand, short

from tidelog_events.wire import WireObject

_REQUIRED = {"id", "title", "script"}
_OF_LINES = ("expect", "order", "contains", "never")
CHECKS = {*_OF_LINES, "count", "history", "state", "absent", "audit", "exit", "stderr_contains", "any_of"}
_SCHEMAS = {"transition": "transitions", "reply": "replies", "job": "job-record"}
_OPERATORS = {"$t", "$any", "$absent", "$re", "$len", "$set"}


class BadCase(Exception):
    """The case itself is wrong, whatever the product does."""


def without_repeats(pairs: list[tuple[str, Any]]) -> WireObject:
    """An object of a JSON file. The parser would keep only the last value of a repeated key."""
    _require(len(found := dict(pairs)) == len(pairs), "a key is repeated", [key for key, _ in pairs])
    return found


def checks_of(case: WireObject) -> WireObject:
    """The checks of a case, with their macros expanded. Raises `BadCase`."""
    _require(case.keys() >= _REQUIRED, "a required key is missing", list(case))
    options = case.get("args", ["--partitions", "1"])
    _require(options[:-1] == ["--partitions"], "only --partitions is supported", options)
    _validate_script(case["script"])
    checks = expand({key: case[key] for key in case if key not in {*_REQUIRED, "why", "args", "twice"}}, {})
    if checks or not case.get("twice"):
        _validate_checks(checks, CHECKS)
    return checks


def _validate_script(script: list[Any]) -> None:
    for entry in script:
        if "for" in entry:
            is_loop = entry.keys() == {"for", "from", "to", "do"} and entry["from"] <= entry["to"]
            _require(is_loop, "a loop is empty or has other keys", entry)
            _validate_script(entry["do"])
        elif "raw" in entry:
            _require(len(entry) == 1, "keys beside `raw` are ignored", entry)


def _validate_checks(checks: WireObject, allowed: set[str]) -> None:
    _require(checks and checks.keys() <= allowed, "the checks are missing, unknown or repeated", list(checks))
    _require(checks.get("exit", 0) in (0, 2), "the exit code is neither 0 nor 2", checks.get("exit"))
    for name in checks.keys() - {"exit", "audit"}:
        kind = dict if name in ("history", "state") else list
        _require(
            checks[name] and isinstance(checks[name], kind), "a check is empty or has a wrong type", name
        )
    for name in _OF_LINES:
        for pattern in checks.get(name, ()):
            _validate_line(pattern)
            _require(name != "expect" or "job" not in pattern, "`expect` ignores records", pattern)
    for pattern, _ in checks.get("count", ()):
        _validate_line(pattern)
    for pattern in checks.get("state", {}).values():
        _validate_line({"job": pattern})
    for alternative in checks.get("any_of", ()):
        _validate_checks(alternative, allowed - checks.keys())


def _validate_line(pattern: WireObject) -> None:
    """A misspelt name would pass in `never`, in a count of 0, and as a field that must be null."""
    _require(len(pattern) == 1 and pattern.keys() <= _SCHEMAS.keys(), "the kind of line is unknown", pattern)
    ((kind, fields),) = pattern.items()
    _validate_operators(fields)
    for word in (*fields, *map(fields.get, ("type", "result", "state"))):
        if isinstance(word, str) and not word.startswith("$"):
            is_left_out = fields.get(word) == {"$absent": True} and word in _words_of("commands")
            _require(word in _words_of(_SCHEMAS[kind]) or is_left_out, f"no {kind} has this name", word)


def _validate_operators(pattern: Any) -> None:
    if isinstance(pattern, dict):
        for key, value in pattern.items():
            if key.startswith("$") and key != "$mentions":
                _require(
                    key in _OPERATORS and len(pattern) == 1, "an operator is unknown or not alone", pattern
                )
                _require(key not in ("$any", "$absent") or value is True, "only true is supported", pattern)
            _validate_operators(value)
    elif isinstance(pattern, list):
        for each in pattern:
            _validate_operators(each)


@cache
def _words_of(name: str) -> set[str]:
    schema = Path(__file__).parents[2] / "docs" / "schemas" / f"{name}.json"
    return set(re.findall(r'"(\w+)"', schema.read_text(encoding="utf-8")))


def _require(condition: object, complaint: str, subject: object) -> None:
    if not condition:
        raise BadCase(f"{complaint}: {short(subject)}")
