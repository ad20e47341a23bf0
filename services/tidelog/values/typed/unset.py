"""Finds the fields of models that were never set, so that they arrive unset too.

A partial update applies `model_dump(exclude_unset=True)`, and would otherwise reset every other field.
pydantic's own `exclude_unset` leaves out too much: the reader would call a factory such as `uuid4` again,
miss what was appended to a default list, and lack the `Literal` that tells the classes of a union apart.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, get_origin

from pydantic import BaseModel, RootModel
from pydantic.fields import FieldInfo

from tidelog.values.typed.roundtrip import difference

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
_EMPTY: Final = (list, dict, set, frozenset, tuple)
"""The factories that always give the same value."""


def has_defaults(schema: object) -> bool:
    """Whether a core schema has a field with a default. Only the values of such a type need a search."""
    if isinstance(schema, dict):
        return schema.get("type") == "default" or any(map(has_defaults, schema.values()))
    return isinstance(schema, list | tuple) and any(map(has_defaults, schema))


def unset_fields(value: object) -> dict[Any, Any]:
    """The `exclude` of a dump without the unset fields that a reader restores from their defaults."""
    if isinstance(value, RootModel):
        return unset_fields(value.root)
    if isinstance(value, BaseModel):
        fields, given = vars(value), value.model_fields_set
        unset = {
            name: True
            for name, field in type(value).model_fields.items()
            if name not in given and name in fields and _is_restored(field, fields[name])
        }
        return _within((name, item) for name, item in fields.items() if name not in unset) | unset
    if isinstance(value, Mapping):
        return _within(value.items())
    if isinstance(value, list | tuple):
        return _within(enumerate(value))
    if dataclasses.is_dataclass(value):
        return _within((field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value))
    return {}


def _within(items: Iterable[tuple[Any, object]]) -> dict[Any, Any]:
    return {key: found for key, item in items if type(item) not in _SCALARS and (found := unset_fields(item))}


def _is_restored(field: FieldInfo, value: object) -> bool:
    if field.default_factory is not None:
        return field.default_factory in _EMPTY and not value
    return get_origin(field.annotation) is not Literal and difference(field.default, value) is None
