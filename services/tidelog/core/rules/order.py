"""Order keys: the jobs with the same key run one after another (contract section 3, Order keys).

A job is AwaitingParent unless it is the first in its line. It has no other gate, so it is released as soon as
it becomes the first.
"""

from __future__ import annotations

from tidelog.core.decision import Decision
from tidelog.core.state.entities import Job
from tidelog.core.state.partition import PartitionState
from tidelog_events.identity import QueueName
from tidelog_events.states import AWAITING_PARENT
from tidelog_events.transitions import JobSkipped


def has_line(state: PartitionState, queue: QueueName, key: str) -> bool:
    """Whether a job that joins the line of this key has to wait for its turn."""
    return state.order_lines.first(queue, key) is not None


def release_next(decision: Decision, job: Job) -> None:
    """Release the first job with the order key of one that has ended or was skipped, unless it is stopped."""
    first = None if job.order_key is None else decision.state.order_lines.first(job.queue, job.order_key)
    if first is not None and (waiting := decision.state.jobs[first]).state is AWAITING_PARENT:
        decision.release(waiting)


def leave_line(decision: Decision, job: Job, actor: str | None) -> None:
    """Skip a job that stops its key, and release the next one."""
    decision.emit(JobSkipped(**decision.fact_fields(job, actor)))
    release_next(decision, job)
