"""The member of a JSON object with the unset fields of a model (docs/protocol/commands.md#unset-fields).

    {"amount":100,"$unset_fields":{"currency":"EUR"}}

The functions here serve readers that have no types, and only need the values.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final, TypeAlias

from tidelog_events.jsontext import Json, dumps, loads

UNSET_FIELDS: Final = "$unset_fields"
_MEMBER: Final = f'"{UNSET_FIELDS}":'.encode()

JsonPath: TypeAlias = tuple[str | int, ...]


def has_unset_fields(text: bytes) -> bool:
    """Whether any object in this compact JSON has the member."""
    return text.find(_MEMBER) >= 0


def take_unset_fields(value: Json) -> Iterator[tuple[JsonPath, dict[str, Json], dict[str, Json]]]:
    """Remove the member from each object, and yield the object's path, the object, and its unset fields.

    The search continues in whatever the caller leaves in the object.
    """
    pending: list[tuple[JsonPath, Any]] = [((), value)]
    items: Iterable[tuple[str | int, Any]]
    while pending:
        path, part = pending.pop()
        if type(part) is dict:
            if type(part.get(UNSET_FIELDS)) is dict:
                yield path, part, part.pop(UNSET_FIELDS)
            items = part.items()
        elif type(part) is list:
            items = enumerate(part)
        else:
            continue
        for key, item in items:
            if type(item) is dict or type(item) is list:
                pending.append(((*path, key), item))


def load_complete(text: bytes) -> Json:
    """Parse a stored value, and put its unset fields among the others."""
    value = loads(text)
    if has_unset_fields(text):
        for _, fields, unset in take_unset_fields(value):
            for name, item in unset.items():
                fields.setdefault(name, item)
    return value


def complete_text(text: bytes) -> bytes:
    """As `load_complete`, but it returns JSON. A value without unset fields is returned as it is."""
    return dumps(load_complete(text)) if has_unset_fields(text) else text
