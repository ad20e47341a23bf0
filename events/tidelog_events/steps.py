"""The steps of a job and its waits, as commands, events and grants have them (contract section 3, Steps)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, Final, TypeAlias

from tidelog_events.bounds import MAX_CURSOR_BYTES, MAX_STEP_BYTES, MAX_STEP_NAME_CHARS
from tidelog_events.fields import JSON, InvalidValue, json_within, object_of, printable_text
from tidelog_events.instants import Instant
from tidelog_events.jsontext import JsonBytes
from tidelog_events.wire import Message

STEP_NAME: Final = printable_text(MAX_STEP_NAME_CHARS)
StepNameField: TypeAlias = Annotated[str, STEP_NAME]
StepValueField: TypeAlias = Annotated[
    JsonBytes, JSON.described(f"More than {MAX_STEP_BYTES} bytes of compact JSON are `PayloadTooLarge`.")
]
CursorField: TypeAlias = Annotated[
    JsonBytes,
    json_within(MAX_CURSOR_BYTES).described(
        f"At most {MAX_CURSOR_BYTES} bytes of compact JSON. null removes the cursor."
    ),
]


class StepKind(StrEnum):
    """What a job has recorded under a name."""

    STEP = "Step"
    """The value that a function returned."""
    SLEEP = "Sleep"
    """The time at which a sleep was to end."""
    SIGNAL = "Signal"
    """The payload of a signal."""
    TIMEOUT = "Timeout"
    """The signal did not come in time. The value is null."""


class StepValue(Message):
    """A recorded step, as a worker gets it."""

    name: str
    kind: StepKind
    value: JsonBytes


class StepRecord(StepValue):
    """A recorded step, with the attempt in or after which it was recorded, and the time."""

    attempt: int
    at: Instant


@dataclass(frozen=True, slots=True)
class JobStep:
    """A step, sleep, signal or timeout that a job has recorded.

    Attributes:
        name: unique within the job.
        kind: which of the four it is.
        value: plain JSON values.
        attempt: the attempt that recorded it. For a signal or a timeout, the last one before it, or 0.
        at: when it was recorded.
    """

    name: str
    kind: StepKind
    value: Any
    attempt: int
    at: Instant


class WaitKind(StrEnum):
    """Why a handler has asked to run again later."""

    SNOOZE = "Snooze"
    SLEEP = "Sleep"
    SIGNAL = "Signal"


class WaitSpec(Message):
    """What a job waits for between two attempts. A sleep and a signal have a name, a snooze has none."""

    kind: WaitKind
    name: StepNameField | None = None


class JobWait(WaitSpec):
    """The wait that ended the last attempt of a job. It ends at `until`; a signal then times out."""

    until: Instant


def _with_fitting_name(wait: WaitSpec) -> WaitSpec:
    if (wait.name is None) != (wait.kind is WaitKind.SNOOZE):
        raise InvalidValue("is required" if wait.name is None else "must be absent for a snooze", ".name")
    return wait


WaitField: TypeAlias = Annotated[WaitSpec, object_of(WaitSpec).then(_with_fitting_name)]
