"""Gates: what a job waits for before it can be scheduled.

A job is AwaitingParent while one of its gates is closed: its parents, its signal, or the members of a batch.
To add another kind, add it to `GATES` and write the rule that opens it. The rule emits `released` if `waits`
finds no other closed gate. A job with an order key has none of these gates (`rules/dependencies.py`).
"""

from collections.abc import Mapping
from typing import Final, Protocol, TypeAlias

from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import Job
from tidelog.core.state.partition import PartitionState
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.commands import Enqueue
from tidelog_events.identity import JobId
from tidelog_events.states import REQUEUEABLE_STATES, TERMINAL_STATES, DependencyMode, JobState

ParentStates: TypeAlias = Mapping[JobId, JobState]
"""The state of each parent of a new job, in the order of its command."""


class JobGate(Protocol):
    """A condition that a job waits for."""

    def failure(self, command: Enqueue, parents: ParentStates) -> CancelCause | None:
        """The terminal cause of a new job that can never pass this gate; None for all others."""

    def closes(self, command: Enqueue, parents: ParentStates) -> bool:
        """Whether a new job has to wait."""

    def is_closed(self, job: Job) -> bool:
        """Whether an existing job still waits."""

    def watch(self, state: PartitionState, job: AnyJob) -> None:
        """Index a job that waits, to find it when the gate opens."""

    def unwatch(self, state: PartitionState, job: Job) -> None:
        """Undo `watch`, because the job no longer waits."""


class ParentGate:
    """A job waits until its parents have ended. For a revive, `command` is the job itself."""

    def failure(self, command: Enqueue | Job, parents: ParentStates) -> CancelCause | None:
        """The cause from the first parent that ended in a state that the mode does not accept."""
        if command.mode is DependencyMode.ON_FAILURE:
            ended_well = TERMINAL_STATES - REQUEUEABLE_STATES
            has_no_failure = bool(parents) and ended_well.issuperset(parents.values())
            return CancelCause(CancelKind.NO_PARENT_FAILED) if has_no_failure else None
        for state in parents.values():
            if fails(state, command.mode):
                return failure_cause(state)
        return None

    def closes(self, command: Enqueue | Job, parents: ParentStates) -> bool:
        """Whether the job has to wait for a parent to end."""
        if not parents or all(state.is_terminal for state in parents.values()):
            return False
        return not any(opens(state, command.mode) for state in parents.values())

    def is_closed(self, job: Job) -> bool:
        """Whether a parent has not ended."""
        return job.parents_remaining > 0

    def watch(self, state: PartitionState, job: AnyJob) -> None:
        """Index the job by its open parents."""
        for parent_id in job.open_parents or ():
            if parent_id in state.jobs:
                state.waiting_by_parent.setdefault(parent_id, {})[job.job_id] = None

    def unwatch(self, state: PartitionState, job: Job) -> None:
        """Remove the job from the index, and forget its open parents."""
        for parent_id in job.open_parents:
            dependents = state.waiting_by_parent.get(parent_id)
            if dependents is not None:
                dependents.pop(job.job_id, None)
                if not dependents:
                    del state.waiting_by_parent[parent_id]
        job.open_parents.clear()


class SignalGate:
    """A job waits until its signal has come."""

    def failure(self, command: Enqueue, parents: ParentStates) -> CancelCause | None:  # noqa: ARG002
        """Never fails, because the signal can still come."""
        return None

    def closes(self, command: Enqueue, parents: ParentStates) -> bool:  # noqa: ARG002
        """Whether the job needs a signal."""
        return command.signal is not None

    def is_closed(self, job: AnyJob) -> bool:
        """Whether the signal has not come."""
        return job.signal is not None and job.signal.received_at is None

    def watch(self, state: PartitionState, job: AnyJob) -> None:
        """Index the job by the key of its signal, and set its timer."""
        if job.signal is not None and job.signal.key is not None and self.is_closed(job):
            state.queue(job.queue).signals.setdefault(job.signal.key, {})[job.job_id] = None
            state.signal_timers.set(job.timer_key, job.signal_deadline)

    def unwatch(self, state: PartitionState, job: Job) -> None:
        """Undo `watch`. The signal may have come."""
        if job.signal is None or job.signal.key is None:
            return
        signals = state.queue(job.queue).signals
        waiting = signals.get(job.signal.key, {})
        if job.job_id in waiting:
            del waiting[job.job_id]
            if not waiting:
                del signals[job.signal.key]
        job.signal_deadline = None
        state.signal_timers.set(job.timer_key, None)


class MemberGate:
    """A batch waits until it is closed and all members have ended. Members name it, so it needs no index."""

    def failure(self, command: Enqueue, parents: ParentStates) -> CancelCause | None:  # noqa: ARG002
        """Never fails, because the members join later."""
        return None

    def closes(self, command: Enqueue, parents: ParentStates) -> bool:  # noqa: ARG002
        """Whether the job is a batch."""
        return command.batch

    def is_closed(self, job: Job) -> bool:
        """Whether the batch is still open, or has a member that has not ended."""
        return job.batch is not None and (job.batch.open or job.batch.ended < job.joined)

    def watch(self, state: PartitionState, job: AnyJob) -> None:
        """Nothing to index."""

    def unwatch(self, state: PartitionState, job: Job) -> None:
        """Nothing was indexed."""


PARENTS: Final = ParentGate()
SIGNAL: Final = SignalGate()
MEMBERS: Final = MemberGate()
GATES: Final[tuple[JobGate, ...]] = (PARENTS, SIGNAL, MEMBERS)


def waits(job: Job, *, besides: JobGate) -> bool:
    """Whether a job waits for a gate other than `besides`."""
    return any(gate.is_closed(job) for gate in GATES if gate is not besides)


def opens(parent_state: JobState, mode: DependencyMode) -> bool:
    """Whether a job with this mode stops waiting for its other parents when one ends in this state."""
    return mode is DependencyMode.ON_FAILURE and parent_state in REQUEUEABLE_STATES


def failure_cause(state: JobState) -> CancelCause:
    """The terminal cause of a job whose parent ended in that state."""
    return CancelCause(CancelKind.PARENT_FAILURE, state)


def fails(parent_state: JobState, mode: DependencyMode) -> bool:
    """Whether a parent in this state cancels a job with this mode."""
    return (
        mode is DependencyMode.ON_SUCCESS
        and parent_state.is_terminal
        and parent_state is not JobState.SUCCEEDED
    )
