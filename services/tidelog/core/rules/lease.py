"""Checks, renews and expires leases (docs/how-to/workers.md)."""

from typing import NamedTuple

from msgspec import UNSET

from tidelog.core.decision import Decision
from tidelog.core.rules.deadlines import is_too_late, skip_late_job
from tidelog.core.rules.dependencies import resolve_dependents
from tidelog.core.rules.unique import yield_to_newer
from tidelog.core.state.entities import Job
from tidelog_events.causes import lease_expired, no_time_for_retry, too_many_expiries
from tidelog_events.commands import Claim, Heartbeat, LeaseRow, Report, StepCommand
from tidelog_events.identity import WorkerId
from tidelog_events.instants import Instant, later
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.replies import HeartbeatReply, LeaseResult
from tidelog_events.roster_commands import ExpireWorker
from tidelog_events.specs import Progress
from tidelog_events.states import LEASED, JobState
from tidelog_events.step_notes import StepNote
from tidelog_events.transitions import CursorSaved, LeaseExpired, LeaseRenewed


def leased_job(decision: Decision, worker_id: WorkerId, row: LeaseRow | StepCommand) -> Job | None:
    """The fence: the job, if the worker still holds the lease that the row names; otherwise None."""
    job = decision.state.jobs.load(row.job_id)
    if (
        job is None
        or job.state is not LEASED
        or job.lease_owner != worker_id
        or job.attempt != row.attempt
        or (row.lease is not None and row.lease != job.lease)
        or job.lease_expiry is None
        or job.lease_expiry <= decision.state.lease_time
    ):
        return None
    return job


def renew(
    decision: Decision,
    job: Job,
    command: Claim | Heartbeat | ExpireWorker,
    expiry: Instant,
    progress: Progress | None = None,
    notes: tuple[StepNote, ...] = (),
) -> None:
    """Set when the lease of a job expires."""
    fields = decision.fact_fields(job, command.actor)
    worker_id = command.worker_id
    decision.emit(
        LeaseRenewed(**fields, worker_id=worker_id, lease_expiry=expiry, progress=progress, notes=notes)
    )


def save_cursor(decision: Decision, job: Job, command: Heartbeat | Report, cursor: JsonBytes | None) -> None:
    """Store the cursor of a running job, unless it is unchanged."""
    cursor = cursor or NULL
    if cursor != (NULL if job.journal is None else job.journal.cursor):
        fields = decision.fact_fields(job, command.actor)
        decision.emit(CursorSaved(**fields, worker_id=command.worker_id, cursor=cursor))


def heartbeat(decision: Decision, command: Heartbeat) -> None:
    """Renew the leases that the worker still holds. The reply says for each row whether it was renewed."""
    expiry = later(decision.now, command.lease_seconds)
    decision.state.roster.hear(command.worker_id, decision.now)
    rows: list[LeaseResult] = []
    for row in command.leases:
        job = leased_job(decision, command.worker_id, row)
        if job is not None:
            renew(decision, job, command, expiry, row.progress, row.notes)
            if row.cursor is not UNSET:
                save_cursor(decision, job, command, row.cursor)
        rows.append(
            LeaseResult(
                job_id=row.job_id,
                renewed=job is not None,
                cancel_requested=job is not None and job.cancel_requested and not job.is_undoing,
            )
        )
    pending = None if rows else decision.state.pending_span()
    decision.reply_in_parts(command, HeartbeatReply, "leases", rows, pending=pending)


def expire_leases(decision: Decision, limit: int) -> None:
    """Expire overdue leases. Their jobs are retried after a delay, or dead-lettered if no attempt is left."""
    state = decision.state
    for _, job_id in decision.one_part(state.lease_timers.each_due(state.lease_time, limit)):
        _expire_lease(decision, decision.take(job_id))


class _AfterExpiry(NamedTuple):
    """What becomes of a job whose lease has expired. It has either a due time or a terminal cause.

    Attributes:
        is_late: only its deadline prevents a retry.
    """

    due_time: Instant | None = None
    terminal_cause: str | None = None
    is_late: bool = False


def _expire_lease(decision: Decision, job: Job) -> None:
    if job.lease_owner is None:
        raise ValueError(f"the lease of {job.job_id} has expired, but has no owner")
    expiries = 0 if job.retry.max_expiries is UNSET else job.expired + 1
    must_undo = job.cancel_requested and job.undos.are_unfinished
    if must_undo:  # the policy and the deadline are those of its handler
        after = _AfterExpiry(due_time=decision.now)
    else:
        after = _apply_retry_policy(job, expiries, decision.now)
    is_dead_letter = after.due_time is None
    decision.emit(
        LeaseExpired(
            **decision.transition_fields(job),
            state=JobState.DEAD_LETTERED if is_dead_letter else JobState.SCHEDULED,
            attempt=job.attempt,
            worker_id=job.lease_owner,
            started_at=job.leased_at,
            wait_seconds=None if job.leased_at is None else job.wait_until(job.leased_at),
            due_time=after.due_time,
            terminal_at=decision.now if is_dead_letter else None,
            terminal_cause=after.terminal_cause,
            failure_detail=None,
            expired=expiries,
        )
    )
    if after.is_late:
        skip_late_job(decision, job)
    if must_undo:
        decision.cancel(job, job.cancel_cause(None))
    yield_to_newer(decision, job)
    decision.wake_claims(job.queue)
    if job.state.is_terminal:
        resolve_dependents(decision, job)


def _apply_retry_policy(job: Job, expiries: int, now: Instant) -> _AfterExpiry:
    """Without `max_expiries`, an expiry counts as a failure. With it, the job is retried at once."""
    policy = job.retry
    if policy.max_expiries is UNSET:
        if policy.is_exhausted(job.charged):
            return _AfterExpiry(terminal_cause=lease_expired(job.attempt, is_last=True))
        due_time = later(now, policy.delay_after(job.charged))
    else:
        if expiries > policy.max_expiries:
            return _AfterExpiry(terminal_cause=too_many_expiries(expiries, policy.max_expiries))
        due_time = now
    if is_too_late(job, due_time):
        return _AfterExpiry(terminal_cause=no_time_for_retry(job.attempt), is_late=True)
    return _AfterExpiry(due_time=due_time)
