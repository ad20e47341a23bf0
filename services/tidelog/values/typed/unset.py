"""Finds the fields of models that were never set, so that they arrive unset too.

A partial update applies `model_dump(exclude_unset=True)`, and would otherwise reset every other field.
pydantic's own `exclude_unset` leaves out too much: the reader would call a factory such as `uuid4` again,
miss what was appended to a default list, and lack the `Literal` that tells the classes of a union apart.
"""

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, cast, get_args, get_origin

from pydantic import BaseModel, RootModel
from pydantic.fields import FieldInfo

from tidelog.values.typed.roundtrip import difference

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
_COLLECTIONS: Final = (list, dict, set, frozenset, tuple)


def has_defaults(schema: object) -> bool:
    """Whether a core schema has a field with a default. Only the values of such a type need a search."""
    if isinstance(schema, dict):
        return schema.get("type") == "default" or any(map(has_defaults, schema.values()))
    return isinstance(schema, list | tuple) and any(map(has_defaults, schema))


def unset_fields(value: object, *, only_empty: bool = False) -> dict[Any, Any]:
    """The `exclude` of a dump without the unset fields that a reader restores from their defaults.

    A value that is replayed must not follow a default that a deploy changes. With `only_empty`, it therefore
    keeps all fields but those that are None or an empty collection.
    """

    def within(items: Iterable[tuple[Any, object]]) -> dict[Any, Any]:
        nested = ((key, item) for key, item in items if type(item) not in _SCALARS)
        return {key: found for key, item in nested if (found := unset_fields(item, only_empty=only_empty))}

    if isinstance(value, RootModel):
        return unset_fields(value.root, only_empty=only_empty)
    if isinstance(value, BaseModel):
        fields, given = vars(value), value.model_fields_set
        unset = {
            name: True
            for name, field in type(value).model_fields.items()
            if name not in given
            and name in fields
            and _is_restored(field, fields[name], only_empty=only_empty)
        }
        return within((name, item) for name, item in fields.items() if name not in unset) | unset
    if isinstance(value, Mapping):
        return within(value.items())
    if isinstance(value, list | tuple):
        return within(enumerate(value))
    if dataclasses.is_dataclass(value):
        return within((field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value))
    return {}


def _is_restored(field: FieldInfo, value: object, *, only_empty: bool) -> bool:
    is_empty = value is None or (isinstance(value, _COLLECTIONS) and not value)
    if only_empty and not is_empty:
        return False
    if field.default_factory is None:
        is_tag = get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1
        return not is_tag and difference(field.default, value) is None
    if isinstance(value, BaseModel) and cast("object", field.default_factory) is type(value):
        return unset_fields(value) == dict.fromkeys(type(value).model_fields, True)
    return is_empty and value is not None  # a factory such as `current_user` may give the reader a value
