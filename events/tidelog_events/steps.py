"""The steps of a job and its waits, as commands, events and grants have them (docs/protocol/steps.md)."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, Any, Final, Protocol, TypeAlias

from msgspec import UNSET, UnsetType

from tidelog_events.bounds import (
    MAX_ALL_STEPS_BYTES,
    MAX_CURSOR_BYTES,
    MAX_STEP_BYTES,
    MAX_STEP_NAME_CHARS,
    MAX_STEPS,
)
from tidelog_events.calls import Child
from tidelog_events.fields import (
    JSON,
    TIME,
    InvalidValue,
    TimeField,
    choice,
    json_within,
    list_of,
    map_of,
    object_of,
    printable_text,
)
from tidelog_events.instants import Instant
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.wire import Message, encode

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

MAX_WAIT_NAMES_BYTES: Final = 32 * 1024
"""The total size of the names in `WaitSpec.others`. Both the job's entry and its event contain them."""
_MAX_WAIT_KEY_BYTES: Final = 16

_FEWER_RECORDS: Final = (
    "Call jobs that each do a part of the work, use a batch for many calls, record one undo for many items, "
    "or put a loop into one step that uses `ctx.save_cursor`"
)
SMALLER_RECORDS: Final = (
    "Set TIDELOG_LARGE_VALUES, which keeps large values out of the records, or record fewer values. "
    + _FEWER_RECORDS
)


def too_many_records(recorded: int) -> str:
    """Why a job with so many steps has no place for another one, and the remedy."""
    rest = "" if recorded >= MAX_STEPS else ". Its unfinished work and its undos need the rest"
    return (
        f"a job has room for the records of {MAX_STEPS} steps, and this one has {recorded}{rest}. A call "
        f"takes two records, and an undo four. {_FEWER_RECORDS}"
    )


def too_many_bytes(size: int) -> str:
    """Why the steps of a job cannot grow to this size, and the remedy."""
    return (
        f"the records of the job would have {size} bytes, with the room for its calls and undos; at most "
        f"{MAX_ALL_STEPS_BYTES} are allowed. {SMALLER_RECORDS}"
    )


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
    CALL = "Call"
    """A call has begun. The value is null."""
    OUTPUT = "Output"
    """The output of the child of a call."""
    CALL_FAILED = "CallFailed"
    """The child of a call gave no output. The value has its `state` and the `cause`."""


class StepMark(StrEnum):
    """What a durable handler notes with a step, for its later attempts and versions."""

    UNDO = "undo"
    """The handler began the step while it was handling its own exception. For undos, see `ON_CANCEL`."""
    FALLBACK = "fallback"
    """The handler began the step while it was handling a recorded failure or timeout."""
    LOST = "lost"
    """The handler began the step while it cleaned up after a lost race."""
    CURSOR = "cursor"
    """The step has left a value in the job's cursor."""
    CLEARED = "cleared"
    """The step has removed the job's cursor."""
    RACE = "race"
    """The step records a race."""
    RAISED = "raised"
    """The step records a race whose winner has raised."""
    ON_CANCEL = "on_cancel"
    """The value is an undo: a job that runs if this one is cancelled."""
    NO_RETURN = "no_return"
    """The undos before this step never run."""
    CANCELLED = "cancelled"
    """The job only runs its undos from here on. The engine records this step, whose value is the cause."""


OWN_KINDS: Final = (StepKind.STEP, StepKind.CALL)
"""The kinds of steps that only the handler itself records."""
WAIT_ENDS: Final = (StepKind.SLEEP, StepKind.SIGNAL, StepKind.TIMEOUT)
CALL_TRIES: Final = (StepKind.CALL, StepKind.CALL_FAILED)
CALL_ENDS: Final = (StepKind.OUTPUT, StepKind.CALL_FAILED)
CLEAN_UP_MARKS: Final = frozenset({StepMark.UNDO, StepMark.FALLBACK, StepMark.LOST})
CANCEL_MARKS: Final = frozenset({StepMark.ON_CANCEL, StepMark.NO_RETURN, StepMark.CANCELLED})

CALL_NAME: Final = re.compile(r"(?P<verb>call|ended)#(?P<number>[1-9][0-9]{0,2}):(?P<step>.+)")
FAILURE_NAME: Final = re.compile(r"(?P<verb>failed|retry)#(?P<number>[0-9]+):(?P<step>.+)")
SNOOZE_NAME: Final = re.compile("snooze#[0-9]+")


class TryName(StrEnum):
    """Steps never change, so each try has names of its own. Only a result has the handler's plain name."""

    CALL = "call"
    """A try of a call has begun."""
    ENDED = "ended"
    """The engine's record that the child of that try has ended without an output."""
    FAILED = "failed"
    """The worker's record that a try of a step or a call has failed."""
    RETRY = "retry"
    """The pause after a failed try, or a call's timeout. With a `JobContext`, it withdraws a failure."""

    def of(self, name: str, number: int) -> str:
        """The whole name, such as `failed#2:charge`."""
        return f"{self}#{number}:{name}"


def snooze_name(number: int) -> str:
    """The sleep that stands in for a snooze beside other waits."""
    return f"snooze#{number}"


class _AnyStep(Protocol):
    @property
    def kind(self) -> str: ...


def last_try(name: str, steps: Mapping[str, _AnyStep]) -> int:
    """The number of the newest try of a call, or 0 if the call has not begun.

    Only steps of the kind `Call` count, because a signal may have the same name as a try.
    """
    number = 0
    while (step := steps.get(TryName.CALL.of(name, number + 1))) is not None and step.kind == StepKind.CALL:
        number += 1
    return number


def is_failure_record(name: str, kind: str) -> bool:
    """Whether a step is a record of the worker about a failure or a cancellation.

    A signal may have such a name, too. The record of a cancelled wait is a `Timeout`, so that it does not
    make its job half done. The pause before the next try of a step is a `Sleep`.
    """
    return (
        "#" in name
        and kind in (StepKind.STEP, StepKind.TIMEOUT, StepKind.SLEEP)
        and FAILURE_NAME.fullmatch(name) is not None
    )


@lru_cache(maxsize=2_048)  # each replay asks several times for each failed try of a job
def _origin(name: str, kind: StepKind) -> tuple[str, int | None]:
    parts = None
    if kind in CALL_TRIES:
        parts = CALL_NAME.fullmatch(name)
    elif is_failure_record(name, kind):
        parts = FAILURE_NAME.fullmatch(name)
    return (name, None) if parts is None else (parts["step"], int(parts["number"]))


class StepValue(Message):
    """A recorded step, as a worker receives it. `child` is set if the step belongs to a call.

    `handler_version` is the version of the job type, if a durable handler has recorded the step or has begun
    the wait that it ends. `marks` are those of `record_step`.
    """

    name: str
    kind: StepKind
    value: JsonBytes
    child: Child | UnsetType = UNSET
    handler_version: int | UnsetType = UNSET
    marks: tuple[str, ...] | UnsetType = UNSET

    @property
    def origin(self) -> tuple[str, int | None]:
        """Split a name such as `call#2:invoice` into the name that the handler used and the number.

        The number is None unless this step records the start of a call, or a failure.
        """
        return _origin(self.name, self.kind) if "#" in self.name else (self.name, None)


class StepRecord(StepValue):
    """A recorded step, with the attempt in or after which it was recorded, and the time."""

    attempt: int
    at: Instant


@dataclass(frozen=True, slots=True)
class JobStep:
    """A step, sleep, signal, timeout or part of a call that a job has recorded.

    Attributes:
        name: unique within the job.
        kind: which of these it is.
        value: plain JSON values.
        attempt: the attempt that recorded it. For what came from outside, the last one before it, or 0.
        at: when it was recorded.
        child_id: the job that a call has started. None for other steps.
        call: the name of that call. None for other steps.
        try_number: the try of that call, or of a durable step that has failed, from 1. Otherwise None.
        failed_step: for such a failure, the name that the handler has used. Otherwise None.
    """

    name: str
    kind: StepKind
    value: Any
    attempt: int
    at: Instant
    child_id: str | None = None
    call: str | None = field(default=None, compare=False)
    try_number: int | None = field(default=None, compare=False)
    failed_step: str | None = field(default=None, compare=False)


class WaitKind(StrEnum):
    """Why a handler has asked to run again later."""

    SNOOZE = "Snooze"
    SLEEP = "Sleep"
    SIGNAL = "Signal"
    CALL = "Call"


class NamedWait(Message):
    """A sleep that ends at `until`, a wait for a signal that times out then, or a call, which has no end."""

    kind: WaitKind
    name: StepNameField
    until: TimeField

    def ending(self) -> tuple[StepKind, JsonBytes]:
        """The kind and the value of the step that is recorded at `until`."""
        if self.kind is WaitKind.SLEEP:
            return StepKind.SLEEP, JsonBytes(encode(self.until))
        return StepKind.TIMEOUT, NULL


class WaitSpec(Message):
    """What a job waits for between two attempts. Only a snooze has no name.

    `others` are further waits that run at the same time. The job is due when any of its waits ends. With
    `all_calls`, the output of a call makes the job due only if no other awaited call is still open.
    """

    kind: WaitKind
    name: StepNameField | None = None
    others: (
        Annotated[tuple[NamedWait, ...], list_of(object_of(NamedWait), min_items=1, max_items=MAX_STEPS)]
        | UnsetType
    ) = UNSET
    all_calls: bool | UnsetType = UNSET

    @property
    def follows_failed_step(self) -> bool:
        """Whether the job waits to try a step again. The timeout of a call has such a name too."""
        waits: list[WaitSpec | NamedWait] = [self, *(self.others or ())]
        is_retry = any((each.name or "").startswith(f"{TryName.RETRY}#") for each in waits)
        return is_retry and all(each.kind is not WaitKind.CALL for each in waits)


class JobWait(WaitSpec):
    """The wait that ended the last attempt of a job. It ends at `until`; a signal then times out."""

    until: Instant

    @property
    def named(self) -> tuple[NamedWait, ...]:
        """This wait and the `others`, in the order of their ends. Empty for a snooze."""
        if self.name is None:
            return ()
        return NamedWait(kind=self.kind, name=self.name, until=self.until), *(self.others or ())


def _with_fitting_names(wait: WaitSpec) -> WaitSpec:
    if (wait.name is None) != (wait.kind is WaitKind.SNOOZE):
        raise InvalidValue("is required" if wait.name is None else "must be absent for a snooze", ".name")
    if wait.others:
        if WaitKind.SNOOZE in (wait.kind, *(each.kind for each in wait.others)):
            raise InvalidValue("cannot be combined with a snooze", ".others")
        if len({wait.name, *(each.name for each in wait.others)}) <= len(wait.others):
            raise InvalidValue("has a name twice", ".others")
    return wait


def _recordable(kind: StepKind) -> StepKind:
    if kind is StepKind.SIGNAL:
        raise InvalidValue("cannot be Signal; send `signal_job` instead")
    if kind in CALL_ENDS:
        raise InvalidValue(f"cannot be {kind}; only the end of a child records that")
    return kind


def _of_workers(mark: StepMark) -> StepMark:
    if mark is StepMark.CANCELLED:
        raise InvalidValue("cannot be cancelled; only an engine records that")
    return mark


def _few_and_short(ends: dict[str, Instant]) -> dict[str, Instant]:
    if len(ends) > MAX_STEPS or any(len(key.encode()) > _MAX_WAIT_KEY_BYTES for key in ends):
        raise InvalidValue(f"may have at most {MAX_STEPS} keys of at most {_MAX_WAIT_KEY_BYTES} bytes")
    return ends


WaitEndsField: TypeAlias = Annotated[dict[str, Instant], map_of(TIME).then(_few_and_short)]
MarksField: TypeAlias = Annotated[
    tuple[StepMark, ...], list_of(choice(StepMark).then(_of_workers), max_items=len(StepMark))
]
WaitField: TypeAlias = Annotated[WaitSpec, object_of(WaitSpec).then(_with_fitting_names)]
RecordedKindField: TypeAlias = Annotated[StepKind, choice(StepKind).then(_recordable)]
