"""Checks order keys and deadlines against the contract, from the records that the events lead to."""

from collections.abc import Collection

from tests.fold import Folded

from tidelog_events.instants import Instant
from tidelog_events.states import REQUEUEABLE_STATES, WAITING_STATES, JobState
from tidelog_events.transitions import JobEvent, JobSkipped, Leased, LeaseExpired, Rescheduled, RetryScheduled


def awaits_turn(job: Folded, jobs: Collection[Folded]) -> bool:
    """Whether an unresolved job with the same order key comes before a job."""
    position = job.order_position
    return position is not None and any(
        (other.queue, other.order_key) == (job.queue, job.order_key)
        and other.order_position is not None
        and other.order_position < position
        for other in jobs
    )


def check_event(job: Folded, event: JobEvent, jobs: Collection[Folded], *, must_undo: bool) -> None:
    """Check the next event of a job. `jobs` are all records before it. Undos have no deadline."""
    if isinstance(event, Leased):
        assert not awaits_turn(job, jobs), "the jobs of a key run in order"
        assert not is_overdue(job, event.at), "nothing starts after its deadline"
    elif isinstance(event, JobSkipped):
        assert job.state in REQUEUEABLE_STATES
        assert job.order_position is not None
    elif isinstance(event, RetryScheduled | LeaseExpired | Rescheduled) and event.due_time is not None:
        assert must_undo or not is_overdue(job, event.due_time), "no retry is due after the deadline"
    if getattr(event, "terminal_cause", None) == "deadline-passed" and not must_undo:
        assert job.state in WAITING_STATES
        assert is_overdue(job, event.at)


def check_after_timers(job: Folded, now: Instant) -> None:
    assert job.state is JobState.LEASED or job.state.is_terminal or not is_overdue(job, now), "it is overdue"
    stops_key = job.state.is_terminal and job.order_position is not None
    assert not (stops_key and job.continue_on_failure), "its key continues"


def is_overdue(job: Folded, at: Instant) -> bool:
    return job.deadline is not None and job.deadline <= at
