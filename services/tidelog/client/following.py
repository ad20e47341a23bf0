"""The updates of `Client.follow`, and how they follow from the rows that workers have written."""

import re
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from tidelog.client.errors import InvalidCursor
from tidelog_events.specs import Progress
from tidelog_events.states import JobState
from tidelog_projections.tables.job_values import MAX_EMITTED_BYTES, PartKind, ValuePart

_CURSOR: Final = re.compile(r"([0-9]{1,18})-([0-9]{1,9})(-end)?")


@dataclass(frozen=True, slots=True)
class Emitted:
    """The next values of a step.

    Attributes:
        step: the name of the step. None for a handler without steps.
        values: one or more, in the order of `ctx.emit`.
        cursor: pass it as `after` to continue with the next update.
    """

    step: str | None
    values: list[Any]
    cursor: str


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """All earlier values of some steps are void. Another try may emit new ones.

    Attributes:
        steps: their names, as in `Emitted`.
        cursor: as in `Emitted`.
    """

    steps: tuple[str | None, ...]
    cursor: str


@dataclass(frozen=True, slots=True)
class JobStatus:
    """A snapshot of a followed job. A state that lasts only briefly may be skipped.

    Attributes:
        state, attempt, progress: as in `JobRecord`.
        dropped: whether values may be missing. Show the job's output instead, once it has succeeded.
        cursor: as in `Emitted`.
    """

    state: JobState
    attempt: int
    progress: Progress | None
    dropped: bool
    cursor: str


class FollowCursor(NamedTuple):
    """The last row that a reader has seen, and whether it has also seen what the job's end withdraws."""

    lease: int
    part: int
    is_end: bool = False

    @staticmethod
    def parse(text: object) -> FollowCursor:
        """Raises `InvalidCursor`."""
        if not isinstance(text, str) or not (found := _CURSOR.fullmatch(text.strip())):
            raise InvalidCursor("The cursor is malformed. Pass the `cursor` of an update, or None.")
        return FollowCursor(int(found[1]), int(found[2]), bool(found[3]))

    def __str__(self) -> str:
        return f"{self.lease}-{self.part}{'-end' * self.is_end}"


class ShownSteps:
    """Tracks the steps whose values a reader shows. It must get all rows of a job, in their order.

    A gap spoils only the steps that finish after it in the same attempt. So the gaps of a stale worker, whose
    steps are never recorded, are forgotten when the next attempt begins.
    """

    def __init__(self) -> None:
        self.has_dropped = self.has_gap = False
        self._spoiled: set[str | None] = set()
        self._shown: dict[str | None, None] = {}
        self._finished: set[str | None] = set()
        self._withdrawn: set[str | None] = set()

    def lacks_success(self, *, emits: bool) -> bool:
        """Whether the attempt that succeeded has left no rows, although the job `emits` or has emitted."""
        return None not in self._finished and bool(emits or self._shown or self._withdrawn)

    def add(self, part: ValuePart) -> tuple[str | None, ...]:
        """Take the next row, and return the steps that it withdraws."""
        self.has_dropped |= part.kind == PartKind.DROP or part.total >= MAX_EMITTED_BYTES
        match part.kind:
            case PartKind.VALUES:
                self._shown[part.step] = None
            case PartKind.FINISH:
                self._finished.add(part.step)
                if self.has_gap:
                    self._spoiled.add(part.step)
            case PartKind.GAP:
                self.has_gap = True
            case PartKind.WITHDRAW if part.step in self._shown:
                del self._shown[part.step]
                self._withdrawn.add(part.step)
                return (part.step,)
            case PartKind.RESUME:
                self.has_dropped |= part.step in self._withdrawn
            case PartKind.BEGIN:
                recorded = msgspec.json.decode(part.value or b"", type=set[str])
                self.has_dropped |= not recorded <= self._finished - self._spoiled
                self._finished &= recorded
                self.has_gap, self._spoiled = False, set()
                return self.withdraw_unfinished()
        return ()

    def withdraw_unfinished(self) -> tuple[str | None, ...]:
        """Withdraw the steps that have not returned, since their worker may have died, and return them."""
        void = tuple(step for step in self._shown if step not in self._finished)
        self._shown = {step: None for step in self._shown if step in self._finished}
        self._withdrawn.update(void)
        return void
