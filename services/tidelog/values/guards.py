"""The guards for the values of a record, an event or a row that cannot be read.

A person gets the envelope of a value that cannot be decrypted. A handler gets a *guarded* row, which raises
when that value is read. Its other fields work, so a handler can still count the states of erased jobs.
A large value that cannot be loaded is guarded for every reader, since its reference is of no use to any.
"""

from collections.abc import Callable, Mapping
from contextvars import ContextVar
from copy import copy
from dataclasses import fields
from functools import cache
from typing import Any, Final, NamedTuple, NoReturn, TypeAlias, TypeVar

from msgspec import Struct

from tidelog.values.envelope import Undecryptable
from tidelog.values.errors import StoreUnavailable, ValueUnreadable
from tidelog_events.specs import JobSignal

T = TypeVar("T")

Refuse: TypeAlias = Callable[[ValueUnreadable | StoreUnavailable], NoReturn]
"""Raises the error of a value that cannot be read. In an attempt, it also returns the job to its queue."""

attempt_refusal: Final[ContextVar[Refuse | None]] = ContextVar("tidelog_refusal", default=None)
"""Set while a handler runs, so that the reads of every client are guarded there."""


class _Guard(NamedTuple):
    """Takes the place of an envelope in a guarded row."""

    stored: object
    error: ValueUnreadable | StoreUnavailable
    refuse: Refuse

    def __repr__(self) -> str:
        return "<encrypted>" if isinstance(self.error, Undecryptable) else "<large value>"


def raise_error(error: ValueUnreadable | StoreUnavailable) -> NoReturn:
    """The `Refuse` for code that runs outside of an attempt."""
    # Raise a copy, because each read would otherwise lengthen the traceback of the same error.
    raise copy(error)


def guarded(row: T, errors: Mapping[str, ValueUnreadable | StoreUnavailable], refuse: Refuse) -> T:
    """A struct or a dataclass whose attributes in `errors` call `refuse` when they are read."""
    guards: dict[str, object] = {}
    for name, error in errors.items():
        value = getattr(row, name)
        is_nested = isinstance(value, JobSignal)
        guards[name] = (
            guarded(value, {"payload": error}, refuse) if is_nested else _Guard(value, error, refuse)
        )
    return with_guards(row, guards)


def guards_of(row: object) -> dict[str, object]:
    """What a guarded row has in place of its envelopes, by attribute."""
    return {name: value for name, value in _values(row).items() if type(value) is _Guard}


def with_guards(row: T, guards: Mapping[str, object]) -> T:
    """Put these guards into a copy of a struct or a dataclass. The guards may come from another row."""
    return copy_as(_guarded_class(type(row)), row, guards) if guards else row  # type: ignore[arg-type]


def unguarded(row: T, *, passes_on: bool = False) -> T:
    """Undo `guarded`: return the row with its stored envelopes and references.

    With `passes_on`, a large value that could not be loaded raises its error instead.
    """
    if not is_guarded(row):
        return row
    for each in _values(row).values():
        if passes_on and type(each) is _Guard and not isinstance(each.error, Undecryptable):
            each.refuse(each.error)
    stored = {
        name: each.stored if type(each) is _Guard else unguarded(each, passes_on=passes_on)
        for name, each in _values(row).items()
    }
    return copy_as(type(row).__bases__[0], row, stored)


def is_guarded(row: object) -> bool:
    """Whether `guarded` has returned this row for a value that cannot be decrypted."""
    return vars(type(row)).get("__getattribute__") is _read


def _read(row: object, name: str) -> object:
    value = object.__getattribute__(row, name)
    if type(value) is _Guard:
        value.refuse(value.error)
    return value


def _describe(row: object) -> str:
    values = (f"{name}={value!r}" for name, value in _values(row).items())
    return f"{type(row).__name__}({', '.join(values)})"


@cache
def _guarded_class(cls: type) -> type:
    members: dict[str, object] = {"__getattribute__": _read, "__repr__": _describe}
    if not issubclass(cls, Struct):
        members["__slots__"] = ()
    metaclass: Any = type(cls)
    subclass: type = metaclass(cls.__name__, (cls,), members)
    return subclass


def _values(row: Any) -> dict[str, object]:
    """The fields of a struct or a dataclass, including their guards."""
    names = row.__struct_fields__ if isinstance(row, Struct) else [field.name for field in fields(row)]
    return {name: object.__getattribute__(row, name) for name in names}


def copy_as(cls: Any, row: T, changes: Mapping[str, object]) -> T:
    """A copy of a struct or a dataclass, with another class and other values."""
    values = _values(row) | dict(changes)
    result: T
    if isinstance(row, Struct):
        result = cls(**values)
    else:  # without `__post_init__`, which may read the values
        result = object.__new__(cls)
        for name, value in values.items():
            object.__setattr__(result, name, value)
    return result
