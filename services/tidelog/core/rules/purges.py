"""Purges the jobs whose time is over (docs/contract/jobs.md#retention).

A job that was kept for a repair first asks its `Keeper`, which may have failed again meanwhile, or may run.
While a question to another partition is open, the job has no timer. A takeover asks again.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.keeper import Keeper
from tidelog.core.messages import MESSAGE_BYTES, AskKeeper, KeeperAnswered
from tidelog.core.state.entities import Job
from tidelog.core.state.partition import PartitionState
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.identity import NO_SEQUENCE, JobId
from tidelog_events.states import JobState
from tidelog_events.wire import derive

_LARGE_JOB_BYTES: Final = 64 * 1024


def purge_due_jobs(decision: Decision, limit: int) -> None:
    """Purge a few jobs at a time, because their sizes are known only when they are in memory."""
    state = decision.state
    few = max(decision.part_bytes // _LARGE_JOB_BYTES, 1)
    for done in decision.one_part(range(0, limit, few)):
        if not (due := state.retained.take_due(decision.now, min(few, limit - done))):
            return
        for job in due:
            keeper = state.retained.keeper_of(job)
            if keeper is None:
                decision.purge(decision.take(job.job_id))
                continue
            is_abandoned = _is_abandoned_by(job, keeper.job_id)
            question = AskKeeper(job_id=job.job_id, expired=keeper, about=keeper, is_abandoned=is_abandoned)
            outcome = _consult(state, question)
            if isinstance(outcome, AskKeeper):
                _send(decision, outcome)
            elif outcome is None:
                decision.purge(decision.take(job.job_id))
            else:
                decision.keep(job, outcome)


def ask_keeper(decision: Decision, question: AskKeeper) -> None:
    """Answer a job in another partition, or pass its question on."""
    outcome = _consult(decision.state, question)
    if isinstance(outcome, AskKeeper):
        _send(decision, outcome)
    else:
        _send(decision, derive(KeeperAnswered, question, renewed=outcome))


def keeper_answered(decision: Decision, answer: KeeperAnswered) -> None:
    """Keep the job that has asked, or let the next timers purge it."""
    state = decision.state
    job = state.jobs.load(answer.job_id)
    if job is None or state.retained.keeper_of(job) != answer.expired:
        return  # it was purged by hand, or another failure needs it now
    job.kept_for = None
    job.failure = None
    state.jobs.changed[job.job_id] = None
    # This partition's clock and settings say when a time is over. Otherwise it might ask without a pause.
    if answer.renewed is not None and answer.renewed.state is None:
        decision.keep(job, replace(answer.renewed, at=decision.now))
    elif answer.renewed is not None and answer.renewed != answer.expired:
        decision.keep(job, answer.renewed)
    state.retained.purge_if_due(job, decision.now)


def _consult(state: PartitionState, question: AskKeeper) -> Keeper | AskKeeper | None:
    """The keeper as it is now, None if it no longer keeps anything, or the question for another partition.

    A cancelled child whose own retention time is over passes the question on to its caller, which can
    requeue it.
    """
    while state.owns(question.about.job_id):
        job = state.jobs.find(question.about.job_id, question.about.sequence)
        if job is None or (question.is_abandoned and not _may_want_child_back(job)):
            return None
        keeper = state.retained.as_keeper(job, state.now)
        if state.retention.end_of(keeper) > state.now and not job.purge_requested:
            return keeper
        if job.state is not JobState.CANCELLED or job.caller is None:
            return None
        about = replace(keeper, job_id=job.caller.job_id, sequence=job.caller.sequence)
        question = replace(question, about=about, is_abandoned=_is_abandoned_by(job, about.job_id))
    return question


def _is_abandoned_by(child: Job, caller_id: JobId) -> bool:
    """Whether a caller has cancelled this child, as it does with the loser of a race."""
    return CancelCause.parse(child.terminal_cause) == CancelCause(CancelKind.CALLER_ENDED, caller_id)


def _may_want_child_back(caller: Job) -> bool:
    """Only a repair returns to an abandoned child, so its caller must have ended without success."""
    if caller.state.is_terminal:
        return caller.state is not JobState.SUCCEEDED
    return caller.last_end != NO_SEQUENCE


def _send(decision: Decision, message: AskKeeper | KeeperAnswered) -> None:
    decision.messages.append(message)
    decision.size += MESSAGE_BYTES
