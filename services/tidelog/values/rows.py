"""Which attributes of records, events and rows are values."""

from collections.abc import Mapping
from functools import cache
from typing import Any, Final, TypeVar

from msgspec import Struct

from tidelog.values.cipher import place_of_step
from tidelog.values.envelope import Place
from tidelog.values.guards import copy_as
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

StructT = TypeVar("StructT", bound=Struct)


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


def completed(row: StructT) -> StructT:
    """The row for a reader without types: its values have the unset fields of models among the others."""
    changes = {}
    for name in fields_of(type(row)):
        if isinstance(value := getattr(row, name), bytes) and has_unset_fields(value):
            changes[name] = complete_text(value)
    return copy_as(type(row), row, changes) if changes else row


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
