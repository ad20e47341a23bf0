"""Fires the timers of deadlines (docs/how-to/order-and-deadlines.md#deadlines)."""

from tidelog.core.decision import Decision
from tidelog.core.rules.control import requeue_job
from tidelog.core.rules.deadlines import drop_if_overdue
from tidelog.core.rules.dependencies import resolve_dependents
from tidelog_events.causes import DEADLINE_PASSED
from tidelog_events.commands import Cancel


def drop_overdue_jobs(decision: Decision, limit: int) -> None:
    """End the jobs whose deadline has passed, each with its cascade. Dead letters start their undos."""
    for _, job_id in decision.one_part(decision.state.deadline_timers.each_due(decision.now, limit)):
        decision.state.jobs.load(job_id)  # a dead letter may have left the table
        job = decision.take(job_id)
        if job.undoes_at_deadline:
            requeue_job(decision, job, Cancel(job_id=job_id), None)
            decision.cancel(job, DEADLINE_PASSED)
        else:
            drop_if_overdue(decision, job)
            resolve_dependents(decision, job)
