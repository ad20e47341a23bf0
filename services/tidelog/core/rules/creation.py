"""Creates the job of an enqueue, a follow-up or a call, once its id is free and its parents are known.

A new job is Cancelled if it can never run, AwaitingParent if it has to wait, and otherwise Scheduled.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.job_types import warn_if_exposed
from tidelog.core.rules.batches import may_join
from tidelog.core.rules.debounces import DebouncedChange, cover, debounced
from tidelog.core.rules.dependencies import has_line, resolve_dependents
from tidelog.core.rules.repeats import unique_key_in_use, why_no_repeat
from tidelog.core.rules.unique import replace_waiting
from tidelog.core.state.entities import Job
from tidelog.core.state.gates import GATES, PARENTS, ParentStates
from tidelog_events.bounds import MAX_PARENTS, MAX_PAYLOAD_BYTES, MAX_WIRE_NAME_CHARS
from tidelog_events.calls import Caller
from tidelog_events.causes import DEADLINE_PASSED, CancelCause
from tidelog_events.commands import Enqueue
from tidelog_events.identity import JobId, WorkerId
from tidelog_events.instants import Instant, later
from tidelog_events.replies import EnqueueReply, InvalidReply, Result
from tidelog_events.retry import stored_retry
from tidelog_events.specs import SignalSpec, copy_job_spec
from tidelog_events.started_for import started_for_in, tag_to_pass_on, with_started_for
from tidelog_events.states import SCHEDULED, JobState, OnConflict
from tidelog_events.transitions import Enqueued
from tidelog_events.wire import constructor

_new_enqueued: Final = constructor(Enqueued)


class EnqueueRefusal(NamedTuple):
    """Why a job was not created.

    Attributes:
        job_id: after a conflict, the job that holds the unique key.
        is_repeat: whether that job does the same work, so that nothing is lost.
    """

    result: Result
    message: str
    job_id: JobId | None = None
    is_repeat: bool = False

    def reply_to(self, decision: Decision, command: Enqueue) -> None:
        """Reply to the refused command. If nobody awaits that, all but a repeat goes to `rejects`."""
        if self.result is Result.INVALID:
            decision.refuse(command, self.result, InvalidReply, field="job_id", message=self.message)
        else:
            reply = decision.reply if self.is_repeat else decision.refuse
            reply(command, self.result, EnqueueReply, job_id=self.job_id, message=self.message)


def create_job(
    decision: Decision,
    command: Enqueue,
    job_id: JobId,
    parents: ParentStates,
    *,
    reporter: Job | None = None,
    worker_id: WorkerId | None = None,
    caller: Caller | None = None,
) -> EnqueueRefusal | None:
    """Create a job whose parents are known. Returns the refusal if it cannot be created.

    Args:
        decision: the current decision.
        command: describes the job.
        job_id: its id, which is free.
        parents: the state of each parent.
        reporter: for a follow-up, the running job that it follows, if that is in this partition.
        worker_id: for a follow-up, the worker that reported the success.
        caller: for the child of a call, the job that waits for it.
    """
    if command.member_of is not None and not may_join(decision, command.member_of, reporter):
        return EnqueueRefusal(Result.BATCH_NOT_OPEN, f"{command.member_of} is not an open batch")
    change = None
    if command.debounce is not None:
        change = debounced(decision, command, command.debounce)
        command = change.command
    elif command.unique_key is not None:
        command = _with_key_in_use(decision, command)
    due_time, deadline = _times(decision.now, command, change)

    # Most jobs are Scheduled without any condition, and asking each gate would slow them down.
    has_gates = bool(parents) or command.signal is not None or command.batch
    has_conditions = has_gates or deadline is not None or command.order_key is not None

    # A job that can never run is created as Cancelled, and takes no unique key.
    cause = _why_it_never_runs(decision.now, command, parents, deadline) if has_conditions else None
    takes_key = command.unique_key is not None and cause is None
    replaced_change = change.replaced if change is not None and takes_key else None
    if takes_key:
        if (conflict := _take_unique_key(decision, command, job_id, (reporter, replaced_change))) is not None:
            return conflict
        parents = _refreshed(decision, parents)  # the replacement may have cancelled a parent
        cause = _why_it_never_runs(decision.now, command, parents, deadline)

    event = _event_of(decision, command, job_id, due_time, deadline)
    event.worker_id = worker_id
    event.caller = caller
    event.debounce_until = None if change is None else change.until
    event.replaces_half_done = takes_key and command.on_conflict is OnConflict.REPLACE_HALF_DONE
    if has_conditions:
        _set_first_state(decision, event, command, parents, cause)
    _emit(decision, event, replaced_change)
    return None


def create_cancelled_job(
    decision: Decision, command: Enqueue, job_id: JobId, cause: CancelCause, worker_id: WorkerId | None
) -> None:
    """Create a job as Cancelled. It takes no unique key and waits at no gate, so nothing can refuse it.

    The caller has checked that the id is free, and that the job may join its batch.
    """
    due_time, deadline = _times(decision.now, command, None)
    event = _event_of(decision, command, job_id, due_time, deadline)
    event.worker_id = worker_id
    _set_first_state(decision, event, command, {}, cause)
    _emit(decision, event, None)


# The key


def _with_key_in_use(decision: Decision, command: Enqueue) -> Enqueue:
    """The command with the spelling of its unique key that the holders of that key have."""
    assert command.unique_key is not None  # noqa: S101  the caller has checked it
    key = unique_key_in_use(decision.state, command.target_queue, command.wire_name, command.unique_key)
    return command if key == command.unique_key else replace(command, unique_key=key)


def _take_unique_key(
    decision: Decision, command: Enqueue, job_id: JobId, besides: tuple[Job | None, ...]
) -> EnqueueRefusal | None:
    """Replace the waiting jobs that hold the key of a new job, `besides` some, or return the conflict."""
    assert command.unique_key is not None  # noqa: S101  the caller has checked it
    holders = decision.state.queue(command.target_queue).holders(command.unique_key)
    holders = [holder for holder in holders if all(holder is not job for job in besides)]
    if holders and command.on_conflict is OnConflict.REJECT:
        holder_id = holders[0].job_id
        message = f"{holder_id} has the unique key {command.unique_key!r}"
        is_repeat = why_no_repeat(decision.state, command, holder_id) is None
        return EnqueueRefusal(Result.CONFLICT, message, holder_id, is_repeat)
    half_done_too = command.on_conflict is OnConflict.REPLACE_HALF_DONE
    replace_waiting(decision, holders, job_id, half_done_too=half_done_too)
    return None


def _refreshed(decision: Decision, parents: ParentStates) -> ParentStates:
    """The same parents, with the current states of those that this partition has in memory."""
    jobs, state_of = decision.state.jobs, decision.state.state_as_parent
    return {id_: state_of(jobs[id_]) if id_ in jobs else state for id_, state in parents.items()}


# The times


def _times(now: Instant, command: Enqueue, change: DebouncedChange | None) -> tuple[Instant, Instant | None]:
    """The due time and the deadline of a new job."""
    due_time = now if command.due_time is None else command.due_time
    deadline = command.deadline if command.expires_in is None else later(due_time, command.expires_in)
    if change is not None:  # after the deadline, which must not count from a time in the past
        due_time = min(due_time, change.until)
    return due_time, deadline


# The first state


def _why_it_never_runs(
    now: Instant, command: Enqueue, parents: ParentStates, deadline: Instant | None
) -> CancelCause | None:
    """The terminal cause of a job that can never run; None for all others."""
    for gate in GATES:
        if (cause := gate.failure(command, parents)) is not None:
            return cause
    return DEADLINE_PASSED if deadline is not None and deadline <= now else None


def _set_first_state(
    decision: Decision, event: Enqueued, command: Enqueue, parents: ParentStates, cause: CancelCause | None
) -> None:
    """Make a new job Cancelled if there is a `cause`, or AwaitingParent if it has to wait."""
    if cause is not None:
        event.state = JobState.CANCELLED
        event.terminal_at = decision.now
        event.terminal_cause = cause.text
    elif _must_wait(decision, command, parents):
        event.state = JobState.AWAITING_PARENT
        event.parents_remaining = _count_awaited_parents(command, parents)


def _must_wait(decision: Decision, command: Enqueue, parents: ParentStates) -> bool:
    """Whether a new job waits for an earlier job with its order key, or at a gate."""
    if command.order_key is not None:
        return has_line(decision.state, command.target_queue, command.order_key)
    return any(gate.closes(command, parents) for gate in GATES)


def _count_awaited_parents(command: Enqueue, parents: ParentStates) -> int:
    """How many parents a new job waits for."""
    if not PARENTS.closes(command, parents):
        return 0
    return len([state for state in parents.values() if not state.is_terminal])


# The event


def _event_of(
    decision: Decision, command: Enqueue, job_id: JobId, due_time: Instant, deadline: Instant | None
) -> Enqueued:
    """The event that creates a job as Scheduled. It must be the next event of the decision."""
    event = _new_enqueued(
        at=decision.now,
        partition=decision.state.partition,
        sequence=decision.state.sequence,
        cause_command_id=decision.cause,
        job_id=job_id,
        queue=command.target_queue,
        wire_name=command.wire_name,
        state=SCHEDULED,
        attempt=0,
        ordinal=0,
        due_time=due_time,
        parents_remaining=0,
        terminal_at=None,
        terminal_cause=None,
    )  # a call with more than 15 keywords builds a dict
    event.actor = command.actor
    event.parents = command.parents
    event.mode = command.mode
    event.batch = command.batch
    event.member_of = command.member_of
    event.unvalidated = command.unvalidated
    copy_job_spec(command, event)
    if command.member_of is not None:
        _inherit_from_batch(event, decision.state.jobs.whole(command.member_of))
    event.deadline = deadline
    event.retry, event.pinned_retry = stored_retry(command.retry)
    event.replaces = command.unique_key is not None and command.on_conflict is not OnConflict.REJECT
    if command.signal is not None:
        event.signal = SignalSpec(
            key=command.signal.key or job_id, timeout_seconds=command.signal.timeout_seconds
        )
    return event


def _inherit_from_batch(event: Enqueued, batch: Job) -> None:
    """Give a member the concurrency key of its batch, or else the tag that says for whom it was started."""
    if event.concurrency_key is None:
        event.concurrency_key = batch.concurrency_key
    if event.tags or batch.tags or event.concurrency_key != batch.concurrency_key:
        passed_on = started_for_in(event.tags) or tag_to_pass_on(batch.concurrency_key, batch.tags)
        event.tags = with_started_for(event.tags, event.concurrency_key, passed_on)


def _emit(decision: Decision, event: Enqueued, replaced_change: Job | None) -> None:
    """Create the job, cancel the change that it replaces, and tell the parked claims or its batch."""
    decision.emit(event)
    warn_if_exposed(decision, event)
    if replaced_change is not None:
        cover(decision, replaced_change, decision.state.jobs.whole(event.job_id))
    if event.state is SCHEDULED:
        decision.wake_claims(event.queue)
    elif event.state is JobState.CANCELLED and event.member_of is not None:
        resolve_dependents(decision, decision.state.jobs.whole(event.job_id))


# Limits


def exceeded_limit(command: Enqueue) -> EnqueueRefusal | None:
    """The first limit that a job exceeds."""
    size = len(command.payload)
    if size > MAX_PAYLOAD_BYTES:
        return EnqueueRefusal(
            Result.PAYLOAD_TOO_LARGE,
            f"the payload has {size} bytes of compact JSON; at most {MAX_PAYLOAD_BYTES} are allowed",
        )
    length = len(command.wire_name)
    if length > MAX_WIRE_NAME_CHARS:
        return EnqueueRefusal(
            Result.WIRE_NAME_TOO_LONG,
            f"the wire name has {length} characters; at most {MAX_WIRE_NAME_CHARS} are allowed",
        )
    if len(command.parents) > MAX_PARENTS:
        return EnqueueRefusal(
            Result.TOO_MANY_PARENTS,
            f"the job has {len(command.parents)} distinct parents; at most {MAX_PARENTS} are allowed",
        )
    return None
