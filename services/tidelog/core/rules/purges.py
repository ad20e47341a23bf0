"""Purges the jobs whose time is over (docs/how-to/history.md#retention).

A job that was kept for a repair first asks its `Keeper`, which may have failed again meanwhile, or may run.
While a question to another partition is open, the job has no timer. A takeover asks again.
"""

from typing import Final

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.keeper import Keeper
from tidelog.core.messages import MESSAGE_BYTES, AskKeeper, KeeperAnswered
from tidelog.core.state.entities import Job
from tidelog.core.state.partition import PartitionState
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
            question = AskKeeper(job_id=job.job_id, expired=keeper, about=keeper)
            outcome = _consult(state, question)
            if isinstance(outcome, AskKeeper):
                _send(decision, outcome)
            elif outcome is None:
                decision.purge(decision.take(job.job_id))
            else:
                _replace_keeper(decision, job, keeper, outcome)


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
    renewed = answer.renewed
    # This partition's clock and settings say when a time is over. Otherwise it might ask without a pause.
    if renewed == answer.expired:
        renewed = None
    elif renewed is not None and renewed.state is None:
        renewed = replace(renewed, at=decision.now)
    _replace_keeper(decision, job, answer.expired, renewed)


def _replace_keeper(decision: Decision, job: Job, expired: Keeper, renewed: Keeper | None) -> None:
    """Store an answer wherever the job names that keeper. The next timers then look at the job again."""
    if job.kept_for is not None and job.kept_for.job_id == expired.job_id:
        job.kept_for = renewed
    if job.failure is not None and job.failure.job_id == expired.job_id:
        job.failure = renewed
    decision.state.jobs.changed[job.job_id] = None
    decision.size += job.size
    decision.state.retained.add_timer(job, decision.now)


def _consult(state: PartitionState, question: AskKeeper) -> Keeper | AskKeeper | None:
    """The keeper as it is now, None if it no longer keeps anything, or the question for another partition.

    A failed or cancelled child whose own retention time is over passes the question on to its caller, which
    can requeue it.
    """
    while state.owns(question.about.job_id):
        job = state.jobs.find(question.about.job_id, question.about.sequence)
        if job is None:
            return None
        keeper = state.retained.as_keeper(job, state.now)
        if state.retention.end_of(keeper) > state.now and not job.purge_requested:
            return keeper
        if job.caller is None or not job.may_be_continued:
            return None
        about = replace(keeper, job_id=job.caller.job_id, sequence=job.caller.sequence)
        question = replace(question, about=about)
    return question


def _send(decision: Decision, message: AskKeeper | KeeperAnswered) -> None:
    decision.messages.append(message)
    decision.size += MESSAGE_BYTES
