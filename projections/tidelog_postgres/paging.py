"""Pages of a list: cursors that continue after the last entry.

A page starts after a key (time and id), not at an offset. So every page costs the same, and entries
that are added or deleted between two pages neither repeat nor hide others.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import fields
from hashlib import blake2b
from typing import Any, Final

import orjson

from tidelog_postgres.errors import InvalidQuery
from tidelog_postgres.statements import storable

DEFAULT_PAGE: Final = 50
MAX_PAGE: Final = 500
"""The most entries on a page."""
ADDED_FILTER: Final = {"is_added": True}
"""The metadata of a field that a released filter has gained. While it has its default, digests omit it."""


def digest_of(filters: object) -> str:
    """A digest that identifies a filter. It is the same in each release, since cursors outlast a deploy."""
    encoded = orjson.dumps(filters, default=_digested_fields, option=orjson.OPT_PASSTHROUGH_DATACLASS)
    return blake2b(encoded, digest_size=9).hexdigest()


def _digested_fields(filters: Any) -> dict[str, object]:
    return {
        each.name: getattr(filters, each.name)
        for each in fields(filters)
        if each.metadata != ADDED_FILTER or getattr(filters, each.name) != each.default
    }


def check_limit(limit: int) -> None:
    """Raises `InvalidQuery` unless the limit is 1 to `MAX_PAGE`."""
    if not 1 <= limit <= MAX_PAGE:
        raise InvalidQuery(f"limit is {limit}; a page has 1 to {MAX_PAGE} entries")


def write_cursor(key: tuple[int | str, ...], filters: object) -> str:
    """An opaque cursor for what comes after `key`. It is valid only with the same filter."""
    return urlsafe_b64encode(orjson.dumps([*key, digest_of(filters)])).rstrip(b"=").decode()


def read_cursor(cursor: str, filters: object, types: tuple[type, ...]) -> list[int | str]:
    """The key in a cursor. It must have these types.

    Raises:
        InvalidQuery: this is not a cursor, or it belongs to another filter or order.
    """
    key: list[int | str]
    try:
        *key, digest = orjson.loads(urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4)))
    except TypeError, ValueError:
        key, digest = [], None
    if tuple(map(type, key)) != types:
        raise InvalidQuery(
            f"{cursor[:100]!r} is no cursor. Use the one that came with the last page, or start without one"
        )
    if digest != digest_of(filters):
        raise InvalidQuery(
            f"the cursor {cursor!r} belongs to a listing with other filters or another order. "
            "Repeat those, or start from the first page without a cursor"
        )
    return key


class Arguments(list[object]):
    """The arguments of a query, in order."""

    def add(self, value: object) -> str:
        """Add an argument, and return its placeholder."""
        self.append(storable(value) if isinstance(value, str) else value)
        return f"${len(self)}"
