"""The arguments of jobs in lists. It shortens the text of a payload, so numbers stay as they were written."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from tidelog.client.lists.payload_search import unescape
from tidelog.encryption.envelope import Envelope
from tidelog.util.formatting import escape

_MAX_CHARS: Final = 160
_TOKEN: Final = re.compile(r'"((?:[^"\\]|\\.)*+)"?(\s*:\s*)?|\s*(,)\s*|\s+')
"""A string or a name, which may be cut off; a comma; or blanks."""


class ShortArguments(NamedTuple):
    """The arguments of a job on one line. The text is empty if there are none, or if they are encrypted."""

    text: str
    is_encrypted: bool = False


def shorten(payload: bytes) -> ShortArguments:
    """`to="ann@example.org", amount=12` for a payload with these two fields."""
    if Envelope.parse(payload) is not None:
        return ShortArguments("", is_encrypted=True)
    whole = payload.decode().strip()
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
