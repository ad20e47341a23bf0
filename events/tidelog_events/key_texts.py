"""Joins the values of a template into a key that no other values have (docs/how-to/job-types.md#templates).

The *plain text* of a key is its template with the values in their places. Several lists of values may have
the same one: `acme-eu-sales` is `acme` with `eu-sales`, and also `acme-eu` with `sales`. Exactly one of these
*splits* keeps the plain text, and which one depends only on the text and the declared types. All other
values get a *marked text*, which ends with a digest of them. So do values whose plain text is no valid key,
or ends like a marked one. Therefore only a collision of digests gives different values the same key.

Keys are stored, and producers of several releases must agree on them. So no release may change these rules.
"""

import json
import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from hashlib import sha256
from string import Formatter
from typing import Final, NamedTuple

from tidelog_events.template_values import TemplateValue, ValueKind

_MARK: Final = "@@"
_DIGEST_DIGITS: Final = 32
_MARKED: Final = re.compile(rf"{_MARK}[0-9a-f]{{{_DIGEST_DIGITS}}}\Z")

_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE | re.ASCII)
_UUID_CHARS: Final = 36
_DATE: Final = r"\d{4}-\d\d-\d\d"
_TIME: Final = r"\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)?"
_PATTERNS: Final = {
    ValueKind.INT: re.compile(r"-?[1-9]\d*|0", re.ASCII),
    ValueKind.BOOL: re.compile(r"true|false"),
    ValueKind.UUID: re.compile(_UUID.pattern),
    ValueKind.DATE: re.compile(_DATE, re.ASCII),
    ValueKind.TIME: re.compile(_TIME, re.ASCII),
    ValueKind.DATETIME: re.compile(rf"{_DATE}T{_TIME}", re.ASCII),
    ValueKind.TIMEDELTA: re.compile(r"-?P[\dYMDTHS.]+", re.ASCII),
}
"""The texts of each kind. A match is the longest text at its place. Any other kind may have any text."""
_OF_ONE_LENGTH: Final = ([_PATTERNS[ValueKind.UUID]], [_PATTERNS[ValueKind.DATE]])


def parse_template(template: str) -> tuple[list[str], list[str]]:
    """The texts before, between and after the values, and the names of these. Raises `ValueError`."""
    literals = [""]
    names: list[str] = []
    for literal, name, format_spec, conversion in Formatter().parse(template):
        if format_spec or conversion:
            raise ValueError("braces may hold only the name of an argument, and of its fields")
        literals[-1] += literal
        if name is None:
            continue
        if names and not literals[-1]:
            raise ValueError('put a separator between two values, or "1" and "23" would equal "12" and "3"')
        names.append(name)
        literals.append("")
    return literals, names


def is_marked(key: str) -> bool:
    """Whether a key ends as a marked text does."""
    return _MARK in key and _MARKED.search(key) is not None


class KeyBounds(NamedTuple):
    """The length that a kind of key may have, and the characters that it must not have."""

    max_chars: int
    forbidden: re.Pattern[str]


class _Split(NamedTuple):
    """Where the last values of a text end. The least split keeps the plain text.

    It has the most values that are whole UUIDs, and among such splits, the shortest first values.
    """

    other_values: int
    ends: tuple[int, ...]

    def after(self, end: int, *, is_uuid: bool) -> _Split:
        """This split with one more value at its start."""
        return _Split(self.other_values if is_uuid else self.other_values + 1, (end, *self.ends))


class KeyTemplate:
    """The `literals` of a template, between which its `values` stand."""

    def __init__(self, literals: Sequence[str], values: Sequence[TemplateValue]) -> None:
        self._literals = literals
        self._format = "%s".join(literal.replace("%", "%%") for literal in literals)
        self._patterns = [_patterns_of(value) for value in values]
        self._separators = frozenset(literal[0] for literal in literals[1:-1])
        self._has_one_split = sum(each not in _OF_ONE_LENGTH for each in self._patterns) <= 1

    def plain(self, texts: Sequence[str | None]) -> str:
        """The plain text of values, none of which is None."""
        return self._format % tuple(texts)

    def key(self, texts: Sequence[str | None], bounds: KeyBounds) -> str:
        """The key of these values, and of no others."""
        if None in texts:
            return self.marked(texts, bounds)
        plain = self.plain(texts)
        if len(plain) > bounds.max_chars or bounds.forbidden.search(plain):
            return self.marked(texts, bounds)
        if is_marked(plain):
            return self.marked(texts, bounds)
        return plain if self.keeps(plain, texts) else self.marked(texts, bounds)

    def marked(self, texts: Sequence[str | None], bounds: KeyBounds) -> str:
        """The marked text. People recognize it by its start, which is as much of the plain text as fits."""
        digest = sha256(json.dumps([self._literals, texts]).encode()).hexdigest()[:_DIGEST_DIGITS]
        start = self.plain([text or "" for text in texts])[: bounds.max_chars - len(_MARK) - _DIGEST_DIGITS]
        return f"{bounds.forbidden.sub('_', start)}{_MARK}{digest}"

    def keeps(self, plain: str, texts: Sequence[str | None]) -> bool:
        """Whether these values are the split that keeps their plain text."""
        if self._has_one_split:
            return True
        values = [text or "" for text in texts]
        if self._separators.isdisjoint("".join(values)):
            return True  # the literals need every separator of the text, so they cannot stand elsewhere
        if len(values) == 2:
            return self._is_least_pair(values[0], values[1])
        ends = []
        position = 0
        for literal, value in zip(self._literals, values, strict=False):
            position += len(literal) + len(value)
            ends.append(position)
        split = self._least_split(plain)
        return split is not None and split.ends == tuple(ends)

    def _is_least_pair(self, first: str, second: str) -> bool:
        """The rule of `_Split` for two values. Nearly all templates have no more, and this is far faster."""
        separator = self._literals[1]
        joined = f"{first}{separator}{second}"
        most, least_end = -1, None
        for found in self._before_last.finditer(joined):
            end = found.start()
            if (uuids := self._uuids_in_pair(joined[:end], joined[end + len(separator) :])) > most:
                most, least_end = uuids, end
        return least_end == len(first)

    @cached_property
    def _before_last(self) -> re.Pattern[str]:
        """Matches before each separator after which the text is a possible last value."""
        patterns = self._patterns[-1]
        last = ".*" if patterns is None else "|".join(each.pattern for each in patterns)
        return re.compile(rf"(?={re.escape(self._literals[-2])}(?:{last})\Z)", re.ASCII | re.DOTALL)

    def _uuids_in_pair(self, first: str, second: str) -> int:
        """How many of two values are whole UUIDs, or -1 if the first lacks its declared type."""
        patterns = self._patterns[0]
        if patterns is not None and not any(pattern.fullmatch(first) for pattern in patterns):
            return -1
        uuids = 0
        for text in (first, second):
            if len(text) == _UUID_CHARS and _UUID.match(text):
                uuids += 1
        return uuids

    def _least_split(self, plain: str) -> _Split | None:
        """Read the values from the last to the first, so that the time grows only with the length."""
        # By where the present value may end, the least split of the values after it.
        rests = {len(plain) - len(self._literals[-1]): _Split(0, ())}
        for index in reversed(range(len(self._patterns))):
            before, patterns = self._literals[index], self._patterns[index]
            starts = list(_ends_of(before, plain)) if index else [len(before)]
            if patterns is None:
                found = _read_any_text(plain, starts, rests)
            else:
                found = _read_patterns(plain, starts, rests, patterns)
            rests = {start - len(before): split for start, split in found}
        return rests.get(0)


def _patterns_of(value: TemplateValue) -> list[re.Pattern[str]] | None:
    """The patterns of which each text of the value matches one. None if it may have any text."""
    if any(not form.choices and form.kind not in _PATTERNS for form in value.forms):
        return None
    patterns = [_PATTERNS[form.kind] for form in value.forms if not form.choices]
    choices = [each for form in value.forms for each in form.choices]
    defaults = [step.default for step in value.steps if step.default is not None]  # they may have any type
    choices += [text for text in defaults if not any(each.fullmatch(text) for each in patterns)]
    if choices:
        patterns.append(re.compile("|".join(map(re.escape, sorted(choices, key=len, reverse=True)))))
    return patterns


def _ends_of(literal: str, plain: str) -> Iterator[int]:
    position = plain.find(literal)
    while position >= 0:
        yield position + len(literal)
        position = plain.find(literal, position + 1)


def _read_any_text(plain: str, starts: list[int], rests: dict[int, _Split]) -> Iterator[tuple[int, _Split]]:
    """The least split from each start, for a value that may have any text."""
    ends = sorted(rests)
    least: _Split | None = None
    for start in reversed(starts):
        while ends and ends[-1] >= start:
            end = ends.pop()
            split = rests[end].after(end, is_uuid=False)
            least = split if least is None else min(least, split)
        if least is None:
            continue
        end = start + _UUID_CHARS
        if end in rests and _UUID.match(plain, start):
            yield start, min(least, rests[end].after(end, is_uuid=True))
        else:
            yield start, least


def _read_patterns(
    plain: str, starts: list[int], rests: dict[int, _Split], patterns: list[re.Pattern[str]]
) -> Iterator[tuple[int, _Split]]:
    """The least split from each start, for a value that matches one of the patterns."""
    for start in starts:
        splits = [
            rests[end].after(end, is_uuid=_UUID.fullmatch(plain, start, end) is not None)
            for pattern in patterns
            if (longest := pattern.match(plain, start))
            for end in range(start, longest.end() + 1)
            if end in rests and pattern.fullmatch(plain, start, end)
        ]
        if splits:
            yield start, min(splits)
