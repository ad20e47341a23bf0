"""Which attributes of records, events and rows are values, and the guards for those that cannot be read.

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

from tidelog.values.cipher import place_of_step
from tidelog.values.envelope import Place, Undecryptable
from tidelog.values.errors import StoreUnavailable, ValueUnreadable
from tidelog_events import transitions as events
from tidelog_events.identity import JobId, QueueName
from tidelog_events.jsontext import JsonBytes
from tidelog_events.record import JobRecord
from tidelog_events.schedule_record import ScheduleRecord
from tidelog_events.specs import JobSignal
from tidelog_events.states import JobState
from tidelog_events.steps import StepValue
from tidelog_events.unset_fields import complete_text, has_unset_fields
from tidelog_events.wire import Message
from tidelog_projections.read.diagnostics import LastError
from tidelog_projections.read.queries import TransitionRow

T = TypeVar("T")
StructT = TypeVar("StructT", bound=Struct)

Refuse: TypeAlias = Callable[[ValueUnreadable | StoreUnavailable], NoReturn]
"""Raises the error of a value that cannot be read. In an attempt, it also returns the job to its queue."""

attempt_refusal: Final[ContextVar[Refuse | None]] = ContextVar("tidelog_refusal", default=None)
"""Set while a handler runs, so that the reads of every client are guarded there."""


class JobResult(Message):
    """How a job has ended. It lacks the payload, which a caller that wants the output need not load."""

    job_id: JobId
    queue: QueueName
    wire_name: str
    state: JobState
    output: JsonBytes
    terminal_cause: str | None


ENCRYPTED_FIELDS: Final[Mapping[type, Mapping[str, str]]] = {
    JobResult: {"output": "output"},
    JobRecord: {"payload": "payload", "output": "output"},
    JobSignal: {"payload": "signal"},
    ScheduleRecord: {"payload": "payload"},
    StepValue: {"value": "step"},
    TransitionRow: {"failure_detail": "traceback"},
    LastError: {"traceback": "traceback"},
    events.Enqueued: {"payload": "payload"},
    events.Succeeded: {"output": "output"},
    events.RetryScheduled: {"failure_detail": "traceback"},
    events.LeaseExpired: {"failure_detail": "traceback"},
    events.DeadLettered: {"failure_detail": "traceback"},
    events.StepRecorded: {"value": "step"},
    events.CursorSaved: {"cursor": "cursor"},
    events.Signalled: {"payload": "signal"},
    events.SchedulePut: {"payload": "payload"},
    events.Transition: {},
}
"""For each kind of row, the attributes that may be envelopes, and the field of their `Place`."""


class _Guard(NamedTuple):
    """Takes the place of an envelope in a guarded row."""

    stored: object
    error: ValueUnreadable | StoreUnavailable
    refuse: Refuse

    def __repr__(self) -> str:
        return "<encrypted>" if isinstance(self.error, Undecryptable) else "<large value>"


def completed(row: StructT) -> StructT:
    """The row for a reader without types: its values have the unset fields of models among the others."""
    changes = {}
    for name in fields_of(type(row)):
        if isinstance(value := getattr(row, name), bytes) and has_unset_fields(value):
            changes[name] = complete_text(value)
    return copy_as(type(row), row, changes) if changes else row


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


@cache
def fields_of(cls: type) -> Mapping[str, str]:
    """The entry of `ENCRYPTED_FIELDS` for a kind of row."""
    for base in cls.__mro__:
        if base in ENCRYPTED_FIELDS:
            return ENCRYPTED_FIELDS[base]
    raise TypeError(f"{cls.__name__} is not in ENCRYPTED_FIELDS")


def place_in(row: object, field: str, owner: Any) -> Place:
    """Where a value of a row belongs. `owner` has the queue and the wire name."""
    if field == "signal":
        return Place(field, owner.queue)
    if isinstance(row, StepValue | events.StepRecorded):
        return place_of_step(row, owner.queue, owner.wire_name)
    return Place(field, owner.queue, owner.wire_name)
