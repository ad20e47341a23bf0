"""The arguments of jobs in lists: their short form, and what a search for them matches.

Both work on the text of the payload, so that numbers of any length stay as they were written.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog.encryption.envelope import Envelope
from tidelog.formatting import escape
from tidelog.monitor.problems import Problem

if TYPE_CHECKING:
    from collections.abc import Callable

_MAX_CHARS: Final = 160
_MAX_SEARCH_CHARS: Final = 200
_MAX_TERMS: Final = 5
_ESCAPE: Final = re.compile(r'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])+')
_TOKEN: Final = re.compile(r'"((?:[^"\\]|\\.)*+)"?(\s*:\s*)?|\s*(,)\s*|\s+')
"""A string or a name, which may be cut off; a comma; or blanks."""
_TERM: Final = re.compile(r'(?:"[^"]*"|[^\s"])+')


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
    text = escape(_unescape(_TOKEN.sub(_short_token, start)))
    is_whole = start == whole and len(text) <= _MAX_CHARS
    return ShortArguments(text if is_whole else f"{text[:_MAX_CHARS]}…")


def _short_token(token: re.Match[str]) -> str:
    string, colon, comma = token.groups()
    if string is None:
        return ", " if comma else ""
    return f"{string}=" if colon else token[0]


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda found: json.loads(f'"{found[0]}"'), text)


def payload_test(search: str) -> Callable[[bytes], bool | None]:
    """Tests whether a payload has all terms of a search, in upper or lower case. None: it is encrypted.

    A term is any part of the payload, or `name=value` for a field with just that value, at any depth. Quotes
    keep words together. Raises `Problem` if the search is too long.
    """
    terms = [term.removesuffix(",").replace('"', "") for term in _TERM.findall(search.casefold())]
    if len(search) > _MAX_SEARCH_CHARS or len(terms) > _MAX_TERMS:
        raise Problem(422, f"Search for at most {_MAX_TERMS} words with {_MAX_SEARCH_CHARS} characters.")
    patterns = [(term, _field(term)) for term in terms]

    def test(payload: bytes) -> bool | None:
        if Envelope.parse(payload) is not None:
            return None
        text = _unescape(payload.decode()).casefold()
        return all(term in text or (field and field.search(text)) for term, field in patterns)

    return test


def _field(term: str) -> re.Pattern[str] | None:
    """Finds the field of a term `name=value`. The value may be a string or not."""
    name, equals, value = map(re.escape, term.partition("="))
    return re.compile(rf'"{name}"\s*:\s*(?:"{value}"|{value}\s*[,}}])') if equals else None
