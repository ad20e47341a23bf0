"""What a job keeps from one attempt to the next: its steps, its cursor and its waits.

The journal is a part of the job's entry, so it is archived, restored and purged with the job. Its events are
deferred (`checkpoint.py`), so recording a step does not write the earlier ones again.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from itertools import dropwhile, starmap, takewhile
from operator import attrgetter
from typing import Final

import msgspec

from tidelog_events.bounds import MAX_ALL_STEPS_BYTES, MAX_STEP_BYTES, MAX_STEPS
from tidelog_events.identity import CommandId
from tidelog_events.instants import Instant
from tidelog_events.jsontext import NULL, JsonBytes, dumps
from tidelog_events.steps import FAILURE_NAME, JobWait, NamedWait, StepKind, StepRecord, StepValue, WaitKind
from tidelog_events.transitions import CursorSaved, JobEvent, Requeued, Rescheduled, Returned, StepRecorded
from tidelog_events.wire import Message

_LONGEST_TIME: Final = JsonBytes(b'"2026-01-01T00:00:00.000001Z"')


class StoredStep(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A step in a journal. `sender` identifies the command of a signal, so that a repeat is recognized."""

    kind: StepKind
    value: JsonBytes
    attempt: int
    at: Instant
    sender: str | None = None


def sender_of(command_id: CommandId | None) -> str | None:
    """A short digest, since the ids of 1,000 commands would not fit into an entry."""
    return None if command_id is None else blake2b(command_id.encode(), digest_size=8).hexdigest()


def _size_of(name: str, value: JsonBytes) -> int:
    return len(dumps(name)) - len('""') + len(value)


class Journal(Message, omit_defaults=True):
    """The journal of a job. Only jobs that use steps, a cursor or waits have one.

    Attributes:
        steps: the steps by name, in the order of recording.
        size: the bytes of their names and values.
        timeouts: the timeout of each signal that the job has waited for and not received.
        sleeps: the end of each unfinished sleep that began beside another wait.
        waits: how many of the job's `returned` attempts ended in a wait.
    """

    steps: dict[str, StoredStep] = {}  # noqa: RUF012  msgspec copies it
    size: int = 0
    timeouts: dict[str, Instant] = {}  # noqa: RUF012
    cursor: JsonBytes = NULL
    waits: int = 0
    sleeps: dict[str, Instant] = {}  # noqa: RUF012

    @property
    def next_timeout(self) -> Instant | None:
        """When the first signal times out, or the first of the `sleeps` ends."""
        return min((*self.timeouts.values(), *self.sleeps.values()), default=None)

    def open_waits(self) -> list[NamedWait]:
        """The `sleeps` and `timeouts`, in the order of their ends."""
        ends = (WaitKind.SLEEP, self.sleeps), (WaitKind.SIGNAL, self.timeouts)
        waits = [
            NamedWait(kind=kind, name=name, until=at) for kind, each in ends for name, at in each.items()
        ]
        return sorted(waits, key=attrgetter("until"))

    def values(self) -> tuple[StepValue, ...]:
        """The steps for a grant."""
        return tuple(StepValue(name=name, kind=s.kind, value=s.value) for name, s in self.steps.items())

    def missed_before(self, name: str, attempt: int) -> tuple[StepValue, ...]:
        """The signals and ends of waits directly before a step, if they came after the attempt's grant."""
        earlier = dropwhile(lambda item: item[0] != name, reversed(self.steps.items()))
        next(earlier)
        missed = takewhile(
            lambda item: item[1].kind is not StepKind.STEP and item[1].attempt == attempt, earlier
        )
        return tuple(StepValue(name=name, kind=step.kind, value=step.value) for name, step in missed)[::-1]

    def records(self) -> list[StepRecord]:
        """The steps for a rebuild."""
        return [
            StepRecord(name=name, kind=step.kind, value=step.value, attempt=step.attempt, at=step.at)
            for name, step in self.steps.items()
        ]

    def exceeded_bound(self, values: Mapping[str, JsonBytes]) -> str | None:
        """Why new steps do not fit, or None. Room is reserved for each open wait, so its end always fits."""
        if (size := max(map(len, values.values()))) > MAX_STEP_BYTES:
            return f"the value has {size} bytes of compact JSON; at most {MAX_STEP_BYTES} are allowed"
        places = {**dict.fromkeys(self.timeouts, NULL), **dict.fromkeys(self.sleeps, _LONGEST_TIME), **values}
        if len(self.steps) + len(places) > MAX_STEPS:
            return f"the job has {MAX_STEPS} steps already, which is the limit"
        if (size := self.size + sum(starmap(_size_of, places.items()))) > MAX_ALL_STEPS_BYTES:
            return f"the steps of the job would have {size} bytes; at most {MAX_ALL_STEPS_BYTES} are allowed"
        return None

    def apply(self, event: JobEvent, wait: JobWait | None) -> None:
        """Apply an event of the job. `wait` is the job's wait after the event."""
        match event:
            case StepRecorded():
                sender = sender_of(event.cause_command_id) if event.kind is StepKind.SIGNAL else None
                self.steps[event.name] = StoredStep(event.kind, event.value, event.attempt, event.at, sender)
                self.size += _size_of(event.name, event.value)
                self._close(event.name)
            case CursorSaved():
                self.cursor = event.cursor
            case Returned() if wait is not None:
                self.waits += 1
                for each in wait.named:
                    if each.name not in self.steps:
                        self._close(each.name)  # a deploy may have changed its kind
                        ends = self.sleeps if each.kind is WaitKind.SLEEP else self.timeouts
                        ends[each.name] = each.until
            case Rescheduled() if wait is not None:
                if first := next((each.name for each in wait.named if each.name in self.sleeps), None):
                    self.sleeps[first] = event.due_time
            case Requeued():
                self.waits = 0
                if event.kept_steps is not None:
                    self._keep_only(event.kept_steps)
            case _ if event.state.is_terminal:
                self.timeouts.clear()
                self.sleeps.clear()

    def position_of(self, name: str) -> int | None:
        """The position of a step, or of its first recorded failure. None if there is neither."""
        for position, stored in enumerate(self.steps):
            if name == stored or ((failure := FAILURE_NAME.fullmatch(stored)) and failure["step"] == name):
                return position
        return None

    def _close(self, name: str) -> None:
        self.timeouts.pop(name, None)
        self.sleeps.pop(name, None)

    def _keep_only(self, count: int) -> None:
        self.cursor = NULL
        while len(self.steps) > count:
            name, step = self.steps.popitem()
            self.size -= _size_of(name, step.value)
