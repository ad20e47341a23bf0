"""Parses and writes JSON as RFC 8259 defines it, with integers of any size (docs/protocol/commands.md)."""

import json
import re
import sys
from math import isinf
from typing import Any, TypeAlias

import msgspec

from tidelog_events.bounds import MAX_JSON_DEPTH


class HugeInt:
    """An integer with more digits than Python converts."""

    __slots__ = ("digits",)

    def __init__(self, digits: str) -> None:
        self.digits = digits


class JsonBytes(bytes):
    """A JSON value as compact UTF-8 text, such as a payload or an output.

    orjson rejects subclasses of bytes: pass `bytes(text)`.
    """

    __slots__ = ()


Json: TypeAlias = "bool | int | float | str | HugeInt | list[Json] | dict[str, Json] | None"
"""A JSON value in memory."""

NULL = JsonBytes(b"null")


class NotJson(ValueError):
    """The text is not JSON."""


class NotStorable(ValueError):
    """Tidelog cannot store the value: NaN, a lone surrogate, too many levels, or a type that JSON lacks."""


_TOO_DEEP = f"more than {MAX_JSON_DEPTH} levels of nesting"
_AS_SQUARE_BRACKETS = bytes.maketrans(b"{}", b"[]")
_NO_BRACKET_OR_QUOTE = bytes(byte for byte in range(256) if byte not in b'[]{}"')
_decoder = msgspec.json.Decoder()


def _digits(value: Any) -> msgspec.Raw:
    if isinstance(value, HugeInt):
        return msgspec.Raw(value.digits)
    raise TypeError(f"{type(value).__name__} is not a JSON type")


_encoder = msgspec.json.Encoder(enc_hook=_digits)
_PYTHON_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def loads(text: bytes) -> Json:
    """Parse JSON.

    If a key occurs twice, the last value counts. Raises `NotJson`, also for NaN, Infinity, numbers that
    overflow a double, and invalid UTF-8.
    """
    try:
        value: Json = _decoder.decode(text)
    except msgspec.MsgspecError, RecursionError:
        return _loads_slowly(text)
    return value


def dumps(value: Json) -> JsonBytes:
    """Write, as compact JSON, a value that `loads` returned.

    Raises:
        NotStorable: the value has a lone surrogate, or more than 512 levels.
    """
    if value is None:
        return NULL  # msgspec omits a default only if it is the same object
    try:
        text = _encoder.encode(value)
    except UnicodeEncodeError:
        raise NotStorable("a lone surrogate") from None
    except RecursionError:
        raise NotStorable(_TOO_DEEP) from None
    return _checked_depth(text)


def from_python(value: object) -> JsonBytes:
    """Write a Python value as compact JSON.

    Raises:
        NotStorable: the value has NaN, infinity, a lone surrogate, more than 512 levels, or a type that JSON
            lacks.
    """
    try:
        text = _PYTHON_ENCODER.encode(value).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise NotStorable(f"not a JSON value: {error}") from None
    return _checked_depth(text)


def from_json_types(value: Json) -> JsonBytes:
    """Like `from_python`, but faster, for a value that has only the types of JSON."""
    try:
        text = dumps(value)
    except TypeError, ValueError:
        return from_python(value)  # for its error, and for subclasses of these types
    return from_python(value) if text.count(NULL) else text  # msgspec writes NaN and infinity as null


def _checked_depth(text: bytes) -> JsonBytes:
    may_be_too_deep = len(text) > MAX_JSON_DEPTH and text.count(b"[") + text.count(b"{") > MAX_JSON_DEPTH
    if may_be_too_deep and _is_too_deep(text):
        raise NotStorable(_TOO_DEEP)
    return JsonBytes(text)


def _is_too_deep(text: bytes) -> bool:
    """Look only at the brackets. Walking a value would take seconds, even if its size is then refused."""
    unescaped = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = unescaped.translate(_AS_SQUARE_BRACKETS, _NO_BRACKET_OR_QUOTE).replace(b'""', b"")
    brackets = b"".join(marks.split(b'"')[::2])  # those outside of strings
    for _ in range(MAX_JSON_DEPTH):
        brackets = brackets.replace(b"[]", b"")  # the innermost level
        if not brackets:
            return False
    return True


# The functions below parse valid JSON that msgspec rejects: lone surrogates, integers of thousands of digits,
# and deep nesting. They are parsed so that the `Invalid` reply can name the field.

_MAX_INT_DIGITS = sys.int_info.str_digits_check_threshold
"""Python converts this many digits, whatever PYTHONINTMAXSTRDIGITS says."""
_STRING_OR_BRACKET = re.compile(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"?|[\[\]{}]')


def _loads_slowly(text: bytes) -> Json:
    try:
        value: Json = json.loads(
            _without_deep_values(text.decode()),
            parse_int=lambda digits: int(digits) if len(digits) <= _MAX_INT_DIGITS else HugeInt(digits),
            parse_float=_finite,
            parse_constant=_reject_constant,
        )
    except (ValueError, RecursionError) as error:
        raise NotJson(f"not JSON: {error}") from None
    return value


def _without_deep_values(text: str) -> str:
    """Remove values that are nested too deeply for any parser. What is left is still too deep to be valid."""
    if text.count("[") + text.count("{") <= MAX_JSON_DEPTH:
        return text
    kept: list[str] = []
    depth = start = 0
    for token in _STRING_OR_BRACKET.finditer(text):
        if token[0] in ("[", "{"):
            depth += 1
            if depth == MAX_JSON_DEPTH + 8:
                kept.append(text[start : token.start()])
        elif token[0] in ("]", "}"):
            if depth == MAX_JSON_DEPTH + 8:
                kept.append("[]")
                start = token.end()
            depth -= 1
    if depth >= MAX_JSON_DEPTH + 8:
        raise NotJson("not JSON: a closing bracket is missing")
    return "".join((*kept, text[start:]))


def _finite(number: str) -> float:
    real = float(number)
    if isinf(real):
        raise NotJson(f"the number {number[:40]} overflows a double")
    return real


def _reject_constant(name: str) -> Json:
    raise NotJson(f"{name} is not JSON")
