"""What the end of a job, or its new start, means for the parents that it reads (docs/adr/0021).

`evolve` counts the references to parents in the same partition. This module tells the other partitions, and
marks the parents that a repair needs. `Decision.emit` calls it, so no way of ending can leave that out.

A job reads the parents of its joins too. So a join that has succeeded *holds* its parents in other
partitions, which means that it tells them of its end only when the job above it has ended.
"""

from typing import Protocol

from tidelog.core.keeper import Keeper
from tidelog.core.messages import (
    MESSAGE_BYTES,
    DependencyFields,
    DependentEnded,
    DependentRequeued,
    LinkParent,
    PartitionMessage,
)
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import Job
from tidelog.core.state.partition import PartitionState
from tidelog_events.identity import JobId
from tidelog_events.states import SUCCEEDED
from tidelog_events.wire import derive
from tidelog_events.workflow_record import JOIN_WIRE_NAME


class Deciding(Protocol):
    """What this module needs of a `Decision`, which imports it."""

    state: PartitionState
    messages: list[PartitionMessage]
    size: int

    @property
    def is_full(self) -> bool: ...
    def take(self, job_id: JobId) -> Job: ...
    def keep(self, job: Job, keeper: Keeper) -> None: ...
    def dependency_fields(
        self, child_id: JobId, pending_number: int, parent_id: JobId
    ) -> DependencyFields: ...


def release_parents(decision: Deciding, job: Job) -> None:
    """A job has ended. Its parents may be purged, unless a repair needs them."""
    retained = decision.state.retained
    failure = retained.failure_of(job)
    if _may_hold(decision, job):
        job.holds_parents = job.pending_number is not None
        return  # the joins below it hold theirs too, even if the job above it is still a pending enqueue
    _tell_of_end(decision, job, failure)
    for parent in retained.parents_read_by(job):
        if failure is not None:
            _keep_local_parent(decision, job, parent, failure)
        if parent.wire_name == JOIN_WIRE_NAME and not _may_hold(decision, parent):
            stop_holding(decision, decision.state.jobs.whole(parent.job_id))


def need_parents_again(decision: Deciding, job: Job, *, is_linked: bool) -> None:
    """A job was requeued or revived. `is_linked` says whether its own parents know that already."""
    if not is_linked:
        _tell_of_start(decision, job)
    for parent in decision.state.retained.parents_read_by(job):
        if _may_hold(decision, parent):
            join = decision.take(parent.job_id)
            if join.pending_number is not None and not join.holds_parents:
                join.holds_parents = True
                decision.state.jobs.changed[join.job_id] = None
                _tell_of_start(decision, join)


def stop_holding(decision: Deciding, join: Job) -> None:
    """Let other partitions purge the parents that a join holds."""
    if join.holds_parents:
        join.holds_parents = False
        decision.state.jobs.changed[join.job_id] = None
        decision.size += join.size
        _tell_of_end(decision, join, None)


def _may_hold(decision: Deciding, job: AnyJob) -> bool:
    """Whether this is a join that has succeeded, and whose parents a job above it may still read."""
    return (
        job.wire_name == JOIN_WIRE_NAME
        and job.state is SUCCEEDED
        and job.job_id in decision.state.retained.references
    )


def _tell_of_end(decision: Deciding, job: Job, failure: Keeper | None) -> None:
    """Tell the partitions of a job's parents that it has ended. A join passes on why it is kept itself."""
    if job.pending_number is None:
        return
    if failure is None and job.wire_name == JOIN_WIRE_NAME and job.promised_until is None:
        failure = job.kept_for
    for parent_id in _remote_parents(decision, job):
        fields = decision.dependency_fields(job.job_id, job.pending_number, parent_id)
        decision.messages.append(DependentEnded(**fields, failure=failure))
        decision.size += MESSAGE_BYTES


def _tell_of_start(decision: Deciding, job: Job) -> None:
    if job.pending_number is None:
        return
    for parent_id in _remote_parents(decision, job):
        fields = decision.dependency_fields(job.job_id, job.pending_number, parent_id)
        decision.messages.append(DependentRequeued(**fields, parent_sequence=job.parents[parent_id]))


def _remote_parents(decision: Deciding, job: Job) -> list[JobId]:
    return [parent_id for parent_id in job.parents if not decision.state.owns(parent_id)]


def _keep_local_parent(decision: Deciding, job: Job, parent: AnyJob, failure: Keeper) -> None:
    """Mark a parent. If the decision is full, link it like a remote one, and mark it through the log.

    A job of a workflow may read 10,000 parents, whose entries do not fit into one transaction.
    """
    state = decision.state
    if not decision.is_full or parent.wire_name == JOIN_WIRE_NAME:
        decision.keep(state.jobs.whole(parent.job_id), failure)
        return
    link = LinkParent(**decision.dependency_fields(job.job_id, state.new_link_number(), parent.job_id))
    state.keep_parent(link, parent)
    decision.messages.append(derive(DependentEnded, link, failure=failure))
    decision.size += 2 * MESSAGE_BYTES
