"""What a job keeps from one attempt to the next: its steps, its cursor and its waits.

The journal is a part of the job's entry, so it is archived, restored and purged with the job. Its events are
deferred (`checkpoint.py`), so recording a step does not write the earlier ones again.
"""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from tidelog_events.bounds import MAX_ALL_STEPS_BYTES, MAX_STEP_BYTES, MAX_STEPS
from tidelog_events.identity import CommandId
from tidelog_events.instants import Instant
from tidelog_events.jsontext import NULL, JsonBytes, dumps
from tidelog_events.steps import JobWait, StepKind, StepRecord, StepValue, WaitKind
from tidelog_events.transitions import CursorSaved, JobEvent, Requeued, Returned, StepRecorded
from tidelog_events.wire import Message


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
        steps: by name, in the order of recording.
        size: the bytes of their names and values.
        timeouts: when each signal times out that the job has waited for and not got.
        waits: how many of the job's `returned` attempts ended in a wait.
    """

    steps: dict[str, StoredStep] = {}  # noqa: RUF012  msgspec copies it
    size: int = 0
    timeouts: dict[str, Instant] = {}  # noqa: RUF012
    cursor: JsonBytes = NULL
    waits: int = 0

    @property
    def next_timeout(self) -> Instant | None:
        """When the first signal times out."""
        return min(self.timeouts.values(), default=None)

    def values(self) -> tuple[StepValue, ...]:
        """The steps for a grant."""
        return tuple(StepValue(name=name, kind=s.kind, value=s.value) for name, s in self.steps.items())

    def records(self) -> list[StepRecord]:
        """The steps for a rebuild."""
        return [
            StepRecord(name=name, kind=step.kind, value=step.value, attempt=step.attempt, at=step.at)
            for name, step in self.steps.items()
        ]

    def exceeded_bound(self, name: str, value: JsonBytes) -> str | None:
        """Why a new step does not fit. Each awaited signal has a place, so its timeout always fits."""
        count, size = len(self.steps), self.size + _size_of(name, value)
        for other in self.timeouts:
            if other != name:
                count, size = count + 1, size + _size_of(other, NULL)
        if len(value) > MAX_STEP_BYTES:
            return f"the value has {len(value)} bytes of compact JSON; at most {MAX_STEP_BYTES} are allowed"
        if count >= MAX_STEPS:
            return f"the job has {MAX_STEPS} steps already, which is the limit"
        if size > MAX_ALL_STEPS_BYTES:
            return f"the steps of the job would have {size} bytes; at most {MAX_ALL_STEPS_BYTES} are allowed"
        return None

    def apply(self, event: JobEvent) -> None:
        """Apply an event of the job."""
        match event:
            case StepRecorded():
                sender = sender_of(event.cause_command_id) if event.kind is StepKind.SIGNAL else None
                self.steps[event.name] = StoredStep(event.kind, event.value, event.attempt, event.at, sender)
                self.size += _size_of(event.name, event.value)
                self.timeouts.pop(event.name, None)
            case CursorSaved():
                self.cursor = event.cursor
            case Returned(wait=JobWait(kind=kind, name=name, until=until)):
                self.waits += 1
                if kind is WaitKind.SIGNAL and name is not None and name not in self.steps:
                    self.timeouts[name] = until
            case Requeued():
                self.waits = 0
                if event.kept_steps is not None:
                    self._keep_only(event.kept_steps)
            case _ if event.state.is_terminal:
                self.timeouts.clear()

    def _keep_only(self, count: int) -> None:
        self.cursor = NULL
        while len(self.steps) > count:
            name, step = self.steps.popitem()
            self.size -= _size_of(name, step.value)
