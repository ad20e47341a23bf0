"""Deadlines: no attempt of a job starts at or after its deadline (docs/how-to/order-and-deadlines.md).

Each Scheduled or AwaitingParent job with a deadline has a timer (`overdue_jobs.py`). An engine fires a
limited number of timers at once, so claims also skip overdue jobs.
"""

from tidelog.core.decision import Decision
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import Job
from tidelog_events.causes import DEADLINE_PASSED, UNFINISHED_AT_DEADLINE
from tidelog_events.instants import Instant
from tidelog_events.states import WAITING_STATES
from tidelog_events.transitions import JobSkipped


def is_too_late(job: AnyJob, start: Instant) -> bool:
    """Whether the deadline of a job forbids an attempt at `start`."""
    return job.deadline is not None and job.deadline <= start


def drop_if_overdue(decision: Decision, job: Job) -> None:
    """End a job that waits, if its deadline has passed. The caller resolves its dependents."""
    if job.state in WAITING_STATES and is_too_late(job, decision.now):
        if job.is_half_done and not (job.cancel_at_deadline or job.undos.pending):
            decision.dead_letter(job, UNFINISHED_AT_DEADLINE)
            decision.warn_half_done(job, "its deadline has dead-lettered it", "cancel_at_deadline=True")
        else:
            decision.cancel(job, DEADLINE_PASSED)


def skip_late_job(decision: Decision, job: Job) -> None:
    """Take a job out of its line, after it was dead-lettered only because it had no time for a retry.

    It would have left the line if it had never started. The caller resolves its dependents.
    """
    if job.stops_order and not job.is_half_done:
        decision.emit(JobSkipped(**decision.fact_fields(job), automatic=True))
