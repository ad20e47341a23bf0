"""Payloads and outputs on the page of a job: indented and coloured, with each value as it was written."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import msgspec
from markupsafe import Markup, escape

_MAX_BYTES: Final = 8_192
"""A document that would be longer stays as it is: markup and indentation multiply its size."""
_TOKEN: Final = re.compile(r'("(?:[^"\\]|\\.)*+")(:)?|[-+.\w]+')
"""A string, with a colon if it is a name; or a number, `true`, `false` or `null`."""


def json_markup(document: bytes) -> Markup:
    """The content of a `<pre>` that shows a JSON document."""
    with suppress(msgspec.DecodeError, RecursionError):  # half a character, or too many levels
        if len(document) <= _MAX_BYTES and len(indented := msgspec.json.format(document)) <= _MAX_BYTES:
            # Between the tokens are only brackets, commas and blanks.
            return Markup(_TOKEN.sub(_coloured, indented.decode()))  # noqa: S704
    return escape(document.decode())


def _coloured(token: re.Match[str]) -> str:
    string, colon = token.groups()
    if colon:
        return escape(token[0])
    return Markup('<span class="{}">{}</span>').format("string" if string else "literal", token[0])
