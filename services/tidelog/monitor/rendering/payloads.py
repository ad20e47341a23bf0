"""Shows payloads: shortened in lists, indented and coloured on the page of a job.

Both work on the JSON text, so numbers stay as they were written.
"""

import re
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
from markupsafe import Markup

from tidelog.client.lists.payload_search import unescape
from tidelog.util.formatting import byte_size, escape
from tidelog.values.envelope import Envelope
from tidelog.values.reference import Reference
from tidelog_events.unset_fields import complete_text

_MAX_CHARS: Final = 160
_TOKEN: Final = re.compile(r'"((?:[^"\\]|\\.)*+)"?(\s*:\s*)?|\s*(,)\s*|\s+')
"""A string or a name, which may be cut off; a comma; or blanks."""
_MAX_BYTES: Final = 8_192
"""A document that would be longer stays as it is: markup and indentation multiply its size."""
_VALUE: Final = re.compile(r'("(?:[^"\\]|\\.)*+")(:)?|[-+.\w]+')
"""A string, with a colon if it is a name; or a number, `true`, `false` or `null`."""


class ShortArguments(NamedTuple):
    """The arguments of a job on one line. The text is empty if there are none, or if they are encrypted."""

    text: str
    is_encrypted: bool = False


def shorten(payload: bytes) -> ShortArguments:
    """`to="ann@example.org", amount=12` for a payload with these two fields."""
    if Envelope.parse(payload) is not None:
        return ShortArguments("", is_encrypted=True)
    if (reference := Reference.parse(payload)) is not None:
        return ShortArguments(f"({byte_size(reference.size)} in the store)")
    whole = complete_text(payload).decode().strip()
    whole = "" if whole == "null" else whole[1:-1] if whole.startswith("{") else whole
    start = whole[: 8 * _MAX_CHARS]  # an escape has six characters
    text = escape(unescape(_TOKEN.sub(_short_token, start)))
    is_whole = start == whole and len(text) <= _MAX_CHARS
    return ShortArguments(text if is_whole else f"{text[:_MAX_CHARS]}…")


def _short_token(token: re.Match[str]) -> str:
    string, colon, comma = token.groups()
    if string is None:
        return ", " if comma else ""
    return f"{string}=" if colon else token[0]


def json_markup(document: bytes) -> Markup:
    """The content of a `<pre>` that shows a JSON document."""
    with suppress(msgspec.DecodeError, RecursionError):  # half a character, or too many levels
        if len(document) <= _MAX_BYTES and len(indented := msgspec.json.format(document)) <= _MAX_BYTES:
            # Between the tokens are only brackets, commas and blanks.
            return Markup(_VALUE.sub(_coloured, indented.decode()))  # noqa: S704
    return Markup.escape(document.decode())


def _coloured(token: re.Match[str]) -> str:
    string, colon = token.groups()
    if colon:
        return Markup.escape(token[0])
    return Markup('<span class="{}">{}</span>').format("string" if string else "literal", token[0])
