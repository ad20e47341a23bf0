"""Turns the end of a handler into an outcome: it returned, raised, was stopped, or could not start.

`forecast` predicts what becomes of the job, for code that must know before the engine has decided. It mirrors
`Endings` and the contract's rules for reports, so change them together.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Any, cast

from msgspec import UNSET
from msgspec.structs import replace

from tidelog.client.building import ids
from tidelog.encryption import DataKeyErased, DataKeyMissing, KeyStoreUnavailable
from tidelog.handler.context import JobContext
from tidelog.handler.durable.errors import InvalidStep, StepChanged
from tidelog.handler.durable.steps import StrictSteps
from tidelog.handler.failure import CancelJob, FailureText, failure_text, verdict_on
from tidelog.handler.signature import OutputNotJson
from tidelog.handler.waits import wait_in
from tidelog.retry import BY_POLICY, NextDue, Retry, is_last
from tidelog.roles.worker import outcomes
from tidelog.roles.worker.driver_port import StopReason
from tidelog.roles.worker.outcomes import job_fields, log_failure, logger
from tidelog.roles.worker.registry import UnroutableJob
from tidelog.roles.worker.runner.execution import HandlerExecutor, HandlerRun
from tidelog.roles.worker.runner.group_stop import is_group_stop
from tidelog.util.clock import Clock
from tidelog.util.formatting import escape
from tidelog.util.redaction import Redact, redacted
from tidelog.util.shell import suggest
from tidelog.values.errors import StoreUnavailable, ValueUnreadable
from tidelog_events.commands import Failure, Outcome
from tidelog_events.identity import QueueName
from tidelog_events.instants import Instant, from_seconds, later
from tidelog_events.replies import Grant

_SUSPECT_RETURNS = 120
"""How often workers of any release may have released a job only because it has lost leases."""


class Endings:
    """Decides the outcomes of one worker's attempts, and logs the failures.

    Args:
        redact: the application's function that removes secrets.
        executor: is told of each exception that fails an attempt.
        clock_of: returns the clock of a queue.
        quarantine_after: for how many seconds a job that no handler accepts is returned.
        max_output: the most bytes of an output.
    """

    def __init__(
        self,
        redact: Redact,
        executor: HandlerExecutor,
        clock_of: Callable[[QueueName], Clock],
        quarantine_after: float,
        max_output: int,
    ) -> None:
        self._max_output = max_output
        self._redact = redact
        self._executor = executor
        self._clock_of = clock_of
        self._quarantine_after = quarantine_after

    def unroutable(self, grant: Grant, error: UnroutableJob | StepChanged) -> Outcome:
        """Return a job that no handler accepts, since a newer release may run it. Later, quarantine it."""
        reason = redacted(self._redact, str(error), "UnroutableJob")
        is_final = isinstance(error, UnroutableJob) and error.is_final
        returns = outcomes.returns_of(grant) - (_SUSPECT_RETURNS if grant.lost_leases else 0)
        waited = sum(map(outcomes.average_delay, range(returns)))
        if is_final or waited >= self._quarantine_after:
            return _quarantined(grant, reason, is_final=is_final)
        return self.postponed(grant, reason, "If no other worker can run it, it will be quarantined.")

    def without_key(self, grant: Grant, error: ValueUnreadable | StoreUnavailable) -> Outcome:
        """Return a job whose key or large value is not available. A fault of a store never quarantines it."""
        if isinstance(error, DataKeyErased):  # no worker will ever read it
            message = "Job %s (%s) is quarantined: %s."
            logger.warning(message, grant.job_id, grant.wire_name, error, extra=job_fields(grant))
            return outcomes.unroutable(grant, str(error))
        if isinstance(error, KeyStoreUnavailable):
            return self.postponed(grant, "it waits for the store of the data keys", str(error))
        if isinstance(error, StoreUnavailable):
            return self.postponed(grant, "it waits for the store of large values", str(error))
        if isinstance(error, DataKeyMissing):
            outlook = (
                "Restore the key from a backup, or erase it with `tidelog erase` if it is gone permanently."
            )
            return self.postponed(grant, str(error), outlook)
        return self.unroutable(grant, UnroutableJob(str(error)))

    def returned(self, run: HandlerRun, value: object) -> Outcome:
        """The outcome of a handler that returned. It counts even if the handler was asked to stop."""
        tags = run.context.added_tags
        signature = run.definition.signature
        try:
            output = (
                signature.encode_for_caller(value) if run.grant.caller else signature.encode_output(value)
            )
        except OutputNotJson as error:
            self._executor.raised(run.grant, error)
            message = (
                f"OutputNotStored: {error}. The handler finished. Make it return plain JSON values, or a "
                "reference to data stored elsewhere."
            )
            detail = redacted(run.redact, message, "OutputNotStored")
            text = FailureText("OutputNotStored" if run.is_encrypted else detail, detail)
            outcome: Outcome = outcomes.failed(run.grant, text, tags, due=None)
        else:
            if run.codec is not None:
                output = run.codec.encrypt("output", output)
            outcome = outcomes.succeeded(run.grant, output, tags, run.context.follow_ups, self._max_output)
        if isinstance(outcome, Failure):
            log_failure(run.grant, outcome.error, ids.now(), due=None)
        return outcome

    def raised(self, run: HandlerRun, error: BaseException) -> Outcome | None:
        """The outcome of a handler that raised."""
        if error is (missing_key := run.context._missing_key):  # noqa: SLF001
            return self.without_key(run.grant, missing_key)
        # Not `isinstance`: it reads `__class__`, which may be the handler's code and raise.
        if issubclass(type(error), asyncio.CancelledError) and run.stop is not None:
            return stopped_outcome(run, error)
        if (reads := run.context._read_scope) is not None and error is reads.interruption:  # noqa: SLF001
            return stopped_outcome(run, error)
        now = self._clock_of(run.grant.queue)()
        if (wait := wait_in(error)) is not None:
            if run.stop is StopReason.TIMED_OUT:
                return stopped_outcome(run)
            waiting = outcomes.waiting(run.grant, wait, now, run.definition.version)
            if isinstance(steps := run.context.used_steps, StrictSteps):
                waiting.notes = steps.last_notes()
            return waiting
        if is_group_stop(error):
            with run.lock:
                run.stop = run.stop or StopReason.SHUT_DOWN
        rules = run.definition.rules
        due, reason = verdict_on(error, run.grant, now, rules if run.stop is None else None)
        if due is BY_POLICY and run.stop is None:
            due = rules.due_after(error, run.grant, now)
        text = failure_text(reason, run.redact)
        # The traceback has the whole group. If it will be encrypted, it also has the messages.
        if run.is_encrypted or reason is not error:
            redact = run.redact if run.error_has_foreign_data else self._redact
            text = FailureText(text.error, failure_text(error, redact).detail)
        # Client libraries turn a cancellation into errors of their own, such as "connection interrupted".
        # `GiveUp` and `TryAgain` are deliberate: the handler knows what another attempt would do.
        if run.stop is StopReason.LEASE_LOST or (run.stop is StopReason.SHUT_DOWN and due is BY_POLICY):
            logger.info(
                "Job %s (%s) was interrupted at attempt %d, so the error of its handler is ignored: %s",
                run.grant.job_id,
                run.grant.wire_name,
                run.grant.attempt,
                escape(text.error),
                extra=job_fields(run.grant),
            )
            return stopped_outcome(run, error)
        if issubclass(type(reason), CancelJob):
            if run.stop is not None:  # it may only be the handler's answer to the interruption
                return stopped_outcome(run, error)
            return replace(outcomes.cancelled(run.grant), cause=text.error)
        self._executor.raised(run.grant, error)
        log_failure(run.grant, text.error, ids.now(), due=due, exception=error, redact=run.redact)
        outcome = outcomes.failed(run.grant, text, run.context.added_tags, due=due)
        if isinstance(steps := run.context.used_steps, StrictSteps) and type(error) is not InvalidStep:
            with suppress(Exception):  # every attribute of an exception may be the handler's code
                steps.failures.advise(outcome, error)
        return outcome

    def broken(self, run: HandlerRun, error: BaseException) -> Outcome | None:
        """The outcome of an attempt in which the worker's own code raised. Never raises."""
        outcomes.log_fault(run.grant, error, run.redact)
        if run.stop is StopReason.LEASE_LOST:
            return None
        self._executor.raised(run.grant, error)
        return outcomes.failed(run.grant, failure_text(error, run.redact))

    def postponed(self, grant: Grant, reason: str, outlook: str) -> Outcome:
        """Return a job that cannot start now, with exponential backoff."""
        delay = outcomes.return_delay(grant)
        logger.warning(
            "Job %s (%s) is returned for %.0f s: %s. %s",
            grant.job_id,
            grant.wire_name,
            delay,
            escape(reason),
            outlook,
            extra=job_fields(grant),
        )
        due = later(self._clock_of(grant.queue)(), from_seconds(delay))
        return outcomes.returned(grant, due=due, reason=reason)


def _quarantined(grant: Grant, reason: str, *, is_final: bool) -> Outcome:
    """A reason that `is_final` has its own advice, since no worker could run the job."""
    advice = (
        f" Deploy a worker that can run it, then run {suggest('requeue', grant.job_id)}. If the payload is "
        "wrong, enqueue a corrected job instead."
    )
    logger.error(
        "Job %s (%s) is quarantined: %s.%s",
        grant.job_id,
        grant.wire_name,
        escape(reason),
        "" if is_final else advice,
        extra=job_fields(grant),
    )
    return outcomes.unroutable(grant, reason)


def stopped_outcome(run: HandlerRun, error: BaseException | None = None) -> Outcome | None:
    """The outcome of a handler that stopped because it was asked to. `error` has its traceback."""
    match run.stop:
        case StopReason.CANCELLED:
            return outcomes.cancelled(run.grant)
        case StopReason.TIMED_OUT:
            outcome = outcomes.timed_out(run.grant, run.definition.timeout or 0.0, run.context.added_tags)
            log_failure(run.grant, outcome.error, ids.now(), exception=error, redact=run.redact)
            return outcome
        case StopReason.LEASE_LOST:
            return None
        case StopReason.SHUT_DOWN | None:
            return outcomes.returned(run.grant) if run.has_begun else outcomes.unstarted(run.grant)


class Forecast(Enum):
    """`IS_RETRIED` follows a failed attempt, `IS_RETURNED` one that does not count. `FAILS` is final."""

    SUCCEEDS = auto()
    IS_RETURNED = auto()
    IS_RETRIED = auto()
    FAILS = auto()


def forecast(ctx: JobContext[Any], error: BaseException | None, rules: Retry) -> Forecast:
    """What follows if the handler raises `error` now, or returns (None). Middleware can still change it."""
    grant = ctx._grant  # noqa: SLF001
    now = ctx._now()  # noqa: SLF001
    stop = cast("StopReason | None", ctx._stop_reason)  # noqa: SLF001
    lacks_key = ctx._missing_key is not None  # noqa: SLF001
    if stop is StopReason.LEASE_LOST:
        return _after_lost_lease(grant, now)
    if stop is None and is_group_stop(error):
        stop = StopReason.SHUT_DOWN
    if error is None and not lacks_key:
        return Forecast.SUCCEEDS
    if stop is StopReason.CANCELLED:
        return Forecast.FAILS  # workers start no further attempt
    if error is None or lacks_key:
        return Forecast.IS_RETURNED
    return _after_error(grant, now, error, stop, rules)


def _after_lost_lease(grant: Grant, now: Instant) -> Forecast:
    """The lease expires, whatever the handler does. That is a failure, unless `max_expiries` is set."""
    max_expiries = grant.retry.max_expiries
    if max_expiries is UNSET:
        return _after_failure(grant, now, BY_POLICY)
    return Forecast.FAILS if (grant.expired or 0) >= max_expiries else Forecast.IS_RETRIED


def _after_error(
    grant: Grant, now: Instant, error: BaseException, stop: StopReason | None, rules: Retry
) -> Forecast:
    """The handler raises. If it was asked to `stop`, the reason is its timeout or a shutdown."""
    if wait_in(error) is not None:
        return _after_failure(grant, now, BY_POLICY) if stop is StopReason.TIMED_OUT else Forecast.IS_RETURNED
    if stop is None:
        due = verdict_on(error, grant, now, rules).due
    elif issubclass(type(error), asyncio.CancelledError | CancelJob):  # its answer to the interruption
        due = BY_POLICY
    else:  # the interruption may have caused the error, so only `GiveUp` and `TryAgain` count
        due = verdict_on(error, grant, now, None).due
    if stop is StopReason.SHUT_DOWN and due is BY_POLICY:
        return Forecast.IS_RETURNED
    return _after_failure(grant, now, due)


def _after_failure(grant: Grant, now: Instant, due: NextDue) -> Forecast:
    """The attempt fails, and asks for a retry at `due`."""
    return Forecast.FAILS if is_last(grant, now, due) else Forecast.IS_RETRIED
