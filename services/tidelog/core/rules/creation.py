"""Creates the job of an enqueue, a follow-up or a call, once its id is free and its parents are known.

A new job is Cancelled if it can never run, AwaitingParent if it has to wait, and otherwise Scheduled.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.job_types import warn_if_exposed
from tidelog.core.rules.batches import may_join
from tidelog.core.rules.debounces import cover, debounced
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
    cause: CancelCause | None = None,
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
        cause: for a placeholder, the cause with which it is created as Cancelled.
    """
    if command.member_of is not None and not may_join(decision, command.member_of, reporter):
        return EnqueueRefusal(Result.BATCH_NOT_OPEN, f"{command.member_of} is not an open batch")
    debounce_until = replaced_change = None
    if command.debounce is not None:
        command, debounce_until, replaced_change = debounced(decision, command, command.debounce)
    elif command.unique_key is not None:
        key = unique_key_in_use(decision.state, command.target_queue, command.wire_name, command.unique_key)
        command = command if key == command.unique_key else replace(command, unique_key=key)
    due_time = decision.now if command.due_time is None else command.due_time
    deadline = command.deadline if command.expires_in is None else later(due_time, command.expires_in)
    if debounce_until is not None:  # after the deadline, which must not count from a time in the past
        due_time = min(due_time, debounce_until)

    # A job that can never run is created as Cancelled, and takes no unique key.
    has_gates = bool(parents) or command.signal is not None or command.batch
    cause = _failure(command, parents) if has_gates else cause
    if cause is None and deadline is not None and deadline <= decision.now:
        cause = DEADLINE_PASSED
    takes_key = command.unique_key is not None and cause is None
    if takes_key:
        if (conflict := _take_unique_key(decision, command, job_id, (reporter, replaced_change))) is not None:
            return conflict
        parents = _refreshed(decision, parents)  # the replacement may have cancelled a parent
        cause = _failure(command, parents)

    event = _event_of(decision, command, job_id, due_time, deadline)
    event.worker_id = worker_id
    event.caller = caller
    if command.member_of is not None and command.concurrency_key is None:
        event.concurrency_key = decision.state.jobs.whole(command.member_of).concurrency_key
    event.debounce_until = debounce_until
    event.replaces_half_done = takes_key and command.on_conflict is OnConflict.REPLACE_HALF_DONE
    if cause is not None:
        event.state = JobState.CANCELLED
        event.terminal_at = decision.now
        event.terminal_cause = cause.text
    elif (has_gates or command.order_key is not None) and _must_wait(decision, command, parents):
        event.state = JobState.AWAITING_PARENT
        event.parents_remaining = _count_awaited_parents(command, parents)
    decision.emit(event)
    warn_if_exposed(decision, event)
    if replaced_change is not None and takes_key:
        cover(decision, replaced_change, decision.state.jobs.whole(job_id))

    if event.state is SCHEDULED:
        decision.wake_claims(event.queue)
    elif cause is not None and command.member_of is not None:
        resolve_dependents(decision, decision.state.jobs.whole(job_id))
    return None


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
    event.deadline = deadline
    event.retry, event.pinned_retry = stored_retry(command.retry)
    event.replaces = command.unique_key is not None and command.on_conflict is not OnConflict.REJECT
    if command.signal is not None:
        event.signal = SignalSpec(
            key=command.signal.key or job_id, timeout_seconds=command.signal.timeout_seconds
        )
    return event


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


def _failure(command: Enqueue, parents: ParentStates) -> CancelCause | None:
    """The terminal cause of a job that can never run; None for all others."""
    for gate in GATES:
        cause = gate.failure(command, parents)
        if cause is not None:
            return cause
    return None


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
