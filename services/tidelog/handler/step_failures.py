"""Which failures of steps a job keeps, so that its handler takes the same branch again (contract section 8).

A failure is recorded when the handler goes on to another step or a wait. If it ends the attempt after all, a
second record withdraws it. Both are ordinary steps with reserved names, which every engine can store.
"""

from __future__ import annotations

import asyncio
import dis
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final, NoReturn

from tidelog.handler.awaiting import AnyFuture, AnyTask, lineage
from tidelog.handler.failure import TryAgain, message_of
from tidelog.handler.step_gate import StepChanged, StepGate
from tidelog.handler.step_port import StepHost
from tidelog.handler.step_records import StepRecords
from tidelog.handler.stored_errors import MissingClass, Restorer, describe
from tidelog.handler.waits import CallFailed, Waiting
from tidelog_events.bounds import MAX_STEP_NAME_CHARS
from tidelog_events.jsontext import JsonBytes, from_python, loads
from tidelog_events.steps import FAILURE_NAME

_MAX_IN_A_ROW: Final = 10
"""A step that is retried at once more often than this has one record for the rest of its failures."""
_RAISE: Final = dis.opmap["RAISE_VARARGS"]


@dataclass(slots=True, eq=False, kw_only=True)
class StepFailure:
    """A step that has raised, or was cancelled.

    Attributes:
        after: how many steps the job had then. It orders the failure among them.
        error: the exception in this attempt. None for a recorded one that the handler has not met yet.
        cancelled: for a cancellation, after how many `seconds` it came, and the number of its `timeout`.
        times: how often in a row the step has failed.
        number: the number of its record. 0 while it has none.
        batch: the number of the first failure that was recorded together with it.
        stored: the description of `error` in the record.
        unloaded: as in `Restorer`.
        lineage: its task and all that awaited that, in this attempt. Empty in a thread.
    """

    step: str
    after: int
    error: BaseException | None = None
    cancelled: dict[str, Any] | None = None
    times: int = 1
    number: int = 0
    batch: int = 0
    stored: dict[str, Any] | None = None
    unloaded: str | None = None
    lineage: list[AnyFuture | None] = field(default_factory=list)

    @property
    def position(self) -> float:
        """Its place among the positions of the steps."""
        return self.after - 0.5 + self.number * 1e-9


class StepFailures:
    """The failures of one attempt, and those that it meets again. Any task or thread may use it."""

    def __init__(self, records: StepRecords, gate: StepGate, host: StepHost, *, is_encrypted: bool) -> None:
        self._host = host
        self._records = records
        self._gate = gate
        self._redact = None if is_encrypted else host.redact
        self._last_number = 0
        self._withdrawn: set[str] = set()
        recorded: dict[int, StepFailure] = {}
        for step in records.steps.values():
            if (name := FAILURE_NAME.fullmatch(step.name)) is not None:
                self._last_number = number = int(name["number"])
                value: Any = loads(step.value)
                if name["verb"] == "failed":
                    recorded[number] = StepFailure(number=number, stored=value.pop("error", None), **value)
                else:
                    self._withdrawn.update(recorded.pop(each).step for each in value)
        self._recorded = list(recorded.values())
        gate.after_failures.update(failure.after for failure in self._recorded)
        self._ahead: dict[str, list[StepFailure]] = {}
        """The recorded failures that the handler has not met yet, by step."""
        for failure in self._recorded:
            self._ahead.setdefault(failure.step, []).extend([failure] * failure.times)
        self._lock = threading.Lock()
        self._new: list[StepFailure] = []
        self._snoozes: list[BaseException] = []
        self._unsent: dict[str, JsonBytes] = {}
        self._sending = asyncio.Lock()

    @property
    def has_records(self) -> bool:
        """Whether `record` has something to do."""
        return bool(self._unsent)

    async def record(self) -> None:
        """Send the records that have been decided on."""
        if self._unsent:
            async with self._sending:
                for name, text in list(self._unsent.items()):
                    await self._records.record(name, text)
                    del self._unsent[name]

    def begin(self, name: str, task: AnyTask | None = None) -> StepFailure | None:
        """The handler begins a step or a wait. Returns the failure that it must meet there, if any.

        The failures of other steps are now kept, except those in tasks that merely run beside this one. A
        failure that was withdrawn before is left out while the handler only repeats its clean-up, or each
        poll of a job that snoozes would add two records.
        """
        with self._lock:
            ahead = self._ahead.get(name)
            skipped = self._withdrawn if ahead or name in self._records.steps else ()
            others = [each for each in self._new if each.step != name and each.step not in skipped]
            own = lineage(task, self._host.task) if task is not None and (others or ahead) else []
            self._keep([each for each in others if not _is_beside(own, each.lineage)])
            if ahead:
                ahead[0].lineage = own
            return ahead.pop(0) if ahead else None

    def add(self, failure: StepFailure, task: AnyTask | None) -> None:
        """A step has ended without a value. If the handler retries it, equal failures share a record."""
        with self._lock:
            if isinstance(failure.error, Waiting):
                self._snoozes.append(failure.error)
                return
            failure.lineage = [] if task is None else lineage(task, self._host.task)
            earlier = [each for each in self._new if each.step == failure.step]
            if earlier and (len(earlier) >= _MAX_IN_A_ROW or _is_same(earlier[-1].error, failure.error)):
                failure.times += earlier[-1].times
                self._new.remove(earlier[-1])
            self._new.append(failure)

    def keep(self, name: str) -> None:
        """A step has a value now. Keep the failures that it had before in this attempt."""
        with self._lock:
            self._keep([each for each in self._new if each.step == name])

    def restore(self, failure: StepFailure) -> BaseException:
        """The exception of a recorded failure. A cancellation that has not come again is a `TimeoutError`."""
        name = failure.step

        def refuse(path: str) -> NoReturn:
            self._gate.refuse(
                f"The handler uses {path} of the step {name!r}, which has failed in an earlier attempt, and "
                "that part could not be recorded. Catch the exception within the step, and return what the "
                "handler needs."
            )

        restorer = Restorer(refuse)
        try:
            error = TimeoutError() if failure.stored is None else restorer.restore(failure.stored)
        except Exception as problem:  # noqa: BLE001  the class is the application's
            cause = problem if isinstance(problem, MissingClass) else type(problem).__name__
            self._gate.end_with(StepChanged(f"the recorded failure of {name!r} cannot be restored: {cause}"))
        error.add_note(f"The step {name!r} raised this in an earlier attempt, and did not run again.")
        failure.error, failure.unloaded = error, restorer.unloaded
        return error

    def end_attempt(self, error: BaseException | None) -> bool:
        """The handler has returned, or raised `error`. Returns whether there is something to record."""
        for failure in self._recorded:
            if failure.unloaded is not None and failure.error is error:
                # It was caught before. If its class has moved, a retry would change the branch.
                cause = f"{failure.step!r} has failed with {failure.unloaded}, which is not imported"
                self._gate.end_with(StepChanged(cause))
        if isinstance(self._gate.ending, Waiting):
            self._keep([each for each in self._new if not _is_unseen_call(each, self._gate.ending)])
        elif self._gate.ending is None and error is not None:
            causes = list(self._causes(error))
            self._withdraw([*causes, *self._lost_in_gather(causes)])
            met = [each.step for each in self._recorded if each.stored and each.error]
            if met and not causes and isinstance(error, Waiting | TryAgain):
                self._host.warn_once(
                    "stays failed",
                    f"the job will run again, but its step {met[0]!r} will not, because the handler has "
                    "caught its failure and gone on. To poll with that step, raise the Snooze `from` its "
                    "exception",
                )
        return self.has_records and (self._gate.ending or error) is not None

    def _lost_in_gather(self, causes: list[StepFailure]) -> Iterator[StepFailure]:
        """`gather` raises only its first exception. The handler has never seen the others."""
        gathers = {
            each
            for cause in causes
            for each in cause.lineage
            if _raised(each) is not None and not isinstance(each, asyncio.Task)
        }
        for failure in self._recorded:
            for task, awaiter in pairwise(failure.lineage):
                if awaiter in gathers and (error := _raised(task)) is not None:
                    yield from self._causes(error)

    def _withdraw(self, causes: list[StepFailure]) -> None:
        """Let failures be tried again, with the retries before them and the steps that they cancelled."""
        numbers = {
            each.number
            for each in self._recorded
            for cause in causes
            if each.batch == cause.batch and (each.step == cause.step or each.cancelled is not None)
        }
        if numbers:
            self._unsent[self._next_name("retry", causes[0].step)] = from_python(sorted(numbers))

    def _keep(self, failures: list[StepFailure]) -> None:
        batch = self._last_number + 1
        for failure in failures:
            name = self._next_name("failed", failure.step)
            failure.number, failure.batch = self._last_number, batch
            value: dict[str, object] = {"step": failure.step}
            if failure.cancelled is not None:
                value["cancelled"] = failure.cancelled
            elif failure.error is not None and not isinstance(failure.error, CallFailed):  # it has a step
                value["error"] = describe(failure.error, self._redact)
            self._unsent[name] = from_python(
                value | {"times": failure.times, "after": failure.after, "batch": batch}
            )
            self._new.remove(failure)
            self._recorded.append(failure)

    def _next_name(self, verb: str, step: str) -> str:
        self._last_number += 1
        return f"{verb}#{self._last_number}:{step}"[:MAX_STEP_NAME_CHARS]

    def _causes(self, error: BaseException) -> Iterator[StepFailure]:
        """The failures that an exception is, contains, or was raised in place of."""
        failures = {
            id(part): each
            for each in (*self._recorded, *self._new)
            if each.error
            for part in _parts(each.error)
        }
        seen = set(map(id, self._snoozes))
        errors = [error]
        for each in errors:
            if id(each) in seen:
                continue
            seen.add(id(each))
            if id(each) in failures:
                yield failures[id(each)]
            elif isinstance(each, BaseExceptionGroup):
                errors += each.exceptions
            if id(each) not in failures and (replaced := each.__cause__ or _replaced_by(each)) is not None:
                errors.append(replaced)


def _is_beside(one: list[AnyFuture | None], other: list[AnyFuture | None]) -> bool:
    """Whether two lineages meet in a `gather` or the like. If they meet in a task, that task has gone on."""
    return next((not isinstance(each, asyncio.Task) for each in one if each in other), False)


def _is_unseen_call(failure: StepFailure, suspension: BaseException) -> bool:
    """Whether a `CallFailed` was still in a `gather` or a `wait` when the job was suspended."""
    task, collector = (*failure.lineage, None, None)[:2]
    is_held = not isinstance(collector, asyncio.Task) and _raised(collector) is suspension
    return isinstance(failure.error, CallFailed) and _raised(task) is failure.error and is_held


def _raised(future: AnyFuture | None) -> BaseException | None:
    return None if future is None or not future.done() or future.cancelled() else future.exception()


def _is_same(one: BaseException | None, other: BaseException | None) -> bool:
    return (
        one is not None
        and other is not None
        and (type(one), message_of(one)) == (type(other), message_of(other))
    )


def _parts(error: BaseException) -> Iterator[BaseException]:
    """An exception and its members, since `except*` raises them in a new group."""
    yield error
    for member in error.exceptions if isinstance(error, BaseExceptionGroup) else ():
        yield from _parts(member)


def _replaced_by(error: BaseException) -> BaseException | None:
    """The exception in whose `except` block this one was raised on purpose.

    An accidental error in that block, such as a lost connection, does not count: the fallback may have done
    its work already.
    """
    handled, trace = error.__context__, error.__traceback__
    if handled is None or isinstance(error, Waiting):
        return handled
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None or handled.__traceback__ is None or handled.__traceback__.tb_frame is not trace.tb_frame:
        return None
    return handled if trace.tb_frame.f_code.co_code[trace.tb_lasti] == _RAISE else None
