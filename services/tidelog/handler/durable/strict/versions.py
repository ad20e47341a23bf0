"""Compares the version of a handler with the steps of a job, for the worker and for `tidelog check`."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable
from math import inf
from typing import Final

from tidelog_events.replies import Grant
from tidelog_events.steps import StepKind, StepMark, StepValue, is_failure_record

REMEDY: Final = (
    "If you have changed the handler, raise the `version` of its job type. Otherwise, take whatever picks a "
    "step, its name or its arguments from the payload or from an earlier step, and use `sorted` on a set. "
    "Then deploy and requeue."
)
AFTER_UNDO: Final = (
    "To start over, use `tidelog rerun`. If the step has undone nothing, add it to the `removed_steps` of "
    "the job type, deploy and requeue."
)
_OWN_KINDS: Final = (StepKind.STEP, StepKind.CALL)
_CAUSES: Final = frozenset[str]({StepMark.UNDO, StepMark.FALLBACK})


def must_be_met(step: StepValue, version: int | None) -> bool:
    """Whether a handler of this version must reach a recorded step before it does anything new."""
    return step.handler_version == version and step.kind in _OWN_KINDS


def removed_names(removed_steps: tuple[str, ...]) -> re.Pattern[str]:
    """The pattern of the names that a job type has removed."""
    return re.compile("|".join(".*".join(map(re.escape, name.split("*"))) for name in removed_steps))


def version_conflict(steps: Iterable[StepValue], version: int | None) -> str | None:
    """Return why a handler cannot continue after these steps, or None if it can.

    `version` is None for a handler that takes a `JobContext`.
    """
    for step in steps:
        if step.kind in _OWN_KINDS and (step.handler_version or 0) > (version or 0):
            own = "takes a JobContext" if version is None else f"has version {version}"
            return (
                f"a strict handler of version {step.handler_version} has recorded steps, and this one {own}"
            )
        is_lenient = not step.handler_version and step.kind is not StepKind.SLEEP
        if version is not None and is_lenient and is_failure_record(step.name, step.kind):
            return (
                "a handler with a JobContext has recorded a failure, which a strict handler cannot raise "
                "again. `requeue --retry-failed` drops it"
            )
    return None


class Past:
    """What a job has done before this attempt, and how much of it the handler has met.

    A record is *old* if the handler may now take another path to it, because an earlier version has written
    it, or a requeue has dropped failures around it. The handler must meet all other records.

    Attributes:
        unmet: the first record of each step, call and race that the handler has not reached, in their order.
            The removed steps of the job type are left out.
        rejoined: the position of the newest old result that the handler has got, except in a clean-up.
        first_failure: the position of the first recorded failure or timeout that it has got.
    """

    def __init__(self, grant: Grant, version: int, removed_steps: tuple[str, ...]) -> None:
        self.met: set[str] = set()
        self.is_removed = removed_names(removed_steps).fullmatch
        self.unmet: dict[str, StepValue] = {}
        self.rejoined, self.first_failure = -1, inf
        self._causes: dict[str, set[str]] = {}
        self._positions: dict[str, int] = {}
        self._required: dict[str, None] = {}
        self._version, self._unordered = version, grant.unordered_steps or 0
        self._old = {name for name, began in (grant.open_waits or {}).items() if began < version}
        for position, step in enumerate(grant.steps or ()):
            name, _ = step.origin
            self._causes.setdefault(name, set()).update(_CAUSES.intersection(step.marks or ()))
            if is_old := position < self._unordered or (step.handler_version or 0) < version:
                self._old |= {name, step.name}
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

    def got(self, name: str, position: int) -> None:
        """Note that the handler has got the result at a position."""
        if name in self._old and not self._causes.get(name):
            self.rejoined = max(self.rejoined, position)

    def is_old(self, name: str) -> bool:
        """Whether a name has an old record, or is that of a wait which an earlier version has begun."""
        return name in self._old

    @property
    def skipped(self) -> str | None:
        """The first record that the handler must meet, and has not met."""
        return next(iter(self._required), None)

    def left_out(self, after: float = -1) -> list[str]:
        """The unmet names after a position, without those that `requeue --retry-failed` has made optional."""
        return [name for name in self.unmet if self._positions[name] > max(after, self._unordered - 1)]

    def first_between(self, after: int, before: int, others: Container[str] = ()) -> str | None:
        """The first unmet name of an earlier version that is between two positions, or among `others`."""
        unmet = (name for name, step in self.unmet.items() if (step.handler_version or 0) < self._version)
        return next((n for n in unmet if after < self._positions[n] < before or n in others), None)

    def is_undo(self, name: str) -> bool:
        """Whether an unmet step ran because of an exception that the handler may no longer get."""
        causes, has_failed = self._causes[name], self.first_failure < self._positions[name]
        return StepMark.UNDO in causes or (StepMark.FALLBACK in causes and not has_failed)
