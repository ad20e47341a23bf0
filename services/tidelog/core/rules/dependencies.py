"""What the end of a job does to the jobs that wait (docs/how-to/dependencies.md).

Dependents in the same partition are resolved in the decision that ends the parent. For those in other
partitions, the two partitions exchange messages (docs/architecture.md#4-parents-in-other-partitions).

A cascade that fills its decision is cut, and timers continue it. Nothing is stored for that: the remaining
dependents still wait for a parent that has ended, which is how a takeover finds them.

A job with an order key is AwaitingParent unless it is the first in its line. It has no other gate, so it is
released as soon as it becomes the first.
"""

from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.keeper import Keeper
from tidelog.core.messages import (
    MESSAGE_BYTES,
    DependencyMessage,
    DependentEnded,
    DependentRequeued,
    LinkParent,
    ParentEnded,
    ParentLinked,
)
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import Job, PendingEnqueue, RemoteDependent
from tidelog.core.state.gates import MEMBERS, PARENTS, fails, failure_cause, opens, waits
from tidelog.core.state.partition import PartitionState
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.commands import Enqueue
from tidelog_events.identity import JobId, QueueName
from tidelog_events.instants import SECOND, Micros, later
from tidelog_events.specs import BatchCounts
from tidelog_events.states import AWAITING_PARENT, DependencyMode, JobState
from tidelog_events.transitions import JobSkipped, MemberEnded, ParentResolved
from tidelog_events.wire import derive

_PENDING_TIMEOUT: Final = Micros(30 * SECOND)
"""How long dependents wait for a pending enqueue. Without a limit, two enqueues that name each other as
parents would wait forever."""
_COUNTS: Final = {
    JobState.SUCCEEDED: "succeeded",
    JobState.CANCELLED: "cancelled",
    JobState.DEAD_LETTERED: "failed",
    JobState.QUARANTINED: "failed",
}
"""The field of `BatchCounts` that counts members in each state."""


def resolve_dependents(decision: Decision, ended: Job) -> None:
    """Resolve the jobs that wait for a job that has just ended, and the whole cascade.

    The next job of its order key comes first. The rest is breadth first: a job's batch, then its dependents
    in the order in which they were enqueued. It does not recurse, because a chain may have 10,000 jobs.
    """
    if ended.terminal_at is None:  # it runs its undos first
        return
    if ended.order_key is not None:  # no job of the cascade has one
        if ended.continue_on_failure and ended.stops_order:
            decision.emit(JobSkipped(**decision.fact_fields(ended), automatic=True))
        release_next(decision, ended)
    if ended.unique_key is not None:  # it may have held back a newer job
        decision.wake_claims(ended.queue)
    state = decision.state
    is_parent = ended.job_id in state.waiting_by_parent or ended.job_id in state.remote_by_parent
    if not is_parent and ended.member_of is None and ended.first_change is None:
        return
    cascade = _Cascade(decision, decision.max_bytes)
    cascade.add(ended)
    cascade.run()


def continue_cascades(decision: Decision) -> None:
    """Resolve one part of the dependents that earlier decisions had no room for."""
    state, until = decision.state, decision.size + decision.part_bytes + 1
    while state.cascades and decision.size < until:
        parent_id, left = next(iter(state.cascades.items()))
        cascade, parent = _Cascade(decision, until), state.jobs.load_cold(parent_id)
        if parent is None or cascade.resolve(parent, left):
            del state.cascades[parent_id]
        cascade.run()


class _Cascade:
    """Resolves dependents, breadth first, until the decision has the size `until`."""

    def __init__(self, decision: Decision, until: int) -> None:
        self._decision = decision
        self._until = until
        self._ended: deque[Job] = deque()
        self._batches: set[JobId] = set()

    def add(self, ended: Job) -> None:
        """Add a job that has ended. Its batch must count it in this decision, so room is kept for that."""
        self._ended.append(ended)
        batch = self._decision.state.jobs.batch_of(ended)
        if batch is not None and batch.job_id not in self._batches:
            self._batches.add(batch.job_id)
            self._decision.size += batch.size

    def run(self) -> None:
        """Handle the jobs that have ended. Those with dependents left over are put into `cascades`."""
        while self._ended:
            parent = self._ended.popleft()
            if parent.member_of is not None:
                batch = _count_member(self._decision, parent)
                if batch is not None and batch.state.is_terminal:
                    self.add(batch)
            if parent.first_change is not None:
                self._resolve_changes(parent)
            self._resolve_or_postpone(parent)

    def _resolve_changes(self, run: Job) -> None:
        """Resolve the dependents of the replaced changes that a job covers."""
        state = self._decision.state
        for change in map(state.jobs.load_cold, state.retained.bursts.parents_covered_by(run)):
            if change is not None:
                self._resolve_or_postpone(change)

    def _resolve_or_postpone(self, parent: AnyJob) -> None:
        left: list[JobId | RemoteDependent] = []
        if not self.resolve(parent, left):
            self._decision.state.cascades[parent.job_id] = left

    def resolve(self, parent: AnyJob, left: list[JobId | RemoteDependent]) -> bool:
        """Resolve dependents of a job, and remove them from `left`. Returns whether that were all."""
        decision, state = self._decision, self._decision.state
        ended = state.retained.bursts.stand_in(parent)
        if not ended.state.is_terminal:  # the run of this change was requeued during its cascade
            return True
        waiting = state.waiting_by_parent.get(parent.job_id, {})
        if not left:
            # A revived job is at the end of `waiting`, wherever it was before.
            left += sorted(waiting, key=lambda job_id: state.jobs[job_id].enqueue_sequence, reverse=True)
            remote = state.remote_by_parent.get(parent.job_id, {}).values()
            left += reversed(in_link_order(each for each in remote if each.is_waiting))
        failure = state.retained.failure_of(ended) if left else None
        while left and decision.size < self._until:
            dependent = left.pop()
            if isinstance(dependent, RemoteDependent):
                _notify_remote_dependent(decision, dependent, ended.state, failure)
            elif dependent in waiting:  # it may have ended meanwhile
                del waiting[dependent]
                child = decision.take(dependent)
                _resolve(decision, child, parent.job_id, ended.state, failure)
                if child.state.is_terminal:
                    self.add(child)
        if not waiting:
            state.waiting_by_parent.pop(parent.job_id, None)
        return not left


def resolve_remote_parent(decision: Decision, child: Job, message: ParentEnded) -> None:
    """Resolve a job whose parent in another partition has ended, and the cascade."""
    _resolve(decision, child, message.parent_id, message.state, message.failure)
    if child.state.is_terminal:
        resolve_dependents(decision, child)


def _resolve(
    decision: Decision, child: Job, parent_id: JobId, parent_state: JobState, failure: Keeper | None
) -> None:
    remaining = 0 if opens(parent_state, child.mode) else child.parents_remaining - 1
    cause = None
    if fails(parent_state, child.mode):
        cause = failure_cause(parent_state)
        child.failure = failure
    elif remaining == 0 and child.mode is DependencyMode.ON_FAILURE and not opens(parent_state, child.mode):
        cause = CancelCause(CancelKind.NO_PARENT_FAILED)
    if cause is not None:
        decision.cancel(child, cause)
        return
    if remaining or waits(child, besides=PARENTS):
        decision.emit(
            ParentResolved(
                **decision.fact_fields(child),
                parent_id=parent_id,
                parent_state=parent_state,
                parents_remaining=remaining,
            )
        )
    else:
        decision.release(child)


def _count_member(decision: Decision, member: Job) -> Job | None:
    """Count an ended member, unless its batch has ended already. Returns the batch if it was counted."""
    batch = decision.state.jobs.batch_of(member)
    if batch is not None and (failure := decision.state.retained.failure_of(member)) is not None:
        _keep_batch(decision, batch, failure)
    if batch is None or batch.state is not JobState.AWAITING_PARENT or member.last_end >= batch.revived_at:
        return None
    if batch.batch is None:
        raise ValueError(f"{batch.job_id} has members, but is no batch")
    count = _COUNTS[member.state]
    counts = replace(batch.batch, members=batch.joined, **{count: getattr(batch.batch, count) + 1})
    fields = decision.fact_fields(batch)
    decision.emit(MemberEnded(**fields, member_id=member.job_id, member_state=member.state, batch=counts))
    resolve_batch(decision, batch, counts)
    return batch


def _keep_batch(decision: Decision, batch: Job, failure: Keeper) -> None:
    """Keep a batch for the repair of a member, whose follow-ups then join it."""
    if batch.mode is DependencyMode.ON_SUCCESS:  # a revive ends this keeper
        batch.failure = failure
        decision.state.jobs.changed[batch.job_id] = None
    else:
        decision.keep(batch, failure)


def resolve_batch(decision: Decision, batch: Job, counts: BatchCounts) -> None:
    """Schedule or cancel a batch if it is closed and all members have ended.

    The caller resolves its dependents if it was cancelled.
    """
    if MEMBERS.is_closed(batch):
        return
    if batch.mode is DependencyMode.ON_SUCCESS and batch.member_failure is not None:
        if batch.failure is not None:  # the member may have failed long ago, but the batch fails only now
            batch.failure = replace(batch.failure, at=max(batch.failure.at, decision.now))
        decision.cancel(batch, CancelCause(CancelKind.MEMBER_FAILURE, batch.member_failure))
    elif batch.mode is DependencyMode.ON_FAILURE and not counts.failed:
        decision.cancel(batch, CancelCause(CancelKind.NO_MEMBER_FAILED))
    else:
        decision.release(batch)


# Order keys


def has_line(state: PartitionState, queue: QueueName, key: str) -> bool:
    """Whether a job that joins the line of this key has to wait for its turn."""
    return state.order_lines.first(queue, key) is not None


def release_next(decision: Decision, job: Job) -> None:
    """After a job has ended or was skipped, release the next one of its key, unless that key is stopped."""
    first = None if job.order_key is None else decision.state.order_lines.first(job.queue, job.order_key)
    if first is not None and decision.state.jobs[first].state is AWAITING_PARENT:
        decision.release(decision.take(first))


def leave_line(decision: Decision, job: Job, actor: str | None) -> None:
    """Skip a job that stops its key, and release the next one."""
    decision.emit(JobSkipped(**decision.fact_fields(job, actor)))
    release_next(decision, job)


# Dependents in other partitions


def in_link_order(dependents: Iterable[RemoteDependent]) -> list[RemoteDependent]:
    """Sort dependents by their partition, and then in the order in which that partition asked for them.

    The order of the indexes would not do, because a takeover changes it.
    """
    return sorted(dependents, key=attrgetter("link.child_partition", "link.pending_number", "link.parent_id"))


def link_parent(decision: Decision, message: LinkParent, until: int | None) -> None:
    """Remember a dependent, and reply with the state of its parent.

    The reply waits if the parent is a pending enqueue, or may be created by a command before `until`.
    """
    state = decision.state
    dependent = state.remote_dependents[message.key] = RemoteDependent(link=message)
    state.remote_dependents.changed[message.key] = None
    parent = state.jobs.load(message.parent_id)
    pending = state.pending.get(message.parent_id)
    if parent is None and pending is None and until is not None:
        dependent.until = until
        state.deferred[message.key] = dependent
        return
    state.remote_by_parent.setdefault(message.parent_id, {})[message.key] = dependent
    if parent is None and pending is not None:
        set_deadline(decision, pending)
    else:
        reply_to_link(decision, dependent, parent)


def reply_to_deferred_links(decision: Decision, decided: int) -> None:
    """Reply to the links that waited for commands before the offset `decided`."""
    state = decision.state
    due = in_link_order(each for each in state.deferred.values() if (each.until or 0) <= decided)
    for dependent in due:
        link = state.deferred.pop(dependent.link.key).link
        decision.cause = link.cause_command_id
        link_parent(decision, link, None)


def reply_to_link(decision: Decision, dependent: RemoteDependent, parent: Job | None) -> None:
    """Send a parent's state to the partition of the child. The parent is kept until the child has ended."""
    link = dependent.link
    decision.state.remote_dependents.changed[link.key] = None
    if parent is None:
        _forget(decision, link)
        decision.messages.append(derive(ParentLinked, link, state=None, parent_sequence=None))
        return
    retained = decision.state.retained
    retained.bursts.add_parent(parent)
    stand_in = retained.bursts.stand_in(parent)
    dependent.parent_sequence = parent.enqueue_sequence
    dependent.is_waiting = not stand_in.state.is_terminal
    decision.messages.append(
        derive(
            ParentLinked,
            link,
            state=stand_in.state,
            parent_sequence=parent.enqueue_sequence,
            failure=retained.failure_of(stand_in),
        )
    )


def set_deadline(decision: Decision, pending: PendingEnqueue) -> None:
    """Limit how long dependents wait for a pending enqueue. The time counts from the first dependent."""
    if pending.deadline is None and not _is_named_in_workflow(pending):
        pending.deadline = later(decision.now, _PENDING_TIMEOUT)
        decision.state.deadlines[pending.job_id] = pending.deadline
    decision.state.pending.changed[pending.job_id] = None


def _is_named_in_workflow(pending: PendingEnqueue) -> bool:
    """Whether the job has an id as `Workflow` gives it. Such jobs form no cycle, so they need no limit."""
    workflow_id = pending.command.workflow_id if isinstance(pending.command, Enqueue) else None
    return workflow_id is not None and pending.job_id.partition("/")[2].startswith(f"{workflow_id}:")


def _notify_remote_dependent(
    decision: Decision, dependent: RemoteDependent, ended_as: JobState, failure: Keeper | None
) -> None:
    link = dependent.link
    if decision.state.remote_dependents.get(link.key) is dependent:  # it may have ended meanwhile
        dependent.is_waiting = False
        decision.state.remote_dependents.changed[link.key] = None
        decision.messages.append(
            derive(ParentEnded, link, cause_command_id=decision.cause, state=ended_as, failure=failure)
        )
        decision.size += 2 * MESSAGE_BYTES


def dependent_ended(decision: Decision, message: DependentEnded) -> None:
    """Forget a dependent in another partition that has ended, or was never created."""
    state = decision.state
    if message.key not in state.remote_dependents:
        return
    _forget(decision, message)
    state.remote_dependents.changed[message.key] = None
    parent = state.jobs.load(message.parent_id)
    if parent is not None:
        if message.failure is not None:
            decision.keep(parent, message.failure)
        state.retained.purge_if_due(parent, state.now)


def dependent_requeued(decision: Decision, message: DependentRequeued) -> None:
    """Keep the parent of a job in another partition that was requeued, if the parent still exists."""
    parent = decision.state.jobs.find(message.parent_id, message.parent_sequence)
    if parent is not None:
        decision.state.keep_parent(derive(LinkParent, message), parent)


def _forget(decision: Decision, message: DependencyMessage) -> None:
    state = decision.state
    del state.remote_dependents[message.key]
    state.deferred.pop(message.key, None)
    dependents = state.remote_by_parent.get(message.parent_id)
    if dependents is not None and dependents.pop(message.key, None) is not None and not dependents:
        del state.remote_by_parent[message.parent_id]
