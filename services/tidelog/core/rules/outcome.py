"""Applies the outcomes that workers report (docs/protocol/commands.md)."""

from collections.abc import Iterable
from functools import partial
from typing import Any, Final, assert_never

from msgspec import UNSET

from tidelog.core.decision import Decision
from tidelog.core.rules.calls import keep_next_calls, next_calls_of
from tidelog.core.rules.deadlines import drop_if_overdue, skip_late_job
from tidelog.core.rules.dependencies import resolve_dependents
from tidelog.core.rules.followups import start_follow_ups
from tidelog.core.rules.key_control import pause_key_for_worker
from tidelog.core.rules.lease import leased_job, save_cursor
from tidelog.core.rules.queue_control import pause_for_worker
from tidelog.core.rules.steps import begin_wait, due_time_of
from tidelog.core.rules.unique import yield_to_newer
from tidelog.core.state.entities import Job
from tidelog_events.bounds import MAX_OUTPUT_BYTES, MAX_TEXT_BYTES, cut_text
from tidelog_events.commands import (
    CancelledOutcome,
    Failure,
    Outcome,
    Report,
    ReturnedOutcome,
    Success,
    UnfinishedOutcome,
    Unroutable,
)
from tidelog_events.identity import JobId, WorkerId
from tidelog_events.instants import Instant, Micros, later
from tidelog_events.replies import ReportReply, Result, RowResult
from tidelog_events.states import SUCCEEDED, JobState
from tidelog_events.steps import JobWait, WaitKind
from tidelog_events.transitions import (
    AttemptEnd,
    Cancelled,
    DeadLettered,
    Quarantined,
    RetryScheduled,
    Returned,
    Succeeded,
)
from tidelog_events.undos import Undos

_MAX_MESSAGES: Final = 100
"""A report may have any number of rows, but its reply must fit into a record."""


def report(decision: Decision, command: Report) -> None:
    """Apply the outcomes in order, each with its cascade. A rejected one does not affect the others."""
    decision.state.roster.hear(command.worker_id, decision.now)
    _apply_rows(command, [], {}, decision)


def release_unstarted(
    decision: Decision, worker_id: WorkerId, jobs: Iterable[Job], actor: str | None = None
) -> None:
    """Take back leased jobs as if their worker had released them at once. They keep their places."""
    as_report = Report(actor=actor, worker_id=worker_id, outcomes=[])
    for job in jobs:
        row = ReturnedOutcome(job_id=job.job_id, attempt=job.attempt, next_due=job.due_time, unstarted=True)
        _apply_to(decision, as_report, job, row, {})


def _apply_rows(
    command: Report, results: list[RowResult], texts: dict[JobId, str], decision: Decision
) -> None:
    """Apply one part of the rows that have no result yet. The reply comes after the last row.

    After a takeover between two parts, the report is decided again, and its first rows count as repeats.
    """
    part_bytes = decision.part_bytes
    for row in command.outcomes[len(results) :]:
        if decision.size > part_bytes:
            decision.rest = partial(_apply_rows, command, results, texts)
            return
        results.append(_apply(decision, command, row, texts))
    decision.reply(command, Result.OK, ReportReply, results=tuple(results), messages=texts or UNSET)


def _apply(decision: Decision, command: Report, row: Outcome, messages: dict[JobId, str]) -> RowResult:
    job = leased_job(decision, command.worker_id, row)
    if job is None:
        return RowResult.STALE_LEASE
    return _apply_to(decision, command, job, row, messages)


def _apply_to(
    decision: Decision, command: Report, job: Job, row: Outcome, messages: dict[JobId, str]
) -> RowResult:
    decision.size += job.size
    is_progress = _is_progress(row)
    decision.state.parking.note_outcome(job.queue, command.worker_id, is_progress=is_progress)
    if is_progress:
        decision.state.queues[job.queue].crew.note_progress(command.worker_id, job, decision.now)
    must_stop = job.cancel_requested
    if job.journal is not None:
        if (undos := job.undos).cancellation is not None:
            row = _while_undoing(row, undos)
            must_stop = False
        elif undos.pending and type(row) is not Success and (must_stop or type(row) is CancelledOutcome):
            return _turn_to_undos(decision, command, job, row)
    if type(row) is Success:
        return _apply_success(decision, command, job, row)
    if isinstance(row, ReturnedOutcome):
        return _apply_return(decision, command, job, row, messages, must_stop=must_stop)
    if isinstance(row, UnfinishedOutcome) and row.cursor is not UNSET:
        save_cursor(decision, job, command, row.cursor)
    _end_attempt(decision, command, job, row)
    return RowResult.APPLIED


def _is_progress(row: Outcome) -> bool:
    """Whether the handler has finished, or has reached a sleep or a wait. A broken one may snooze."""
    if isinstance(row, ReturnedOutcome):
        wait = row.wait
        return wait is not None and wait.kind is not WaitKind.SNOOZE and not wait.follows_failed_step
    return type(row) is Success


def _apply_success(decision: Decision, command: Report, job: Job, row: Success) -> RowResult:
    """End a job and start its follow-ups, unless its output or a follow-up is refused."""
    if len(row.output) > MAX_OUTPUT_BYTES:
        return RowResult.OUTPUT_TOO_LARGE
    follow_ups = start_follow_ups(decision, command, row, job) if row.follow_ups else ()
    if follow_ups is None:
        return RowResult.FOLLOW_UP_REFUSED
    _end_attempt(decision, command, job, row, follow_ups)
    return RowResult.APPLIED


def _apply_return(
    decision: Decision,
    command: Report,
    job: Job,
    row: ReturnedOutcome,
    messages: dict[JobId, str],
    *,
    must_stop: bool,
) -> RowResult:
    """Take back a job that waits or was released. A job that must stop is cancelled instead of waiting."""
    wait = None
    next_calls = None
    if row.wait is not None and not must_stop:
        next_calls = next_calls_of(command, row, job)
        begun = begin_wait(decision, command, job, row, row.wait, next_calls)
        if isinstance(begun, str):
            if len(messages) < _MAX_MESSAGES:
                messages[job.job_id] = begun
            return RowResult.WAIT_REFUSED
        wait = begun
    elif row.reason is not None:
        decision.state.parking.note_release(job.job_id, command.worker_id)
    if row.pause_queue and row.next_due is not None:
        pause_for_worker(decision, job.queue, row.next_due, command.worker_id)
    if row.pause_key and row.next_due is not None:
        pause_key_for_worker(decision, job, row.next_due, command.worker_id)
    if row.cursor is not UNSET:
        save_cursor(decision, job, command, row.cursor)

    if row.wait is not None and must_stop:
        _end_attempt(decision, command, job, CancelledOutcome(**_same_attempt(row)))
    else:
        _end_attempt(decision, command, job, row, wait=wait)
    if next_calls:
        keep_next_calls(decision, job, next_calls)
    return RowResult.APPLIED


def _turn_to_undos(decision: Decision, command: Report, job: Job, row: Outcome) -> RowResult:
    """Start the undos of a cancelled job. Even a failure does, since a dead letter drops the request."""
    reason = "it runs its undos" + (f" after {row.error}" if type(row) is Failure else "")
    returned = ReturnedOutcome(**_same_attempt(row), reason=cut_text(reason, MAX_TEXT_BYTES))
    decision.emit(_event_of(decision, command, job, returned, (), None))
    decision.cancel(job, job.cancel_cause(row.cause if type(row) is CancelledOutcome else None))
    return RowResult.APPLIED


def _while_undoing(row: Outcome, undos: Undos) -> Outcome:
    """Quarantine a job whose worker would end it without its undos."""
    if type(row) is Success or (type(row) is CancelledOutcome and undos.pending):
        return Unroutable(**_same_attempt(row), reason="its worker does not run undos")
    return row


def _same_attempt(row: Outcome) -> dict[str, Any]:
    """The fields for an outcome that takes the place of a reported one."""
    worked = Micros(0) if type(row) is ReturnedOutcome and row.unstarted else row.worked
    return {"job_id": row.job_id, "attempt": row.attempt, "waited": row.waited, "worked": worked}


def _end_attempt(
    decision: Decision,
    command: Report,
    job: Job,
    row: Outcome,
    follow_ups: tuple[JobId, ...] = (),
    wait: JobWait | None = None,
) -> None:
    """Emit the event of an outcome. Then apply the job's deadline and unique key, and its cascade."""
    is_step_failure = wait is not None and wait.follows_failed_step
    if is_step_failure or type(row) is Failure:
        crew = decision.state.queues[job.queue].crew
        crew.note_failure(command.worker_id, job, decision.now, is_of_step=is_step_failure)
    decision.emit(_event_of(decision, command, job, row, follow_ups, wait))
    if not job.state.is_terminal:
        drop_if_overdue(decision, job)
        yield_to_newer(decision, job)
    elif (
        type(row) is Failure
        and job.retry.next_attempt(job.charged, decision.now, None, row.next_due) is not None
    ):
        skip_late_job(decision, job)  # without its deadline, it would have been retried
    decision.wake_claims(job.queue)
    if job.state.is_terminal:
        resolve_dependents(decision, job)


def _event_of(
    decision: Decision,
    command: Report,
    job: Job,
    row: Outcome,
    follow_ups: tuple[JobId, ...],
    wait: JobWait | None,
) -> AttemptEnd:
    fields: Any = decision.transition_fields(job)
    fields["actor"], fields["worker_id"], fields["attempt"] = command.actor, command.worker_id, job.attempt
    now = decision.now
    match row:
        case Success():
            fields["output"], fields["add_tags"], fields["terminal_at"] = row.output, row.add_tags, now
            fields["state"], fields["follow_ups"] = SUCCEEDED, follow_ups
            event: AttemptEnd = Succeeded(**fields)
        case Failure():
            fields |= {"error": row.error, "failure_detail": row.failure_detail, "add_tags": row.add_tags}
            due = job.retry.next_attempt(job.charged, now, job.deadline, row.next_due)
            if due is not None:
                event = RetryScheduled(state=JobState.SCHEDULED, due_time=due, **fields)
            else:
                fields |= {"terminal_at": now, "terminal_cause": row.error}
                if job.journal is not None:
                    fields["retry_steps"] = tuple(
                        sorted({*row.retry_steps} & {*job.journal.failure_positions()})
                    )
                    fields["cleaned_up_after"] = row.cleaned_up_after
                event = DeadLettered(state=JobState.DEAD_LETTERED, **fields)
        case CancelledOutcome():
            cause = job.cancel_cause(row.cause).text
            event = Cancelled(state=JobState.CANCELLED, terminal_at=now, terminal_cause=cause, **fields)
        case Unroutable():
            event = Quarantined(
                state=JobState.QUARANTINED, terminal_at=now, terminal_cause=row.reason, **fields
            )
        case ReturnedOutcome():
            due = now if row.next_due is None else row.next_due
            due = due if wait is None else due_time_of(decision, job, wait)
            fields["handler_version"], fields["notes"] = row.handler_version or UNSET, row.notes
            fields["unstarted"] = row.unstarted
            event = Returned(state=JobState.SCHEDULED, due_time=due, reason=row.reason, wait=wait, **fields)
        case _:
            assert_never(row)
    if job.leased_at is not None:
        _add_times(decision, event, job, job.leased_at, row)
    return event


def _add_times(decision: Decision, event: AttemptEnd, job: Job, leased_at: Instant, row: Outcome) -> None:
    """Say when the attempt started, and how long it has waited and worked. No work outlasts its lease."""
    started_at = min(later(leased_at, row.waited), decision.now) if row.waited else leased_at
    event.started_at = started_at
    if type(row) is ReturnedOutcome and row.unstarted:
        return
    event.wait_seconds = job.wait_until(started_at)
    if row.worked is None:
        event.work_seconds = Micros(max((decision.arrived_at or decision.now) - started_at, 0))
    elif row.worked > decision.now - leased_at:
        event.work_seconds = Micros(decision.now - leased_at)
    else:
        event.work_seconds = row.worked
