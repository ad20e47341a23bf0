"""The guard of edition 1 against a deploy that lets a job build on work which it has undone.

It is frozen: add no inference, and remove no stop. Edition 2 does not use it, and no replay depends on it.

The guard guesses that a clean-up, a step in an `except` or `finally` block, is an undo. So it also stops
jobs that have only reported an error, and it misses a refund within an `if`. In each example, version 1 has
run `charge` and `refund`, and version 2 does not reach `refund`:

    await ctx.step("charge", charge)
    try:
        await ctx.step("ship", ship, address["town"])
    except Exception:
        await ctx.step("refund", refund)
        raise

1. The key was wrong, and the `KeyError` has failed the job. Version 2 reads "city". The job stops before
   `ship`, since it was retried or requeued and now takes another path.
2. `ship` has failed. Version 2 replaces it with `post`, and has "ship" in `removed_steps`. The job stops
   before `post`, since nothing can raise that failure again.
3. As 2, without `removed_steps`. `ship` might still follow, so `post` runs. The job stops when the handler
   returns, since `refund` is newer than every record that the handler has met.
4. As 3, but version 1 went on to `notify` instead of raising. Version 2 runs `post` and meets `notify`. The
   job stops when the handler returns, since new work has taken the place of `refund`.

If version 2 only drops `refund`, and still meets the failure of `ship`, the guard lets the job go on.
"""

from __future__ import annotations

from collections.abc import Iterable

from tidelog.handler.durable.strict.versions import AFTER_UNDO, Past
from tidelog_events.replies import Grant
from tidelog_events.steps import CLEAN_UP_MARKS, StepKind, StepMark, StepValue, is_failure_record


class UndoGuard:
    """Follows one attempt. Positions are values of `Branch.caught_up_to`."""

    def __init__(self, grant: Grant, past: Past) -> None:
        self._past = past
        self._has_failed = grant.attempt == 1 or grant.charged > 1  # a requeue resets the attempt
        self._asked_at: dict[str, int] = {}
        self._replaced: set[str] = set()
        self._causes: dict[str, str | None] = {}
        """For each clean-up, the failed step, wait or race before it. None for the handler's own error."""
        cause = None
        for step in grant.steps or ():
            (name, _), marks = step.origin, step.marks or ()
            if not CLEAN_UP_MARKS.isdisjoint(marks):
                self._causes.setdefault(name, None if StepMark.UNDO in marks else cause)
            elif _is_cause(step) and name not in self._causes:
                cause = name

    def follow(self, name: str, last: str | None, start: int, end: int, *, is_clean_up: bool) -> None:
        """Note that a branch asks for `name` after `last`, which takes it from `start` to `end`."""
        self._asked_at[name] = self._past.end if is_clean_up else end  # a clean-up builds on nothing
        if end > start and last is not None and not self._past.is_old(last):
            self._replaced.update(self._past.unmet_from(start, before=end))

    def refusal_to_go_on(self, doing: str, names: Iterable[str]) -> str | None:
        """Why the handler must not begin or wait for these operations, as in examples 1 and 2."""
        ahead = self._past.unmet_from(max(self._asked_at.get(name, 0) for name in names))
        return self._refusal(doing, filter(self._cause_cannot_recur, ahead[:1]))

    def refusal_to_return(self, caught_up_to: int) -> str | None:
        """Why the job must not succeed, as in examples 3 and 4."""
        replaced = filter(self._replaced.__contains__, self._past.unmet)
        return self._refusal("has returned", [*replaced, *self._past.unmet_from(caught_up_to)])

    def _refusal(self, doing: str, unmet: Iterable[str]) -> str | None:
        for name in unmet:
            if self._past.is_old(name) and name in self._causes and self._causes[name] not in self._past.met:
                return (
                    f"The handler {doing}, but the job has run the step {name!r} because of an exception, "
                    f"and that may have undone its earlier steps. {AFTER_UNDO}"
                )
        return None

    def _cause_cannot_recur(self, name: str) -> bool:
        cause = self._causes.get(name)
        return self._has_failed if cause is None else bool(self._past.is_removed(cause))


def _is_cause(step: StepValue) -> bool:
    has_failed = step.kind is StepKind.STEP and is_failure_record(step.name, step.kind)
    return has_failed or step.kind is StepKind.TIMEOUT or StepMark.RACE in (step.marks or ())
