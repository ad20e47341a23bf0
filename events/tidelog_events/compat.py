"""What exists only for programs that were written against 0.1.0."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from functools import cache
from typing import Any

import msgspec


class _DataclassAttribute:
    """Reads an attribute from a dataclass that has the same fields as the struct."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: msgspec.Struct | None, owner: type[msgspec.Struct]) -> Any:
        names = owner.__struct_fields__
        if instance is not None:  # as in JSON, a field that is not set does not exist
            names = tuple(name for name in names if getattr(instance, name) is not msgspec.UNSET)
        return getattr(_dataclass(owner, names), self._name)


@cache
def _dataclass(cls: type[msgspec.Struct], names: tuple[str, ...]) -> type:
    types = {each.name: each.type for each in msgspec.structs.fields(cls)}
    return make_dataclass(cls.__name__, [(name, types[name], field()) for name in names], kw_only=True)


def act_as_dataclasses(*classes: type[msgspec.Struct]) -> None:
    """Let `asdict`, `fields` and `replace` of `dataclasses` accept these structs and their subclasses.

    Records and events were dataclasses in 0.1.0.
    """
    for cls in classes:
        for name in ("__dataclass_fields__", "__dataclass_params__"):  # pprint reads the second
            setattr(cls, name, _DataclassAttribute(name))
