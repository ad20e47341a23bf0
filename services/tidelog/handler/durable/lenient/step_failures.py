"""Which failures of steps a job keeps, so that its handler repeats its path (docs/contract/lenient.md).

A failure is recorded when the handler goes on to another step or a wait. If it ends the attempt after all, a
second record withdraws it. Both are ordinary steps with reserved names, which every engine can store.
"""

from __future__ import annotations

import asyncio
import dis
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any, Final, NoReturn, cast

from tidelog.handler.durable.errors import CallFailed, StepChanged
from tidelog.handler.durable.lenient.awaiting import AnyFuture, AnyTask, Lineage
from tidelog.handler.durable.lenient.step_gate import StepGate
from tidelog.handler.durable.lenient.stored_errors import MissingClass, Restorer, describe
from tidelog.handler.durable.step_port import StepHost
from tidelog.handler.durable.step_records import StepRecords
from tidelog.handler.durable.waits import Snooze, Waiting
from tidelog.handler.failure import TryAgain, message_of
from tidelog_events.bounds import MAX_STEP_NAME_CHARS
from tidelog_events.jsontext import JsonBytes, from_python, loads
from tidelog_events.steps import FAILURE_NAME, StepKind, TryName, is_failure_record

_MAX_IN_A_ROW: Final = 10
"""A step that is retried at once more often than this has one record for the rest of its failures."""
_MAX_TENTATIVE: Final = 50
"""Beyond this many failure records, cancelled waits are not recorded.

A loop of races would otherwise use up the steps of its job.
"""
_FOR_VALUES: Final = 128 * 1024
"""A long error message is stored in full only if this many bytes remain for the values of later steps."""
_NAME_CHARS: Final = MAX_STEP_NAME_CHARS - 20
_REMEDY: Final = "To run failed steps again in every attempt, declare the job with record_failures=False"
_RAISE: Final = dis.opmap["RAISE_VARARGS"]


@dataclass(slots=True, eq=False, kw_only=True)
class StepFailure:
    """A step that has raised, or a step, wait or call that the handler has cancelled.

    Attributes:
        after: how many steps the job had then, and a fraction that orders the failures of an attempt.
        error: the exception in this attempt. None for a recorded one that the handler has not met yet.
        cancelled: for a cancellation, after how many `seconds`, at which `age` of the attempt and `use` of
            the name it came, which `timeout` of how many `timeouts` has caused it, and the `next` name.
        kind: the kind of its record. That of a wait must not make the job half done.
        times: how often in a row the step has failed.
        number: the number of its record. 0 while it has none.
        batch: the number of the first failure that was recorded together with it.
        stored: the description of `error` in the record.
        unloaded: as in `Restorer`.
        is_guessed: this attempt has expired a timeout that may not be the one that had cancelled the step.
    """

    step: str
    after: float
    error: BaseException | None = None
    cancelled: dict[str, Any] | None = None
    kind: StepKind = StepKind.STEP
    times: int = 1
    number: int = 0
    batch: int = 0
    stored: dict[str, Any] | None = None
    unloaded: str | None = None
    is_guessed: bool = False
    lineage: Lineage = field(default_factory=list)

    @property
    def position(self) -> float:
        """Its place among the positions of the steps."""
        return self.after - 0.5 + self.number * 1e-9

    @property
    def is_tentative(self) -> bool:
        """Whether this cancellation only delays the value of a wait or a call.

        A handler that polls or loops may ask for the value again, and then gets it.
        """
        return self.kind is StepKind.TIMEOUT


class StepFailures:
    """The failures of one attempt, and those that it meets again. Any task or thread may use it."""

    def __init__(self, records: StepRecords, gate: StepGate, host: StepHost, *, is_encrypted: bool) -> None:
        self._host, self._records, self._gate = host, records, gate
        self._redact = None if is_encrypted else host.redact
        self._last_number = 0
        self._withdrawn: dict[str, list[str]] = {}
        """The steps whose failures were withdrawn, each with the steps that had cleaned up after it."""
        self._unheld: set[str] = set()
        self._recorded = self._read() if any(map(FAILURE_NAME.fullmatch, records.steps)) else []
        self._ahead: dict[str, list[StepFailure]] = {}
        """The recorded failures that the handler has not met yet, by step."""
        for failure in self._recorded:
            self._ahead.setdefault(failure.step, []).extend([failure] * failure.times)
            if failure.cancelled is None:
                gate.unmet.setdefault(failure.step, failure.position)
        self._lock = threading.Lock()
        self._uses = Counter[str]()
        self._new: list[StepFailure] = []
        self._count = 0
        self._snoozes: list[BaseException] = []
        self._unsent: dict[str, tuple[JsonBytes, StepKind]] = {}
        self._sending = asyncio.Lock()

    def _read(self) -> list[StepFailure]:
        recorded, unmet = dict[int, StepFailure](), self._gate.unmet
        for position, (name, step) in enumerate(self._records.steps.items()):
            if not is_failure_record(name, step.kind) or (parts := FAILURE_NAME.fullmatch(name)) is None:
                continue
            number, value = int(parts["number"]), cast("Any", loads(step.value))
            self._last_number = max(self._last_number, number)
            if parts["verb"] == TryName.FAILED:
                known = {key: value.get(key) for key in ("step", "after", "cancelled", "times", "batch")}
                recorded[number] = StepFailure(
                    number=number, kind=step.kind, stored=value.get("error"), **known
                )
            elif not value:
                self._unheld.add(parts["step"][:_NAME_CHARS])
            else:
                for failure in [recorded.pop(each) for each in value if each in recorded]:
                    since = [each for each, at in unmet.items() if failure.position <= at < position]
                    clean_ups = () if failure.is_tentative else filter(self._is_work, since)
                    self._withdrawn.setdefault(failure.step, []).extend(clean_ups)
        for name in {name for names in self._withdrawn.values() for name in names}:
            del unmet[name]
        # A handler that continues at its cursor does not repeat the races of earlier attempts.
        kept = (each for each in recorded.values() if not (each.is_tentative and self._records.has_cursor))
        return list(kept) if self._host.records_failures else []

    def _is_work(self, name: str) -> bool:
        step = self._records.steps.get(name)
        return step is None or step.kind in (StepKind.STEP, StepKind.OUTPUT)

    @property
    def has_records(self) -> bool:
        """Whether `record` has something to do."""
        return bool(self._unsent)

    async def record(self) -> None:
        """Send the records that have been decided on."""
        if self._unsent:
            async with self._sending:
                for name, (text, kind) in list(self._unsent.items()):
                    await self._records.record(name, text, kind)
                    del self._unsent[name]
                    self._records.check_kind(name, kind)

    def begin(self, name: str, task: AnyTask | None = None) -> StepFailure | None:
        """The handler begins a step or a wait. Returns the failure that it must meet there, if any.

        The failures of other steps are now kept, except those in tasks that merely run beside this one. A
        failure that was withdrawn before is left out while the handler only repeats its clean-up, or each
        poll of a job that snoozes would add two records.
        """
        with self._lock:
            self._uses[name] += 1
            ahead = self._ahead.get(name)
            if (
                ahead
                and (ahead[0].cancelled or {}).get("use", 0) - len(ahead[: ahead[0].times])
                >= self._uses[name]
            ):
                ahead = None  # the order of the results has cancelled this use, so it has no record
            is_new = not ahead and name not in self._records.steps
            skipped = () if is_new else self._withdrawn
            others = [each for each in self._new if each.step != name and each.step not in skipped]
            own = self._gate.lineage(task) if others or ahead else []
            self._keep([each for each in others if not _is_beside(own, each.lineage)], name)
            if is_new and (clean_ups := self._withdrawn.get(name)):
                self._host.warn_of_job(
                    "clean-up",
                    f"the step {name!r} runs again, but the steps before it do not, even if the step "
                    f"{clean_ups[0]!r} has undone them after its failure. If it has, end such a handler with "
                    "GiveUp, and requeue its jobs with --fresh",
                )
            if ahead:
                ahead[0].lineage = own
            return ahead.pop(0) if ahead else None

    def add(self, failure: StepFailure, task: AnyTask | None) -> None:
        """A step has ended without a value. If the handler retries it, equal failures share a record."""
        with self._lock:
            if isinstance(failure.error, Waiting):
                self._snoozes.append(failure.error)
            elif self._host.records_failures:
                self._count += 1
                failure.after += self._count * 1e-6
                failure.lineage = self._gate.lineage(task)
                if failure.cancelled is not None:
                    failure.cancelled["use"] = self._uses[failure.step]
                earlier = [each for each in self._new if each.step == failure.step]
                if earlier and (len(earlier) >= _MAX_IN_A_ROW or _is_same(earlier[-1].error, failure.error)):
                    failure.times += earlier[-1].times
                    self._new.remove(earlier[-1])
                self._new.append(failure)

    def keep(self, name: str) -> None:
        """A step has a value now. Keep the failures that it had before in this attempt."""
        with self._lock:
            self._keep([each for each in self._new if each.step == name])

    def may_hold(self, name: str) -> bool:
        """Whether the result with this name may be held for a busy task, and its timeout may be guessed."""
        return name[:_NAME_CHARS] not in self._unheld

    def never_hold(self, name: str) -> None:
        """Make `may_hold` false in later attempts. The record is a withdrawal of no failures."""
        with self._lock:
            withdrawal = _name(TryName.RETRY, self._next_number(TryName.RETRY, name), name)
            self._unsent[withdrawal] = from_python([]), StepKind.TIMEOUT

    def restore(self, failure: StepFailure) -> BaseException:
        """The exception of a recorded failure. A cancellation that has not come again is a `TimeoutError`."""
        name = failure.step

        def misread() -> None:
            if not self._gate.is_over:
                self._host.warn_once(
                    "partial text",
                    f"the handler reads the error of the step {name!r} from an earlier attempt, whose text "
                    "is redacted or shortened. If it needs that text, catch the exception within the step",
                )

        if failure.stored == {}:
            self._refuse_part(failure, "the error")
        restorer = Restorer(partial(self._refuse_part, failure), misread)
        try:
            error = TimeoutError() if failure.stored is None else restorer.restore(failure.stored)
        except Exception as problem:  # noqa: BLE001  the class is the application's
            cause = problem if isinstance(problem, MissingClass) else type(problem).__name__
            self._gate.end_with(StepChanged(f"the recorded failure of {name!r} cannot be restored: {cause}"))
        error.add_note(f"The step {name!r} raised this in an earlier attempt, and did not run again.")
        failure.error, failure.unloaded = error, restorer.unloaded
        return error

    def _refuse_part(self, failure: StepFailure, path: str) -> NoReturn:
        self._gate.refuse(
            f"The handler uses {path} of the step {failure.step!r}, which has failed in an earlier attempt, "
            "and that part could not be recorded. Catch the exception within the step, and return what the "
            f"handler needs. {_REMEDY}."
        )

    def end_attempt(self, error: BaseException | None) -> bool:
        """The handler has returned, or raised `error`. Returns whether there is something to record."""
        for failure in self._recorded:
            if failure.unloaded is not None and failure.error is error:
                # It was caught before. If its class has moved, a retry would change the branch.
                cause = f"{failure.step!r} has failed with {failure.unloaded}, which is not imported"
                self._gate.end_with(StepChanged(cause))
            if failure.is_guessed and self._gate.ending is None and self._is_uncaught_timeout(failure, error):
                self.never_hold(failure.step)
                self._gate.ending = Snooze(0)
                return True  # without the cancellations that the wrong timeout has caused
        if isinstance(self._gate.ending, Waiting):
            self._keep([each for each in self._new if not _is_unseen_call(each, self._gate.ending)])
            self._withdraw([], list(filter(self._was_elsewhere, self._recorded)))
        elif self._gate.ending is None and error is not None:
            causes = list(self._causes(error))
            # The exception may have caused a cancellation. Only that by a timeout is known to come again.
            is_poll, has_failed = isinstance(error, Waiting | TryAgain), isinstance(error, Exception)
            waits = [each for each in self._recorded if each.is_tentative]
            waits = [
                each
                for each in waits
                if is_poll or (has_failed and (each.cancelled or {})["timeout"] is None)
            ]
            self._withdraw([*causes, *self._lost_in_gather(causes)], waits)
            met = [each.step for each in self._recorded if each.error and each.cancelled is None]
            if met and not causes and not isinstance(error, asyncio.CancelledError):
                advice = (
                    f"the job may run again, but its step {met[0]!r} will not, because the handler has "
                    "caught its failure and gone on. To run it again, raise `from` its exception, or "
                    f"requeue the job with --retry-failed. {_REMEDY}"
                )
                self._host.warn_once("stays failed", advice)
                with suppress(Exception):  # the class is the application's
                    error.add_note(f"Tidelog: {advice}.")
        elif self._gate.ending is None and (unmet := next(filter(self._is_work, self._gate.unmet), None)):
            self._host.warn_of_job(
                "unmet",
                f"the handler has finished without reaching its recorded step {unmet!r}. Unless the code has "
                "changed, it has taken another branch than before: check what the job has done, and let only "
                "the payload and the values of steps choose a branch",
            )
        return self.has_records and (self._gate.ending or error) is not None

    def _is_uncaught_timeout(self, failure: StepFailure, error: BaseException | None) -> bool:
        """Whether a timeout has ended the handler before the step that had followed this cancellation."""
        return isinstance(error, TimeoutError) and not self._uses[(failure.cancelled or {}).get("next", "")]

    def _was_elsewhere(self, failure: StepFailure) -> bool:
        """Whether a cancellation has kept a value from the handler, which then went on to another step."""
        following = (failure.cancelled or {}).get("next")
        is_kept = failure.is_tentative and failure.error is not None and failure.step in self._records.steps
        return is_kept and following is not None and not self._uses[following]

    def _lost_in_gather(self, causes: list[StepFailure]) -> Iterator[StepFailure]:
        """Yield the failures that the handler never saw, because `gather` raises only its first exception."""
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

    def _withdraw(self, causes: list[StepFailure], waits: list[StepFailure]) -> None:
        """Let failures be tried again, with the retries before them and the steps that they cancelled."""
        numbers = {
            each.number
            for each in self._recorded
            for cause in causes
            if each.batch == cause.batch and (each.step == cause.step or each.cancelled is not None)
        }
        if numbers := numbers | {each.number for each in waits}:
            first = (causes or waits)[0]
            name = _name(TryName.RETRY, self._next_number(TryName.RETRY, first.step), first.step)
            self._unsent[name] = from_python(sorted(numbers)), first.kind

    def _keep(self, failures: list[StepFailure], next_name: str | None = None) -> None:
        batch = 0
        for failure in failures:
            self._new.remove(failure)
            if failure.is_tentative and self._last_number >= _MAX_TENTATIVE:
                continue
            failure.number = self._next_number(TryName.FAILED, failure.step)
            failure.batch = batch = batch or failure.number
            value: dict[str, object] = {"step": failure.step}
            if failure.cancelled is not None:
                value["cancelled"] = failure.cancelled = failure.cancelled | {"next": next_name}
            elif failure.error is not None and not isinstance(failure.error, CallFailed):  # it has a step
                own = 2 * len(from_python(failure.step)) + 100
                unsent = sum(own + len(text) for text, _ in self._unsent.values())
                rooms = (self._records.room(unsent + reserve) - own for reserve in (_FOR_VALUES, 0))
                value["error"] = describe(failure.error, self._redact, *rooms)
            value |= {"times": failure.times, "after": failure.after, "batch": failure.batch}
            name = _name(TryName.FAILED, failure.number, failure.step)
            self._unsent[name] = from_python(value), failure.kind
            self._recorded.append(failure)

    def _next_number(self, verb: TryName, step: str) -> int:
        self._last_number += 1
        while _name(verb, self._last_number, step) in self._records.steps:  # a signal may have any name
            self._last_number += 1
        return self._last_number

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


def _name(verb: TryName, number: int, step: str) -> str:
    return verb.of(step, number)[:MAX_STEP_NAME_CHARS]


def _is_beside(one: Lineage, other: Lineage) -> bool:
    """Whether two tasks run side by side, that is, their lineages meet in a `gather` or the like.

    If the lineages meet in a task, that task has moved on from one of the two to the other.
    """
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
