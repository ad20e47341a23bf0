"""What an attempt led to: the row of its report, and its line in the log.

Rows are not validated: outputs are encoded JSON, and strings are already sanitized.
"""

import logging
import random
from contextlib import suppress
from typing import Final, assert_never

from tidelog.handler.attempt_log import AttemptLog
from tidelog.handler.failure import FailureText
from tidelog.handler.tracebacks import attach_error
from tidelog.handler.waits import Waiting
from tidelog.retry import BY_POLICY, NextDue, is_last
from tidelog.util.formatting import escape
from tidelog.util.redaction import DEFAULT_REDACTOR, Redact
from tidelog.util.shell import suggest
from tidelog_events.bounds import MAX_OUTPUT_BYTES, cut_text
from tidelog_events.causes import attempt_timed_out
from tidelog_events.commands import (
    CancelledOutcome,
    Failure,
    Outcome,
    ReturnedOutcome,
    Success,
    UnfinishedOutcome,
    Unroutable,
)
from tidelog_events.identity import queue_of
from tidelog_events.instants import Instant
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.replies import Grant
from tidelog_events.wire import NO_TAGS, Tag, Tags, encode

logger: Final = logging.getLogger("tidelog.worker")

_MAX_RETURN_DELAY: Final = 60
"""The delay of a job that the worker cannot run doubles from one second up to this many."""


def job_fields(job: Grant | Outcome) -> dict[str, object]:
    """The `extra` of a log line about a job, for Sentry and JSON formatters."""
    fields: dict[str, object] = {"job_id": job.job_id, "queue": queue_of(job.job_id), "attempt": job.attempt}
    if isinstance(job, Grant):
        fields["wire_name"] = job.wire_name
    return fields


def log_failure(
    grant: Grant,
    error: str,
    now: Instant,
    *,
    due: NextDue = BY_POLICY,
    exception: BaseException | None = None,
    redact: Redact = DEFAULT_REDACTOR,
    stack: str = "",
) -> None:
    """Log a failed attempt: the last one as an error with its traceback, others as a warning.

    With debug logging, warnings have their traceback too. `error` is redacted already, `exception` is not.
    """
    level = logging.ERROR if is_last(grant, now, due) else logging.WARNING
    if not logger.isEnabledFor(level):
        return
    arguments: tuple[object, ...] = (grant.job_id, escape(grant.wire_name), grant.attempt)
    if level == logging.ERROR:
        message = (
            "Job %s (%s) failed at attempt %d and will not be retried. Fix the cause, restart "
            "the workers if you changed their code, then run %s. Error: %s"
        )
        arguments += (suggest("requeue", grant.job_id),)
    else:
        message = "Job %s (%s) failed at attempt %d and will be retried. Error: %s"
    # Log handlers are the application's code. They must not prevent the report.
    with suppress(Exception):
        path, line, function, _ = logger.findCaller()
        arguments += (escape(error) + stack,)
        record = logger.makeRecord(
            logger.name, level, path, line, message, arguments, None, function, job_fields(grant)
        )
        has_traceback = level == logging.ERROR or logger.isEnabledFor(logging.DEBUG)
        if exception is not None and has_traceback:
            attach_error(record, exception, redact)
        logger.handle(record)


def log_fault(grant: Grant, error: BaseException, redact: Redact) -> None:
    """Log an exception of the worker's own code, with its traceback. Never raises."""
    message = "Attempt %d of job %s met an error outside its handler. Please report it with this traceback."
    with suppress(Exception):
        arguments, fields = (grant.attempt, grant.job_id), job_fields(grant)
        record = logger.makeRecord(
            logger.name, logging.ERROR, __file__, 0, message, arguments, None, None, fields
        )
        attach_error(record, error, redact)
        logger.handle(record)


def log_lost_lease(grant: Grant, why: str) -> None:
    """Log that an attempt is abandoned."""
    logger.warning(
        "Lost the lease of job %s (%s), attempt %d: %s. Its handler is stopped and its outcome ignored, as "
        "the job may run elsewhere.",
        grant.job_id,
        grant.wire_name,
        grant.attempt,
        why,
        extra=job_fields(grant),
    )


def succeeded(
    grant: Grant,
    output: bytes,
    tags: tuple[Tag, ...] = (),
    follow_ups: tuple[JsonBytes, ...] = (),
    bound: int = MAX_OUTPUT_BYTES,
) -> Success | Failure:
    """The handler returned. If its output is too large, the job is dead-lettered."""
    if len(output) > bound:
        error = (
            f"OutputTooLarge: the handler finished, but its output has {len(output):,} bytes of JSON and "
            f"at most {bound:,} can be stored. Store the data elsewhere and return a reference "
            "to it. See also TIDELOG_LARGE_VALUES and its limit."
        )
        return not_stored(grant, error, tags)
    return Success(
        job_id=grant.job_id,
        attempt=grant.attempt,
        lease=grant.lease,
        output=NULL if output == NULL else JsonBytes(output),  # the defaults are not sent
        add_tags=Tags(tags) if tags else NO_TAGS,
        follow_ups=follow_ups,
    )


def not_stored(grant: Grant, error: str, tags: tuple[Tag, ...] = ()) -> Failure:
    """The handler finished, but its output cannot be stored. No retry, since that would repeat its work."""
    return failed(grant, FailureText(error, error), tags, due=None)


def failed(
    grant: Grant, failure: FailureText, tags: tuple[Tag, ...] = (), *, due: NextDue = BY_POLICY
) -> Failure:
    """The attempt failed. `due` is when to retry; None for never."""
    row = Failure(
        job_id=grant.job_id,
        attempt=grant.attempt,
        lease=grant.lease,
        error=failure.error,
        failure_detail=failure.detail,
        add_tags=Tags(tags),
    )
    if due is not BY_POLICY:
        row.next_due = due
    return row


def add_log(row: Failure, log: AttemptLog) -> None:
    """Add the last log lines of the attempt to its traceback."""
    row.failure_detail = log.appended_to(row.failure_detail or row.error)


def timed_out(grant: Grant, seconds: float, tags: tuple[Tag, ...] = (), *, hangs: bool = False) -> Failure:
    """The attempt took longer than the job's timeout. `hangs` means that its handler still runs."""
    error = attempt_timed_out(seconds, hangs=hangs)
    return failed(grant, FailureText(error, error), tags)


def cancelled(grant: Grant) -> CancelledOutcome:
    """The job was cancelled before its handler ran, or its handler was stopped."""
    return CancelledOutcome(job_id=grant.job_id, attempt=grant.attempt, lease=grant.lease)


def unroutable(grant: Grant, reason: str) -> Unroutable:
    """No handler can run the job, and no other worker took it for a while. The engine quarantines it."""
    return Unroutable(job_id=grant.job_id, attempt=grant.attempt, lease=grant.lease, reason=cut_text(reason))


def returned(grant: Grant, *, due: Instant | None = None, reason: str | None = None) -> ReturnedOutcome:
    """The worker returns the job to its queue, uncharged. Without `due`, the job keeps its place."""
    return ReturnedOutcome(
        job_id=grant.job_id,
        attempt=grant.attempt,
        lease=grant.lease,
        next_due=grant.due_time if due is None else due,
        reason=None if reason is None else cut_text(reason),
    )


def unstarted(grant: Grant, *, due: Instant | None = None, reason: str | None = None) -> ReturnedOutcome:
    """The worker releases a job whose handler has not begun. Without `due`, the job keeps its place."""
    outcome = returned(grant, due=due, reason=reason)
    outcome.unstarted = True
    return outcome


def returns_of(grant: Grant) -> int:
    """How often workers could not run the job, since it last recorded a step or waited."""
    return (grant.returned or 0) - (grant.waits or 0) - (grant.earlier_returns or 0)


def average_delay(returns: int) -> int:
    """The average of `return_delay`, for a job with this number of earlier returns."""
    return int(min(2 ** min(returns, 6), _MAX_RETURN_DELAY))


def return_delay(grant: Grant) -> float:
    """For how many seconds to return a job that cannot start now."""
    # Idle workers get jobs in rotation. Without jitter, returned jobs would keep their order, and each
    # would go to the same wrong worker every time.
    return average_delay(returns_of(grant)) * random.uniform(0.5, 1.5)  # noqa: S311  not a secret


def waiting(grant: Grant, wait: Waiting, now: Instant, version: int | None = None) -> ReturnedOutcome:
    """The handler has begun a snooze, a sleep or a wait for a signal."""
    row = returned(grant, due=wait.end.from_now(now))
    row.wait, row.pause_queue, row.next_calls = wait.wait, wait.pause_queue, wait.next_calls
    row.pause_key, row.handler_version = wait.pause_key, version
    return row


def add_cursor(row: Outcome, cursor: JsonBytes) -> None:
    """Add the cursor to an outcome after which the job may run again."""
    if isinstance(row, UnfinishedOutcome):
        row.cursor = cursor


_FRAME_BYTES = 1_024
_BYTES_PER_CHAR = 6
"""In JSON a control character takes six bytes, and no character takes more."""


def max_size(row: Outcome) -> int:
    """An upper bound of the row's size as JSON, in bytes."""
    match row:
        case Success():
            size = len(row.output) + sum(map(len, row.follow_ups)) + len(row.follow_ups)
            return _FRAME_BYTES + size + _BYTES_PER_CHAR * _tag_chars(row.add_tags)
        case Failure():
            chars = len(row.error) + len(row.failure_detail or "") + _tag_chars(row.add_tags)
            return _FRAME_BYTES + _BYTES_PER_CHAR * chars + len(row.cursor or b"")
        case Unroutable():
            return _FRAME_BYTES + _BYTES_PER_CHAR * len(row.reason) + len(row.cursor or b"")
        case ReturnedOutcome():
            size = (
                len(encode((row.wait, row.notes)))
                + sum(len(encode(each)) + 1 for each in row.next_calls)
                + len(row.cursor or b"")
            )
            return _FRAME_BYTES + _BYTES_PER_CHAR * len(row.reason or "") + size
        case CancelledOutcome():
            return _FRAME_BYTES
        case _:
            assert_never(row)


def _tag_chars(tags: Tags) -> int:
    if tags is NO_TAGS:
        return 0
    return sum(len(tag) if isinstance(tag, str) else len(tag[0]) + len(tag[1]) + 1 for tag in tags)
