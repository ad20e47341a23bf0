"""The operations that a branch can await. Their state comes from the job's records, and survives a crash."""

from abc import abstractmethod
from contextvars import copy_context
from typing import Any, Final

from msgspec.structs import replace

from tidelog.handler.durable.attempt import StrictAttempt
from tidelog.handler.durable.wait_ends import WaitEnd
from tidelog.values.typed.hints import value_type
from tidelog_events.instants import Instant
from tidelog_events.step_notes import OperationKind
from tidelog_events.steps import NamedWait, StepKind, StepMark, WaitKind, last_try

AT_ONCE: Final = Instant(0)
MAX_NAME_CHARS: Final = 188
"""The bound for the name of a step or a call, whose failure records have a prefix."""


class StrictOperation:
    """A step, a wait, a call, or the decision of a race.

    Attributes:
        context: the context variables of the code that has asked for it.
        is_abandoned: set when nobody wants its result any more.
        cause: its mark, if the handler has asked for it while it was handling an exception.
        is_alone: whether the handler has asked for it outside of any fork.
        wait_end: the end of its sleep or timeout, unless the engine has a timer for that.
    """

    kind: OperationKind
    wait_end: WaitEnd | None = None

    def __init__(self, attempt: StrictAttempt, name: str, method: str) -> None:
        attempt.meet(name, method)
        self.name, self.attempt, self.records = name, attempt, attempt.records
        self.context = copy_context()
        self.is_abandoned = False
        self.is_alone = False
        self.cause: StepMark | None = None
        if method != "ctx.call" and last_try(name, self.records.steps):
            attempt.refuse(f"The name {name!r} is that of a call, so {method} cannot have it.")

    @property
    def position(self) -> int | None:
        """The position of the record with its result. None while it has no result."""
        return self.records.positions.get(self.name)

    @property
    def due(self) -> Instant | None:
        """When `advance` should run next, or None if the operation has to wait for a new record."""
        return AT_ONCE

    @property
    def waits(self) -> list[NamedWait]:
        """What the job waits for if it is suspended now."""
        return []

    @property
    def places(self) -> int:
        """How many more records the job has after `advance`, at most."""
        return 1

    @property
    def marks(self) -> tuple[StepMark, ...]:
        """The marks of its next record."""
        return () if self.cause is None else (self.cause,)

    def note(self, began: Instant | None = None, **fields: Any) -> None:
        """Tell operators of it. The fields are those of `StepNote`."""
        self.attempt.notes.add(self.name, self.kind, began, **fields)

    def check_wait(self) -> None:
        """Treat a wait as new work, unless an earlier version has begun it."""
        if not self.attempt.past.is_old(self.name):
            self.attempt.check_new_work(self.name)

    def check_begin(self) -> None:
        """Dead-letter the job if `advance` must not run."""
        self.attempt.check_replayed(f"begins {self.name!r}")
        if self.kind in (OperationKind.STEP, OperationKind.CALL):
            self.attempt.check_new_work(self.name)
        else:
            self.check_wait()
        self.attempt.room.check(self.name, self.places)
        self.attempt.on_begin(self.name)

    @abstractmethod
    async def advance(self) -> None:
        """Do what is due, and record it."""

    @abstractmethod
    def result(self) -> Any:
        """Return or raise what is recorded."""

    def abandon(self) -> None:
        """Begin nothing further."""
        self.is_abandoned = True


class WaitOperation(StrictOperation):
    """A sleep or a signal. The engine records its end, unless other steps keep the attempt running."""

    def __init__(self, attempt: StrictAttempt, wait: NamedWait, hint: Any) -> None:
        is_sleep = wait.kind is WaitKind.SLEEP
        super().__init__(attempt, wait.name, "ctx.sleep" if is_sleep else "ctx.wait_for")
        if self.position is None and (end := attempt.wait_ends.of(wait.name, wait)) is not None:
            self.wait_end, wait = end, replace(wait, until=end.until)
        self._wait, self._kind = wait, StepKind.SLEEP if is_sleep else StepKind.SIGNAL
        self.kind = OperationKind.SLEEP if is_sleep else OperationKind.SIGNAL
        self._type = self.records.type_of(wait.name, value_type, hint)

    @property
    def due(self) -> Instant:
        return self._wait.until

    @property
    def waits(self) -> list[NamedWait]:
        return [self._wait]

    @property
    def has_ended_before_attempt(self) -> bool:
        """Whether an earlier attempt has begun it beside a step, and its time is over."""
        end = self.wait_end
        return end is not None and end.is_granted and end.until <= self.attempt.host.began

    async def advance(self) -> None:
        kind, value = self._wait.ending()
        await self.attempt.record(self.name, value, kind)

    def result(self) -> Any:
        # If recorded steps lie ahead, an earlier attempt has accepted the signal and acted on it.
        is_unchecked = self._kind is StepKind.SIGNAL and not self.attempt.past.unmet
        return self.records.value_of(self.name, self._kind, self._type, is_unchecked=is_unchecked)

    def abandon(self) -> None:
        """Free the name of a signal, so that a loop can race it against one reminder after another."""
        if not self.is_abandoned and self._kind is StepKind.SIGNAL:
            self.attempt.used.discard(self.name)
        super().abandon()
