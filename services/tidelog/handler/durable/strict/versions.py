"""Compares the version of a handler with the steps of a job, for the worker and for `tidelog check`."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable
from math import inf
from typing import Final

from tidelog_events.causes import DROP_FAILURES, START_OVER
from tidelog_events.replies import Grant
from tidelog_events.steps import StepKind, StepMark, StepValue, is_failure_record

REMEDY: Final = (
    "If you have changed the handler, raise the `version` of its job type. Skip new steps in older jobs with "
    "`ctx.first_version`, and name those that they no longer reach in `removed_steps`, unless these were "
    "renamed or have undone work. Otherwise, take whatever picks a step, its name or its arguments from the "
    "payload or from an earlier step, and use `sorted` on a set. Then deploy and requeue."
)
AFTER_UNDO: Final = (
    "If that step has undone nothing, add it to the `removed_steps` of the job type, even if the handler "
    "still has it. Then deploy and requeue. If it has undone work, the job cannot go on. If the job has "
    f"pending undos, cancel it first, and wait until it is Cancelled. {START_OVER} "
    "A rerun repeats every step under a new job id."
)
_OWN_KINDS: Final = (StepKind.STEP, StepKind.CALL)
_WAIT_ENDS: Final = (StepKind.SLEEP, StepKind.SIGNAL, StepKind.TIMEOUT)
_CALL_ENDS: Final = (StepKind.OUTPUT, StepKind.CALL_FAILED)
CLEAN_UP: Final = frozenset({StepMark.UNDO, StepMark.FALLBACK, StepMark.LOST})


def must_be_met(step: StepValue, version: int | None) -> bool:
    """Whether a handler of this version must reach a recorded step before it does anything new."""
    return step.handler_version == version and step.kind in _OWN_KINDS


def removed_names(removed_steps: tuple[str, ...]) -> re.Pattern[str]:
    """The pattern of the names that a job type has removed."""
    return re.compile("|".join(".*".join(map(re.escape, name.split("*"))) for name in removed_steps))


def version_conflict(
    steps: Iterable[StepValue], version: int | None, open_waits: Iterable[int] = ()
) -> str | None:
    """Return why a handler cannot continue after these steps, or None if it can.

    `version` is None for a handler that takes a `JobContext`. `open_waits` has the versions that began them.
    """
    own = "takes a JobContext" if version is None else f"has version {version}"
    remedy = "Deploy that version or a higher one, and requeue the job if it is quarantined"
    for step in steps:
        if (step.handler_version or 0) > (version or 0):
            done = "has recorded a wait" if step.kind in _WAIT_ENDS else "has recorded steps"
            return f"a strict handler of version {step.handler_version} {done}, and this one {own}. {remedy}"
        is_lenient = not step.handler_version and step.kind is not StepKind.SLEEP
        if version is not None and is_lenient and is_failure_record(step.name, step.kind):
            return (
                "a handler with a JobContext has recorded a failure, which a strict handler cannot raise "
                f"again. {DROP_FAILURES}"
            )
    if (newest := max(open_waits, default=0)) > (version or 0):
        return f"a strict handler of version {newest} has begun a wait, and this one {own}. {remedy}"
    return None


class Past:
    """What a job has done before this attempt, and how much of it the handler has met.

    A record is *old* if the handler may now take another path to it, because an earlier version has written
    it, or a requeue has dropped failures around it. The handler must meet all other records.

    Attributes:
        unmet: the first record of each step, call and race that the handler has not reached, in their order.
            The removed steps of the job type are left out.
        met: the names that the handler has reached.
        clean_ups: the names that were recorded within an `except` or `finally` block, after an exception.
    """

    def __init__(self, grant: Grant, version: int, removed_steps: tuple[str, ...]) -> None:
        self.met: set[str] = set()
        self.is_removed = removed_names(removed_steps).fullmatch
        self.unmet: dict[str, StepValue] = {}
        self._positions: dict[str, int] = {}
        self._required: dict[str, None] = {}
        self._version, self._unordered = version, grant.unordered_steps or 0
        self._old = {name: inf for name, began in (grant.open_waits or {}).items() if began < version}
        """The position of the last old record of each name."""
        self.clean_ups: set[str] = set()
        for position, step in enumerate(grant.steps or ()):
            name, _ = step.origin
            if not CLEAN_UP.isdisjoint(step.marks or ()):
                self.clean_ups.add(name)
            is_old = position < self._unordered or (step.handler_version or 0) < version
            if is_old and (name in self._old or step.kind not in _CALL_ENDS):  # these have no version
                is_unasked = step.kind is StepKind.SIGNAL and not step.handler_version
                self._old[name] = -1 if is_unasked else position
            if step.kind in _OWN_KINDS and not self.is_removed(name):
                self.unmet.setdefault(name, step)
                self._positions.setdefault(name, position)
                if not is_old:
                    self._required[name] = None

    def meet(self, name: str) -> None:
        """Note that the handler has reached a name."""
        self.met.add(name)
        self.unmet.pop(name, None)
        self._required.pop(name, None)

    def is_old(self, name: str) -> bool:
        """Whether a name has an old record, or is that of a wait which an earlier version has begun."""
        return name in self._old

    def reach(self, name: str) -> float:
        """Up to which position a branch has caught up if it asks for a name. A clean-up shows nothing."""
        return -1 if name in self.clean_ups else self._old.get(name, -1)

    @property
    def skipped(self) -> str | None:
        """The first record that the handler must meet, and has not met."""
        return next(iter(self._required), None)

    def left_out(self, after: float = -1, before: float = inf) -> list[str]:
        """The unmet names between two positions, except those that `--retry-failed` has made optional."""
        return [
            name for name in self.unmet if max(after, self._unordered - 1) < self._positions[name] < before
        ]

    def first_between(self, after: float, before: int, others: Container[str] = ()) -> str | None:
        """The first unmet name of an earlier version that is between two positions, or among `others`."""
        unmet = (name for name, step in self.unmet.items() if (step.handler_version or 0) < self._version)
        unmet = (
            name for name in unmet if name not in self.clean_ups or self._positions[name] >= self._unordered
        )
        return next((n for n in unmet if after < self._positions[n] < before or n in others), None)

    def has_lost_after(self, position: int) -> bool:
        """Whether the loser of a race has cleaned up after a position, in a step that is still unmet."""
        lost = (name for name, step in self.unmet.items() if StepMark.LOST in (step.marks or ()))
        return any(self._positions[name] > position for name in lost)
