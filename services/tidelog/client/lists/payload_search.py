"""What a search for arguments matches. It tests the text of a payload, so numbers of any length are found."""

import json
import re
from typing import Final

from tidelog.client.errors import InvalidCommand
from tidelog.values.envelope import Envelope
from tidelog.values.reference import Reference
from tidelog_projections.read.payloads import PayloadTest

_MAX_SEARCH_CHARS: Final = 200
_MAX_TERMS: Final = 5
_ESCAPE: Final = re.compile(r'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])+')
_TOKEN: Final = re.compile(r'(?P<quoted>"[^"]*")(?P<colon>\s*:\s*)?|(?P<equals>\s+=\s*)|[{}\[\],]')
"""What `_terms` respells: a name in JSON, an equals sign after a blank, and the punctuation of JSON."""
_TERM: Final = re.compile(r'(?:"[^"]*"|[^\s"])+')


def unescape(text: str) -> str:
    """JSON text with characters in place of its escapes."""
    return _ESCAPE.sub(lambda found: json.loads(f'"{found[0]}"'), text)


def payload_test(search: str) -> PayloadTest:
    """Tests whether a payload has all terms of a search, in upper or lower case.

    A term is any part of the payload, or `name=value` for a field with just that value, at any depth. Quotes
    keep words together, and fields may be pasted as JSON. Raises `InvalidCommand` if the search is too long.
    """
    terms = _terms(search[: _MAX_SEARCH_CHARS + 1].casefold())
    if len(search) > _MAX_SEARCH_CHARS or len(terms) > _MAX_TERMS:
        raise InvalidCommand(
            "arguments", f"a search has at most {_MAX_TERMS} words and {_MAX_SEARCH_CHARS} characters"
        )
    patterns = [(term, _field(term)) for term in terms]

    def test(payload: bytes) -> bool | None:
        if Envelope.parse(payload) or Reference.parse(payload):
            return None
        text = unescape(payload.decode()).casefold()
        return all(term in text or (field and field.search(text)) for term, field in patterns)

    return test


def _terms(search: str) -> list[str]:
    """The terms of a search, without their quotes."""
    is_json = any(found["colon"] for found in _TOKEN.finditer(search))

    def respell(found: re.Match[str]) -> str:
        if found["quoted"]:
            return found["quoted"] + ("=" if found["colon"] else "")
        if found["equals"]:
            return "="
        return " " if is_json else found[0]

    terms = [term.removesuffix(",") for term in _TERM.findall(_TOKEN.sub(respell, search))]
    # In JSON, a name without a value is that of an object or an array.
    return [(term.removesuffix("=") if is_json else term).replace('"', "") for term in terms]


def _field(term: str) -> re.Pattern[str] | None:
    """Finds the field of a term `name=value`. The value may be a string or not."""
    name, equals, value = map(re.escape, term.partition("="))
    return re.compile(rf'"{name}"\s*+:\s*+(?:"{value}"|{value}\s*+[,}}])') if equals else None
