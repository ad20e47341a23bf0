"""What operators do to jobs (docs/how-to/cancel-and-requeue.md)."""

from collections.abc import Mapping, Set
from typing import Final

from tidelog.core.decision import Decision, Rules
from tidelog.core.messages import StartChild
from tidelog.core.rules.deadlines import is_too_late
from tidelog.core.rules.dependencies import has_line, leave_line, resolve_dependents
from tidelog.core.rules.enqueue import revive_job
from tidelog.core.rules.repeats import holder_of_key
from tidelog.core.rules.steps import end_of_sleep
from tidelog.core.state.entities import Job
from tidelog.core.state.gates import SIGNAL
from tidelog_events.calls import Child
from tidelog_events.causes import CancelCause
from tidelog_events.commands import (
    Cancel,
    Enqueue,
    GuardedCommand,
    PauseJob,
    Purge,
    Requeue,
    Reschedule,
    ResumeJob,
    Revive,
    Skip,
)
from tidelog_events.identity import NO_SEQUENCE
from tidelog_events.instants import Instant, later
from tidelog_events.replies import CancelRequestedPush, ControlReply, RequeueReply, Result
from tidelog_events.states import LIVE_STATES, REQUEUEABLE_STATES, TERMINAL_STATES, WAITING_STATES, JobState
from tidelog_events.transitions import (
    CancelRequested,
    JobPaused,
    JobResumed,
    PurgeRequested,
    Requeued,
    Rescheduled,
)
from tidelog_events.undos import NO_UNDOS


def _find(
    decision: Decision, command: GuardedCommand, states: Set[JobState], otherwise: Result
) -> Job | None:
    """The job that a command names, if it is in one of these states.

    If it is not, replies `otherwise` or `Changed`, and returns None. Also returns None if the job's enqueue
    is pending, because the command is then decided later.
    """
    if decision.state.hold(command.job_id, command):
        return None
    job = decision.state.jobs.load(command.job_id)
    # The entries of 0.1.0 have no version, although a later projector may have given the job's row one.
    accepted = (command.if_version, NO_SEQUENCE)
    if command.if_version is not None and (job is None or job.version not in accepted):
        decision.reply(command, Result.CHANGED)
    elif job is None or job.state not in states:
        decision.reply(command, otherwise)
    else:
        return job
    return None


def cancel(decision: Decision, command: Cancel) -> None:
    """Cancel a job. If it is running, ask its worker to stop. A dead letter is requeued for its undos."""
    job = _find(decision, command, LIVE_STATES | REQUEUEABLE_STATES, Result.NOT_CANCELLABLE)
    if job is None:
        return
    if job.state.is_terminal and not job.undos.are_unfinished:
        decision.reply(command, Result.NOT_CANCELLABLE)
    elif job.state.is_terminal and (hindrance := requeue_job(decision, job, command, None)):
        message = f"cannot run its undos, since {hindrance}. Let that job end or cancel it, and try again."
        decision.reply(command, Result.NOT_CANCELLABLE, ControlReply, message=message)
    elif job.state is JobState.LEASED and not job.is_undoing:
        request_cancellation(decision, job, command)
    else:
        decision.cancel(job, CancelCause.given(command.actor), command)
        resolve_dependents(decision, job)
        result = Result.CANCELLATION_REQUESTED if job.is_undoing else Result.CANCELLED_IMMEDIATELY
        decision.reply(command, result)


def request_cancellation(decision: Decision, job: Job, command: Cancel | None) -> None:
    """Ask the worker of a job to stop, and cancel the job's children.

    `command` is None if the job's caller causes the request.
    """
    actor = None if command is None else command.actor
    decision.emit(CancelRequested(**decision.fact_fields(job, actor), automatic=command is None))
    decision.cancel_children(job, job.open_calls())
    if command is not None:
        decision.reply(command, Result.CANCELLATION_REQUESTED)
    if job.lease_owner is None or job.lease is None:
        raise ValueError(f"{job.job_id} is leased, but has no lease")
    decision.send(
        job.lease_reply_to,
        CancelRequestedPush(
            worker_id=job.lease_owner,
            job_id=job.job_id,
            attempt=job.attempt,
            lease=job.lease,
            partition=decision.state.partition,
            sequence=decision.state.last_sequence,
        ),
    )


def requeue(decision: Decision, command: Requeue) -> None:
    """Schedule a dead-lettered or quarantined job again."""
    job = _find(decision, command, REQUEUEABLE_STATES, Result.NOT_REQUEUEABLE)
    if job is None:
        return
    kept_steps = 0 if command.fresh else None
    if command.from_step is not None and job.journal is not None:
        kept_steps = job.journal.position_of(command.from_step)
    is_plain = not (command.fresh or command.retry_failed or command.from_step)
    if is_plain and job.journal is not None and (step := job.journal.cleaned_up_after) is not None:
        decision.reply(command, Result.NOT_REQUEUEABLE, RequeueReply, cleaned_up_after=step)
        return
    if kept_steps is not None and kept_steps < job.undos.pinned:
        message = (
            "would lose the record of an undo. To start over, cancel it, and rerun it once it is Cancelled."
            if job.undos.are_unfinished
            else "would lose its point of no return."
        )
        decision.reply(command, Result.NOT_REQUEUEABLE, RequeueReply, message=message)
        return
    is_unknown_step = command.from_step is not None and kept_steps is None
    is_refused = is_unknown_step or requeue_job(decision, job, command, kept_steps) is not None
    decision.reply(command, Result.NOT_REQUEUEABLE if is_refused else Result.REQUEUED)


def requeue_job(
    decision: Decision, job: Job, command: Requeue | Enqueue | Cancel, kept_steps: int | None
) -> str | None:
    """Requeue a job, or return the reason why it cannot be requeued.

    `command` is an `Enqueue` if the job's caller tries the call again, and a `Cancel` if it is given up.
    """
    if (obstacle := _obstacle_to_requeue(decision, job, command)) is not None:
        return obstacle
    due_time = _due_time_of_requeue(job, kept_steps, decision.now)
    deadline = None
    if isinstance(command, Enqueue):
        deadline = command.deadline if command.expires_in is None else later(due_time, command.expires_in)
    if deadline is not None and deadline <= decision.now:
        return "its deadline has passed"

    calls_before = job.open_calls()
    is_automatic = not isinstance(command, Requeue)
    was_skipped = job.order_key is not None and job.order_position is None  # it goes to the end of its line
    decision.emit(
        Requeued(
            **decision.transition_fields(job),
            actor=None if is_automatic else command.actor,
            automatic=is_automatic,
            state=JobState.AWAITING_PARENT if _must_wait_again(decision, job) else JobState.SCHEDULED,
            order_position=decision.state.sequence if was_skipped else job.order_position,
            attempt=0,
            due_time=due_time,
            deadline=deadline,
            kept_steps=kept_steps,
            dropped_steps=_failures_to_drop(job, command) if kept_steps is None else (),
        )
    )
    decision.wake_claims(job.queue)

    _reconcile_children(decision, job, calls_before)
    if job.journal is not None and job.is_undoing:
        decision.request_undos(job, command if type(command) is Cancel else None)
        decision.settle_children(job, job.journal)  # an engine of 0.7.0 may have left some
    return None


def _obstacle_to_requeue(decision: Decision, job: Job, command: Requeue | Enqueue | Cancel) -> str | None:
    """Why a job cannot be requeued, whatever its new deadline is. None if it can."""
    if job.state is JobState.CANCELLED and job.is_undoing:
        return "it has undone its work"
    # Undos need no key. Its holder may be the job's own caller, which waits for them.
    needs_key = type(command) is not Cancel and not job.is_undoing
    if needs_key and holder_of_key(decision.state, job) is not None:
        return "another job has its unique key"
    if isinstance(command, Enqueue) and job.journal is not None and job.journal.cleaned_up_after is not None:
        return "it has cleaned up after a failed step. Requeue it with an option first"
    return None


def _due_time_of_requeue(job: Job, kept_steps: int | None, now: Instant) -> Instant:
    """A requeued job is due now, unless its first due time or the end of its last sleep is still ahead."""
    is_unstarted = job.state is JobState.CANCELLED and not job.attempt
    earliest = job.due_time if is_unstarted else end_of_sleep(job, kept_steps)
    return max(now, earliest or now)


def _must_wait_again(decision: Decision, job: Job) -> bool:
    """Whether a requeued job waits for its signal, or for an earlier job with its order key."""
    if job.order_key is None:
        return SIGNAL.is_closed(job)
    if job.order_position is None:
        return has_line(decision.state, job.queue, job.order_key)
    # The job may not be the first in its line, since its deadline may have ended it before its turn.
    return decision.state.order_lines.first(job.queue, job.order_key) != job.job_id


def _failures_to_drop(job: Job, command: Requeue | Enqueue | Cancel) -> tuple[int, ...]:
    """The positions of the recorded failures that a requeue drops, so that their steps run again."""
    if job.journal is None or type(command) is Cancel or job.is_undoing:
        return ()
    if isinstance(command, Requeue) and command.retry_failed:
        return job.journal.failure_positions()
    return job.journal.retry_steps


def _reconcile_children(decision: Decision, job: Job, calls_before: Mapping[str, Child]) -> None:
    """Cancel the children of the calls that a requeue has dropped, and ask for those of reopened calls."""
    calls = job.open_calls()
    dropped = {name: child for name, child in calls_before.items() if calls.get(name) != child}
    decision.cancel_children(job, dropped)
    for name, child in calls.items():
        if calls_before.get(name) != child:  # the end of the call was dropped, but not its beginning
            decision.tell(StartChild(**decision.call_fields(job.as_caller(name, child.began), child.job_id)))


def revive(decision: Decision, command: Revive) -> None:
    """Revive a job that was cancelled because a parent or a member did not succeed."""
    job = _find(decision, command, {JobState.CANCELLED}, Result.NOT_REVIVABLE)
    if job is None:
        return
    if job.is_revivable:
        revive_job(decision, command, job)
    else:
        decision.reply(command, Result.NOT_REVIVABLE)


def pause_job(decision: Decision, command: PauseJob) -> None:
    """Do not grant a job until it is resumed. Its parents, members and signal still take effect."""
    job = _find(decision, command, WAITING_STATES, Result.NOT_PAUSABLE)
    if job is not None:
        decision.emit(JobPaused(**decision.fact_fields(job, command.actor)))
        decision.reply(command, Result.PAUSED)


def resume_job(decision: Decision, command: ResumeJob) -> None:
    """End the pause of a job."""
    job = _find(decision, command, LIVE_STATES | TERMINAL_STATES, Result.NOT_PAUSED)
    if job is None:
        return
    if not job.paused:
        decision.reply(command, Result.NOT_PAUSED)
        return
    decision.emit(JobResumed(**decision.fact_fields(job, command.actor)))
    decision.wake_claims(job.queue)
    decision.reply(command, Result.RESUMED)


def reschedule(decision: Decision, command: Reschedule) -> None:
    """Change the due time of a waiting job."""
    job = _find(decision, command, WAITING_STATES, Result.NOT_RESCHEDULABLE)
    if job is None:
        return
    due_time = decision.now if command.due_time is None else command.due_time
    if is_too_late(job, due_time):
        decision.reply(command, Result.NOT_RESCHEDULABLE)
        return
    decision.emit(Rescheduled(**decision.fact_fields(job, command.actor), due_time=due_time))
    decision.wake_claims(job.queue)
    decision.reply(command, Result.RESCHEDULED)


def skip(decision: Decision, command: Skip) -> None:
    """Let the later jobs of an order key run, although this one is dead-lettered or quarantined."""
    job = _find(decision, command, REQUEUEABLE_STATES, Result.NOT_SKIPPABLE)
    if job is None:
        return
    if job.stops_order:
        leave_line(decision, job, command.actor)
        decision.reply(command, Result.SKIPPED)
    else:
        decision.reply(command, Result.NOT_SKIPPABLE)


def purge(decision: Decision, command: Purge) -> None:
    """End the retention time of a job. If another job needs it, it is purged later."""
    job = _find(decision, command, TERMINAL_STATES, Result.NOT_PURGEABLE)
    if job is None:
        return
    undos = job.undos if job.state in REQUEUEABLE_STATES else NO_UNDOS
    if undos.pending and not command.drop_undos:
        message = "has undos that have not run. Cancel it to run them, or purge it with --drop-undos."
        decision.reply(command, Result.NOT_PURGEABLE, ControlReply, message=message)
        return
    if undos.pending:
        decision.warnings += (f"{job.job_id} is purged, and these undos never run: {list(undos.pending)}.",)
    if job.stops_order:
        leave_line(decision, job, command.actor)
    keep_key = command.keep_key and not job.frees_key  # a cleanup does not take back an earlier purge
    decision.emit(PurgeRequested(**decision.fact_fields(job, command.actor), keep_key=keep_key))
    if keep_key:
        decision.state.retained.release_ids(decision.now)
    if undos.are_unfinished and job.caller is not None:
        decision.tell_caller(job, job.caller)  # it has waited for a repair
    retained = decision.state.retained
    if not (retained.is_needed(job) or retained.keeping_batch(job) or retained.bursts.keeps(job)):
        decision.purge(job)
    decision.reply(command, Result.PURGED)


RULES: Final[Rules] = {
    Cancel: cancel,
    Requeue: requeue,
    Revive: revive,
    PauseJob: pause_job,
    ResumeJob: resume_job,
    Reschedule: reschedule,
    Purge: purge,
    Skip: skip,
}
