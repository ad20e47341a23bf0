"""What a job keeps from one attempt to the next: its steps, its cursor, its waits and its calls.

The journal is a part of the job's entry, so it is archived, restored and purged with the job. Its events are
deferred (`checkpoint.py`), so recording a step does not write the earlier ones again.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Mapping
from hashlib import blake2b
from itertools import accumulate, dropwhile, islice, starmap, takewhile
from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from tidelog_events.bounds import MAX_ALL_STEPS_BYTES, MAX_STEP_BYTES, MAX_STEPS
from tidelog_events.calls import CallFailure, Child
from tidelog_events.identity import CommandId, Sequence
from tidelog_events.instants import Instant
from tidelog_events.jsontext import NULL, JsonBytes, dumps
from tidelog_events.states import REQUEUEABLE_STATES
from tidelog_events.steps import (
    CALL_NAME,
    CANCEL_MARKS,
    FAILURE_NAME,
    OWN_KINDS,
    JobWait,
    NamedWait,
    StepKind,
    StepMark,
    StepRecord,
    StepValue,
    TryName,
    WaitKind,
    is_failure_record,
    last_try,
    too_many_bytes,
    too_many_records,
)
from tidelog_events.transitions import (
    CursorSaved,
    DeadLettered,
    JobEvent,
    Requeued,
    Rescheduled,
    Returned,
    StepRecorded,
    StepsDropped,
)
from tidelog_events.undos import NO_UNDOS, Undos
from tidelog_events.wire import Message, decode, derive, encode

_LONGEST_TIME: Final = JsonBytes(b'"2026-01-01T00:00:00.000001Z"')
_MAX_RETRIED_BYTES: Final = 64 * 1024
"""For the names in `retried_steps`, which are outside the bound of the steps but must fit into an entry."""
SHORTEST_FAILURE: Final = JsonBytes(b'{"state":"DeadLettered","lost":true,"has_worked":true}')
"""No `CallFailure` without a cause is longer."""


class StoredStep(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A step in a journal.

    `sender` identifies the command of a signal, so that a repeat is recognized. For a call it is the child.
    """

    kind: StepKind
    value: JsonBytes
    attempt: int
    at: Instant
    sender: str | Child | None = None

    @property
    def child(self) -> Child | None:
        """The child, if this is a step of a call."""
        return self.sender if isinstance(self.sender, Child) else None

    def named(self, name: str, handler_version: int = 0, marks: tuple[str, ...] = ()) -> StepValue:
        """The step as a worker gets it."""
        return StepValue(
            name=name,
            kind=self.kind,
            value=self.value,
            child=self.child or msgspec.UNSET,
            handler_version=handler_version or msgspec.UNSET,
            marks=marks or msgspec.UNSET,
        )


def sender_of(command_id: CommandId | None) -> str | None:
    """A short digest, since the ids of 1,000 commands would not fit into an entry."""
    return None if command_id is None else blake2b(command_id.encode(), digest_size=8).hexdigest()


def _size_of(name: str, value: JsonBytes, child: Child | None = None) -> int:
    return len(dumps(name)) - len('""') + len(value) + _size_of_child(child)


def _size_of_child(child: Child | None) -> int:
    """The bytes that a child adds to a step. Its digest is not counted, to leave that room for values."""
    return 0 if child is None else len(encode(replace(child, digest=msgspec.UNSET)))


def _is_own(name: str, step: StoredStep) -> bool:
    return step.kind in OWN_KINDS or (step.kind is StepKind.TIMEOUT and is_failure_record(name, step.kind))


class Journal(Message, omit_defaults=True):
    """The journal of a job. Only jobs that use steps, a cursor or waits have one.

    Attributes:
        steps: the steps by name, in the order of recording.
        size: the bytes of their names and values.
        timeouts: the timeout of each signal that the job has waited for and not received.
        sleeps: the end of each unfinished sleep that began beside another wait.
        waits: how many of the job's `returned` attempts ended in a wait.
        calls: the number of the current try of each call that has not ended.
        reserved: the bytes that the failures of these calls would take.
        steps_at_requeue: as in `Grant`.
        stopping: the open calls whose children were cancelled because of this job.
        inherited: how many steps its last requeue has kept. Their attempt numbers are used again.
        retry_steps, cleaned_up_after: as in the `DeadLettered` of the job, until it is requeued.
        unordered_steps, retried_steps: as in `Grant`.
        handler_versions: the `handler_version` of the steps that have one, by their positions.
        wait_versions: the same for the `sleeps` and `timeouts`, by their names.
        marks: the marks of the steps that have some, by their names.
        first_version: as in `Grant`. Entries of 0.5.0 lack it, so use `began_with`.
        earlier_returns: as in `Grant`.
    """

    steps: dict[str, StoredStep] = {}  # noqa: RUF012  msgspec copies it
    size: int = 0
    timeouts: dict[str, Instant] = {}  # noqa: RUF012
    cursor: JsonBytes = NULL
    waits: int = 0
    sleeps: dict[str, Instant] = {}  # noqa: RUF012
    calls: dict[str, int] = {}  # noqa: RUF012
    reserved: int = 0
    steps_at_requeue: int = 0
    stopping: list[str] = []  # noqa: RUF012
    inherited: int = 0
    retry_steps: tuple[int, ...] = ()
    cleaned_up_after: str | None = None
    unordered_steps: int = 0
    handler_versions: dict[int, int] = {}  # noqa: RUF012
    wait_versions: dict[str, int] = {}  # noqa: RUF012
    marks: dict[str, tuple[str, ...]] = {}  # noqa: RUF012
    first_version: int | None = None
    earlier_returns: int = 0
    retried_steps: tuple[str, ...] = ()

    @property
    def next_timeout(self) -> Instant | None:
        """When the first signal times out, or the first of the `sleeps` ends."""
        return min((*self.timeouts.values(), *self.sleeps.values()), default=None)

    @property
    def undos(self) -> Undos:
        """What the job has to undo if it is cancelled."""
        return Undos.marked(self.steps, self.marks) if self.marks else NO_UNDOS

    def open_waits(self) -> list[NamedWait]:
        """The `sleeps` and `timeouts`, in the order of their ends."""
        ends = (WaitKind.SLEEP, self.sleeps), (WaitKind.SIGNAL, self.timeouts)
        waits = [
            NamedWait(kind=kind, name=name, until=at) for kind, each in ends for name, at in each.items()
        ]
        return sorted(waits, key=attrgetter("until"))

    def open_versions(self) -> dict[str, int]:
        """The version that has begun each of the `sleeps` and `timeouts`, or 0."""
        return {name: self.wait_versions.get(name, 0) for name in (*self.sleeps, *self.timeouts)}

    def began_with(self) -> int | None:
        """The version with which the job first recorded a step or waited. None if it has done neither."""
        if self.first_version is not None:
            return self.first_version
        has_begun = self.waits or any(step.kind is not StepKind.SIGNAL for step in self.steps.values())
        return min(self.handler_versions.values(), default=0) if has_begun else None

    def values(self) -> tuple[StepValue, ...]:
        """The steps for a grant."""
        steps, versions, marks = enumerate(self.steps.items()), self.handler_versions, self.marks
        return tuple(step.named(name, versions.get(at, 0), marks.get(name, ())) for at, (name, step) in steps)

    def child_of(self, name: str) -> Child | None:
        """The child of the newest try of a call. None if there is no such call."""
        step = self.steps.get(TryName.CALL.of(name, last_try(name, self.steps)))
        return None if step is None else step.child

    def has_output(self, name: str) -> bool:
        """Whether the child of a call has succeeded."""
        return name in self.steps and self.steps[name].kind is StepKind.OUTPUT

    def unfinished_children(self) -> list[tuple[str, Child]]:
        """The children without an output since the last point of no return, each with the name of its call.

        The children that run undos are left out.
        """
        undos, found = self.undos, dict[Sequence, tuple[str, Child]]()
        for name, step in self.steps.items():
            if StepMark.NO_RETURN in self.marks.get(name, ()):
                found.clear()
            elif step.child and step.kind is StepKind.OUTPUT:
                found.pop(step.child.began, None)
            elif step.child and step.kind is StepKind.CALL and not undos.is_call(name):
                found[step.child.began] = name.partition(":")[2], step.child
        return list(found.values())

    def reopening(self, name: str, child: Child) -> str | None:
        """The step that opens a call again if this child has ended it as a dead letter, and there is room."""
        number = last_try(name, self.steps)
        end = self.steps.get(TryName.ENDED.of(name, number))
        if (
            end is None
            or end.child != child
            or decode(CallFailure, end.value).state not in REQUEUEABLE_STATES
        ):
            return None
        step = TryName.CALL.of(name, number + 1)
        values = {step: NULL, TryName.ENDED.of(name, number + 1): SHORTEST_FAILURE}
        is_free = self.steps.keys().isdisjoint((name, *values))
        return step if is_free and self.exceeded_bound(values, child) is None else None

    def missed_before(self, name: str | None, attempt: int) -> tuple[StepValue, ...]:
        """The signals and ends of waits directly before a step, if they came after the attempt's grant.

        Without a name, they are those at the end of the journal.
        """
        earlier = islice(reversed(self.steps.items()), len(self.steps) - self.inherited)
        if name is not None:
            earlier = islice(dropwhile(lambda item: item[0] != name, earlier), 1, None)
        missed = takewhile(lambda item: item[1].attempt == attempt and not _is_own(*item), earlier)
        return tuple(step.named(name) for name, step in missed)[::-1]

    def position_from_end(self, name: str) -> int | None:
        """The position of a step that is among the newest. None if the job lacks it."""
        positions = zip(reversed(self.steps), reversed(range(len(self.steps))), strict=True)
        return next((position for stored, position in positions if stored == name), None)

    def records(self) -> list[StepRecord]:
        """The steps for a rebuild."""
        return [
            derive(StepRecord, value, attempt=step.attempt, at=step.at)
            for value, step in zip(self.values(), self.steps.values(), strict=True)
        ]

    def exceeded_bound(
        self, values: Mapping[str, JsonBytes], child: Child | None = None, marks: Container[str] = ()
    ) -> str | None:
        """Why new steps do not fit, or None. Room is reserved for undos, and the ends of waits and calls."""
        if (size := max(map(len, values.values()))) > MAX_STEP_BYTES:
            return f"the value has {size} bytes of compact JSON; at most {MAX_STEP_BYTES} are allowed"
        places = {**dict.fromkeys(self.timeouts, NULL), **dict.fromkeys(self.sleeps, _LONGEST_TIME), **values}
        ended = [call for name in values if (call := self.ended_call(name)) is not None]
        undos = Undos((*values, *self.undos.pending)) if StepMark.ON_CANCEL in marks else self.undos
        kept, size = undos.room(values)
        if len(self.steps) + len(places) + len(self.calls) - len(ended) + kept > MAX_STEPS:
            return too_many_records(len(self.steps))
        size += self.size + sum(starmap(_size_of, places.items())) + self.reserved
        size += _size_of_child(child) * len(values) - sum(map(self._room_of, ended))
        if size > MAX_ALL_STEPS_BYTES:
            return too_many_bytes(size)
        return None

    def has_room(self, *, steps: int, size: int) -> bool:
        """Whether the journal has room for `steps` more steps with a total of `size` bytes."""
        places = {**dict.fromkeys(self.timeouts, NULL), **dict.fromkeys(self.sleeps, _LONGEST_TIME)}
        kept, kept_bytes = self.undos.room()
        size += self.size + sum(starmap(_size_of, places.items())) + self.reserved + kept_bytes
        return (
            len(self.steps) + len(places) + len(self.calls) + kept + steps <= MAX_STEPS
            and size <= MAX_ALL_STEPS_BYTES
        )

    def apply(self, event: JobEvent, wait: JobWait | None, returned: int) -> None:
        """Apply an event of the job. `wait` and `returned` are those of the job after the event."""
        match event:
            case StepRecorded():
                self._record(event, returned)
            case StepsDropped():
                self._drop(frozenset(dropped := event.dropped_steps))
                self.inherited -= bisect_left(dropped, self.inherited)
                self.steps_at_requeue -= bisect_left(dropped, self.steps_at_requeue)
                self.unordered_steps -= bisect_left(dropped, self.unordered_steps)
            case CursorSaved():
                self.cursor = event.cursor
            case Returned() if wait is not None:
                self._note_progress(event, returned - 1)
                self.waits += 1
                for each in wait.named:
                    if each.name not in self.steps and each.kind is not WaitKind.CALL:
                        self._open(each, event.handler_version or 0)
            case Rescheduled() if wait is not None:
                if first := next((each.name for each in wait.named if each.name in self.sleeps), None):
                    self.sleeps[first] = event.due_time
            case Requeued():
                self._requeue(event)
            case _ if event.state.is_terminal:
                self._close_all()
                if isinstance(event, DeadLettered):
                    self.retry_steps, self.cleaned_up_after = event.retry_steps, event.cleaned_up_after

    def _record(self, event: StepRecorded, returned: int) -> None:
        if event.worker_id is not None:
            self._note_progress(event, returned)
        if event.marks:
            self.marks[event.name] = event.marks
            if StepMark.CANCELLED in event.marks:
                self._close_all()
        sender = sender_of(event.cause_command_id) if event.kind is StepKind.SIGNAL else None
        step = StoredStep(event.kind, event.value, event.attempt, event.at, event.child or sender)
        if event.handler_version:
            self.handler_versions[event.position] = event.handler_version
        self._add(event.name, step)
        self._close(event.name)
        if self._forget_stopped() and event.kind is StepKind.CALL_FAILED:
            # The job may have been requeued before its cancelled child ended.
            self.steps_at_requeue = len(self.steps)

    def _note_progress(self, event: StepRecorded | Returned, returned: int) -> None:
        version = self.began_with()
        self.first_version = (event.handler_version or 0) if version is None else version
        self.earlier_returns = returned - self.waits

    def _requeue(self, event: Requeued) -> None:
        self.first_version, self.earlier_returns = None if event.kept_steps == 0 else self.began_with(), 0
        if event.kept_steps is not None:
            self.cursor = NULL
            self._drop(range(event.kept_steps, len(self.steps)))
            self.unordered_steps = min(self.unordered_steps, len(self.steps))
            if not self.unordered_steps:
                self.retried_steps = ()
        elif event.dropped_steps:
            records = self.values()
            self._drop(frozenset(event.dropped_steps))
            if event.dropped_steps != self.retry_steps:
                self.unordered_steps = len(self.steps)
                self._note_retries(records[position].origin[0] for position in event.dropped_steps)
        self.waits, self.inherited, self.retry_steps, self.cleaned_up_after = 0, len(self.steps), (), None
        has_failed_calls = any(step.kind is StepKind.CALL_FAILED for step in self.steps.values())
        self.steps_at_requeue = len(self.steps) if has_failed_calls else 0

    def _note_retries(self, failed: Iterable[str]) -> None:
        """Add to `retried_steps`. A step whose name finds no room there counts as new work."""
        names = [name for name in dict.fromkeys((*failed, *self.retried_steps)) if name not in self.steps]
        totals = list(accumulate(len(encode(name)) for name in names))
        self.retried_steps = tuple(names[: bisect_right(totals, _MAX_RETRIED_BYTES)])

    def position_of(self, name: str) -> int | None:
        """The position of a step, or of its first recorded failure or call. None if there is none."""
        for position, (stored, step) in enumerate(self.steps.items()):
            parts = CALL_NAME.fullmatch(stored) if step.child else None
            if step.kind is StepKind.STEP and is_failure_record(stored, step.kind):  # not a cancelled wait
                parts = FAILURE_NAME.fullmatch(stored)
            if name == stored or (parts and parts["step"] == name):
                return position
        return None

    def failure_positions(self) -> tuple[int, ...]:
        """The positions of the failures that the worker has recorded, and of their withdrawals."""
        steps = enumerate(self.steps.items())
        return tuple(position for position, (name, step) in steps if is_failure_record(name, step.kind))

    def droppable(self, names: Iterable[str]) -> tuple[int, ...]:
        """The positions of those of these steps that a worker may drop. No call or undo may need them."""
        names = (name for name in names if CANCEL_MARKS.isdisjoint(self.marks.get(name, ())))
        names = {name for name in names if not (CALL_NAME.fullmatch(name) or last_try(name, self.steps))}
        steps, kinds = enumerate(self.steps.items()), (StepKind.STEP, StepKind.SLEEP)
        return tuple(position for position, (name, step) in steps if name in names and step.kind in kinds)

    def _forget_stopped(self) -> bool:
        before, self.stopping = self.stopping, [name for name in self.stopping if name in self.calls]
        return before != self.stopping

    def _open(self, wait: NamedWait, version: int) -> None:
        if wait.name in self.sleeps or wait.name in self.timeouts:
            version = self.wait_versions.get(wait.name, 0)
        self._close(wait.name)  # a deploy may have changed the kind of the wait with this name
        (self.sleeps if wait.kind is WaitKind.SLEEP else self.timeouts)[wait.name] = wait.until
        if version:
            self.wait_versions[wait.name] = version

    def _close_all(self) -> None:
        self.timeouts.clear()
        self.sleeps.clear()
        self.wait_versions.clear()

    def _close(self, name: str) -> None:
        self.wait_versions.pop(name, None)
        self.timeouts.pop(name, None)
        self.sleeps.pop(name, None)

    def _add(self, name: str, step: StoredStep) -> None:
        self.steps[name] = step
        self.size += _size_of(name, step.value, step.child)
        if (call := self.ended_call(name)) is not None:
            self.reserved -= self._room_of(call)
            del self.calls[call]
        if step.kind is StepKind.CALL and (parts := CALL_NAME.fullmatch(name)):
            call, number = parts["step"], int(parts["number"])
            if call not in self.steps and TryName.ENDED.of(call, number) not in self.steps:
                self.calls[call] = number
                self.reserved += self._room_of(call)

    def ended_call(self, name: str) -> str | None:
        """The open call that a step with this name ends. The step may be of any kind, such as a signal."""
        if not self.calls or name in self.calls:
            return name if self.calls else None
        call = name.partition(":")[2]
        return call if call in self.calls and name == TryName.ENDED.of(call, self.calls[call]) else None

    def call_limited_by(self, wait: NamedWait) -> str | None:
        """The open call whose timeout a wait is, or None."""
        call = wait.name.partition(":")[2]
        if wait.kind is not WaitKind.SLEEP or call not in self.calls:
            return None
        return call if wait.name == TryName.RETRY.of(call, self.calls[call]) else None

    def _room_of(self, call: str) -> int:
        return _size_of(TryName.ENDED.of(call, self.calls[call]), SHORTEST_FAILURE, self.child_of(call))

    def _drop(self, positions: Container[int]) -> None:
        kept = [item for position, item in enumerate(self.steps.items()) if position not in positions]
        versions = (self.handler_versions.get(old) for old in range(len(self.steps)) if old not in positions)
        self.handler_versions = {new: version for new, version in enumerate(versions) if version}
        self.steps, self.size, self.calls, self.reserved = {}, 0, {}, 0
        for name, step in kept:
            self._add(name, step)
        self.marks = {name: marks for name, marks in self.marks.items() if name in self.steps}
        self._forget_stopped()
