"""The tree of a durable handler: a branch awaits an operation, or a fork that has further branches."""

import asyncio
from collections import deque
from collections.abc import Coroutine, Iterator, Sequence
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypedDict

from tidelog.handler.durable.attempt import StrictAttempt
from tidelog.handler.durable.calls import AskedCall
from tidelog.handler.durable.operations import StrictOperation
from tidelog.handler.durable.repair import MetFailure
from tidelog.handler.durable.versions import AFTER_UNDO
from tidelog.values.typed.hints import value_type
from tidelog_events.jsontext import JsonBytes
from tidelog_events.step_notes import MAX_NOTE_CHARS, OperationKind
from tidelog_events.steps import StepKind, StepMark
from tidelog_events.wire import encode

AnyCoroutine: TypeAlias = Coroutine[Any, Any, Any]


@dataclass(slots=True, eq=False)
class Branch:
    """A coroutine that the scheduler runs. The root branch stands for the handler, and has no coroutine.

    Attributes:
        failures: the failures that the branch has received or inherited since its last step.
        last: the name of its newest operation, for messages.
        caught_up_to: the position after the newest old record that it or its ancestors have met.
        is_bare: whether it is a single step, wait or call, without code of the handler around it.
    """

    coroutine: AnyCoroutine | None = None
    parent: Fork | None = None
    context: Context = field(default_factory=copy_context)
    awaited: StrictOperation | Fork | None = None
    failures: set[MetFailure] = field(default_factory=set)
    last: str | None = None
    caught_up_to: int = 0
    is_bare: bool = False
    value: Any = None
    error: BaseException | None = None

    def leaves(self) -> Iterator[tuple[Branch, StrictOperation]]:
        """Yield the operations that this branch and its descendants are awaiting, each with its branch."""
        if isinstance(fork := self.awaited, Fork):
            for branch in fork.live:
                yield from branch.leaves()
            if fork.race is not None:
                yield self, fork.race
        elif fork is not None:
            yield self, fork

    def ask_for(self, operation: StrictOperation) -> None:
        """Note that the branch asks for an operation."""
        if not isinstance(operation, RaceDecision):  # its record follows those of its branches
            self.last = operation.name
            self.caught_up_to = max(self.caught_up_to, operation.attempt.past.catches_up_to(operation.name))

    @property
    def races(self) -> list[RaceDecision]:
        """The enclosing races that have not cancelled their losers yet, the innermost first."""
        if (fork := self.parent) is None:
            return []
        return ([] if fork.race is None else [fork.race]) + fork.owner.races

    @property
    def lost_races(self) -> list[RaceDecision]:
        """The enclosing races that this branch has lost, but that have not cancelled it yet."""
        if (fork := self.parent) is None:
            return []
        own = [] if fork.race is None or fork.winner in (None, self) else [fork.race]
        return own + fork.owner.lost_races


class Fork:
    """A `gather` or a `race`. It waits for every branch that it has started, so no branch outlives it.

    Attributes:
        race: the decision of a race, until the losers are cancelled.
        ended: the finished branches, in the order in which they finished.
        calls: the call of each branch, if all branches of a `gather` are bare calls. Otherwise it is empty.
        cause: as that of an operation.
    """

    def __init__(self, owner: Branch, coroutines: Sequence[AnyCoroutine], limit: int | None = None) -> None:
        self.owner = owner
        self.branches = [Branch(each, self, last=owner.last) for each in coroutines]
        self.limit = limit or len(self.branches)
        self.unstarted = deque(self.branches)
        self.live: dict[Branch, None] = {}
        self.ended: list[Branch] = []
        self.race: RaceDecision | None = None
        self.winner: Branch | None = None
        self.is_cancelled = False
        self.cause: StepMark | None = None
        self.calls: dict[Branch, AskedCall] = {}

    def check_caught_up(self, attempt: StrictAttempt, position: int) -> None:
        """Dead-letter the job if a branch may be behind what the fork had recorded before `position`.

        Call it before the fork gives up branches, which could then not undo that work. Nor may the branch go
        on. The record could be that of a removed step, and the next step the one that a race should prevent.

        For example, a branch has run `charge`, and version 2 puts `check` before it. If the branch lost its
        race at `check`, it would never enter the `try` that refunds the charge.
        """
        past, race = attempt.past, self.race
        cancelled = () if race is None else race.cancelled
        if race is not None and race.position is not None:
            position = min(position, race.position)  # a retried step of the winner is recorded after the race
        what = "A gather would fail" if race is None else f"A branch would lose the race {race.name!r}"
        for branch, operation in (leaf for each in self.live if not each.is_bare for leaf in each.leaves()):
            if operation.is_abandoned or operation.name in cancelled or past.is_old(operation.name):
                continue
            if (name := past.first_old_unmet(branch.caught_up_to, position, cancelled)) is not None:
                attempt.refuse(
                    f"{what} at {operation.name!r}, before it has met the recorded step {name!r}. Skip new "
                    "steps in older jobs with `ctx.first_version`, or add a removed one to the "
                    "`removed_steps` of the job type. Then deploy and requeue."
                )


class RaceRecord(TypedDict):
    """The value of the step of a race."""

    winner: str
    cancelled: list[str]


class RaceDecision(StrictOperation):
    """Records the winner of a race, and cancels the children of the losers in the same command.

    Attributes:
        stopping: the tasks that still run for the losers. The race waits for them, as they may have effects.
        cancelled: the names of what the losers have awaited last. They never get these results, even if a
            new version makes the winner take longer.
    """

    kind = OperationKind.RACE

    def __init__(self, attempt: StrictAttempt, name: str, labels: list[str], fork: Fork) -> None:
        super().__init__(attempt, name, "ctx.race")
        self.fork, self._labels = fork, labels
        self.stopping: list[asyncio.Task[None]] = []
        self.cancelled: list[str] = []
        if self.position is not None:
            self.cancelled = self.result()["cancelled"]
            if (label := self.result()["winner"]) not in labels:
                attempt.refuse(f"The race {name!r} no longer has the branch that has won it. Put it back.")
            fork.winner = fork.branches[labels.index(label)]

    @property
    def marks(self) -> tuple[StepMark, ...]:
        has_raised = self.fork.winner is not None and self.fork.winner.error is not None
        return (*super().marks, StepMark.RACE) + (StepMark.RAISED,) * has_raised

    def check_wait(self) -> None:
        """A new race keeps the job on its path if an old record wins it, or a step that a requeue retries."""
        past = self.attempt.past
        last = None if self.fork.winner is None else self.fork.winner.last
        if last is None or not (past.catches_up_to(last) or past.is_retried(last)):
            super().check_wait()

    def must_reopen(self) -> bool:
        """Whether the race must be decided again, because a requeue or a deploy lets its failed winner go on.

        Call it when no recorded result is left to hand out. Release 0.5.0 has left no marks, but the same
        version goes on only after a requeue.

        It dead-letters a job that has acted on the failure. For example, the winner has raised a `KeyError`,
        the handler has run `refund` after the race, and version 2 lets the winner go on to `ship`.
        """
        past, winner, position = self.attempt.past, self.fork.winner, self.position
        is_lost = self.is_abandoned or self.fork.owner.lost_races
        if position is None or winner not in self.fork.live or is_lost:
            return False
        if past.is_old(self.name) and StepMark.RAISED not in (self.records.steps[self.name].marks or ()):
            return False
        ahead = (past.first_old_unmet(each.caught_up_to, position) for each, _ in winner.leaves())
        if past.required or any(ahead):
            return False  # the winner may yet reach its recorded failure
        if later := past.unmet_from(position + 1):
            self.attempt.refuse(
                f"The failed winner of the race {self.name!r} would go on without its rivals, although the "
                f"job has run the step {later[0]!r} because of that end. {AFTER_UNDO}"
            )
        return not past.has_lost_after(position)

    async def advance(self) -> None:
        if self.stopping:
            await asyncio.wait(self.stopping)
        labels: dict[Branch | None, str] = dict(zip(self.fork.branches, self._labels, strict=True))
        record = RaceRecord(winner=labels[self.fork.winner], cancelled=self.cancelled)
        text = JsonBytes(encode(record))
        self.note(winner=record["winner"][:MAX_NOTE_CHARS])
        await self.attempt.record(self.name, text, cancels=tuple(self.cancelled), marks=self.marks)

    def result(self) -> Any:
        return self.records.value_of(self.name, StepKind.STEP, value_type(RaceRecord))
