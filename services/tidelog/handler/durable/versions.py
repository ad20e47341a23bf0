"""Compares the version of a handler with the steps of a job, for the worker and for `tidelog check`."""

import re
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from typing import Final

from tidelog_events.steps import (
    CALL_ENDS,
    CLEAN_UP_MARKS,
    OWN_KINDS,
    WAIT_ENDS,
    StepKind,
    StepMark,
    StepValue,
)

REMEDY: Final = (
    "If you have changed the handler, raise the `version` of its job type. Skip new steps in older jobs with "
    "`ctx.first_version`, and name those that they no longer reach in `removed_steps`, unless these were "
    "renamed or have undone work. Otherwise, take whatever picks a step, its name or its arguments from the "
    "payload or from an earlier step, and use `sorted` on a set. Then deploy and requeue."
)
AFTER_UNDO: Final = (
    "If that step has undone nothing, add it to the `removed_steps` of the job type, even if the handler "
    "still has it. Then deploy and requeue. If it has undone work, only a rerun can start over."
)
NEEDS_CONTEXT: Final = (
    "the job has recorded steps or waits, and its handler takes no StrictContext. Annotate the handler's "
    "first parameter with StrictContext, and requeue the job if it is quarantined"
)


def has_own_records(steps: Iterable[StepValue]) -> bool:
    """Whether a job's handler has used a step, a wait or a call. Any job can get a signal."""
    return any(step.kind is not StepKind.SIGNAL for step in steps)


def version_conflict(
    steps: Iterable[StepValue], version: int | None, open_waits: Collection[int] = ()
) -> str | None:
    """Return why a handler cannot continue after these steps, or None if it can.

    `version` is None for a handler that takes a `JobContext`. `open_waits` has the versions that began them.
    """
    if version is None:
        return NEEDS_CONTEXT if open_waits or has_own_records(steps) else None
    remedy = "Deploy that version or a higher one, and requeue the job if it is quarantined"
    for step in steps:
        if (step.handler_version or 0) > version:
            done = "has recorded a wait" if step.kind in WAIT_ENDS else "has recorded steps"
            return f"a handler of version {step.handler_version} {done}, and this one has {version}. {remedy}"
    if (newest := max(open_waits, default=0)) > version:
        return f"a handler of version {newest} has begun a wait, and this one has {version}. {remedy}"
    return None


class Past:
    """What a job has done before this attempt, and how much of it the handler has met.

    Args:
        unordered: how many of the first records are old because of `--retry-failed`.
        open_waits: the versions that have begun the waits which have no record yet.
        retried: the steps and calls whose failures `--retry-failed` has dropped.

    Attributes:
        unmet: the first record of each step, call and race that the handler has not reached, in their order.
            The removed steps of the job type are left out.
        end: the position after the whole past, in which the open waits follow the last record.
    """

    def __init__(
        self,
        steps: Sequence[StepValue],
        version: int,
        removed_steps: tuple[str, ...],
        unordered: int = 0,
        open_waits: Mapping[str, int] | None = None,
        retried: Iterable[str] = (),
    ) -> None:
        self.is_retried: Callable[[str], bool] = frozenset(retried).__contains__
        patterns = (".*".join(map(re.escape, name.split("*"))) for name in removed_steps)
        self.is_removed = re.compile("|".join(patterns)).fullmatch
        self.met: set[str] = set()
        self.unmet: dict[str, StepValue] = {}
        self.required: dict[str, None] = {}
        self.clean_ups: set[str] = set()
        self._positions: dict[str, int] = {}
        self._version, self._unordered, self.end = version, unordered, len(steps) + 1
        self._after_old = {name: self.end for name, began in (open_waits or {}).items() if began < version}
        for position, step in enumerate(steps):
            name, _ = step.origin
            if not CLEAN_UP_MARKS.isdisjoint(step.marks or ()):
                self.clean_ups.add(name)
            is_old = position < unordered or (step.handler_version or 0) < version
            if is_old and (self.is_old(name) or step.kind not in CALL_ENDS):  # these have no version
                is_unasked = step.kind is StepKind.SIGNAL and not step.handler_version
                self._after_old[name] = 0 if is_unasked else position + 1
            if step.kind in OWN_KINDS and not self.is_removed(name):
                self.unmet.setdefault(name, step)
                self._positions.setdefault(name, position)
                if not is_old:
                    self.required[name] = None

    def meet(self, name: str) -> None:
        """Note that the handler has reached a name."""
        self.met.add(name)
        self.unmet.pop(name, None)
        self.required.pop(name, None)

    @property
    def has_met_retried(self) -> bool:
        """Whether the handler has reached a retried step, whose new result may lead it on another path."""
        return any(map(self.is_retried, self.met))

    def skipped(self) -> list[str]:
        """The unmet names that forbid new work.

        After `--retry-failed`, a handler may take another path through the records of its own version. Those
        of an earlier version may have been renamed, so it may only skip their clean-ups.
        """
        older = (name for name, step in self.unmet.items() if (step.handler_version or 0) < self._version)
        return self.unmet_from() or [name for name in older if name not in self.clean_ups]

    def skipped_at_return(self) -> list[str]:
        """The unmet names that forbid a success. A retry may lead past them, which repeats nothing."""
        return self.unmet_from() if self.has_met_retried else self.skipped()

    def is_old(self, name: str) -> bool:
        """Whether a name has an old record, or is that of a wait which an earlier version has begun."""
        return name in self._after_old

    def catches_up_to(self, name: str) -> int:
        """The position after the old records of a name. It is 0 if meeting the name proves no progress.

        That holds for a new name, for a clean-up, and for a signal that came before the job waited for it.
        """
        return 0 if name in self.clean_ups else self._after_old.get(name, 0)

    def unmet_from(self, start: int = 0, *, before: int | None = None) -> list[str]:
        """The unmet names from a position on, except those that `--retry-failed` has made optional."""
        positions = range(max(start, self._unordered), self.end if before is None else before)
        return [name for name in self.unmet if self._positions[name] in positions]

    def first_old_unmet(self, start: int, before: int, others: Container[str] = ()) -> str | None:
        """The first unmet name of an earlier version that is between two positions, or among `others`."""
        unmet = (name for name, step in self.unmet.items() if (step.handler_version or 0) < self._version)
        unmet = (n for n in unmet if n not in self.clean_ups or self._positions[n] >= self._unordered)
        return next((n for n in unmet if start <= self._positions[n] < before or n in others), None)

    def has_lost_after(self, position: int) -> bool:
        """Whether the loser of a race has cleaned up after a position, in a step that is still unmet."""
        lost = (name for name, step in self.unmet.items() if StepMark.LOST in (step.marks or ()))
        return any(self._positions[name] > position for name in lost)
