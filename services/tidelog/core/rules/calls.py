"""Calls: a job starts a child, and gets its end as a step (docs/protocol/steps.md).

The two sides talk only in messages, even within a partition. `Decision.emit` sends those that follow from the
end of a job, so no way of ending can leave the other side waiting.
"""

from collections import deque
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from tidelog.core.decision import Decision, Rules
from tidelog.core.messages import CancelChild, ChildEnded, StartChild
from tidelog.core.rules.control import request_cancellation, requeue_job
from tidelog.core.rules.creation import create_job, exceeded_limit
from tidelog.core.rules.dependencies import resolve_dependents
from tidelog.core.rules.followups import parse_entry, read_entry, reason_of
from tidelog.core.rules.repeats import why_no_repeat
from tidelog.core.rules.steps import (
    StepRefusal,
    ends_wait,
    new_step,
    record_value,
    reply_with_news,
    step_fields,
)
from tidelog.core.state.entities import Job
from tidelog.core.state.journal import SHORTEST_FAILURE, Journal, StoredStep
from tidelog.core.state.partition import PartitionState
from tidelog_events.bounds import (
    MAX_CALL_CAUSE_BYTES,
    MAX_CALL_DEPTH,
    MAX_CALL_NAME_CHARS,
    MAX_NEXT_CALLS_BYTES,
    cut_text,
)
from tidelog_events.calls import Caller, CallFailure, Child
from tidelog_events.causes import CancelCause, CancelKind, is_unstored_success
from tidelog_events.commands import Cancel, Enqueue, RecordStep, Report, ReturnedOutcome
from tidelog_events.fields import InvalidValue
from tidelog_events.instants import LAST_INSTANT
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.replies import Result, StepReply
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.steps import CALL_NAME, StepKind, TryName, WaitKind, last_try
from tidelog_events.transitions import JobSignalled, StepRecorded
from tidelog_events.wire import decode, derive, encode

_MAX_CALL_STEP_BYTES: Final = 4_096
"""No step of a call is larger, apart from an output or a cause."""
_MAX_KEPT_CALLS_BYTES: Final = 16 * 1024 * 1024
"""The `next_calls` of all callers of a partition."""

# The caller's side


def record_step(decision: Decision, command: RecordStep) -> None:
    """Record the value of a step or begin a call, if the worker holds the job and the name has no value."""
    if (job := new_step(decision, command)) is None:
        return
    if command.kind is StepKind.CALL:
        refusal = _begin_call(decision, command, job)
    else:
        refusal = record_value(decision, command, job, command.value)
    if refusal is not None:
        decision.reply(command, refusal[0], StepReply, message=refusal[1])
    else:
        reply_with_news(decision, command, job, Result.OK, command.name)


def next_calls_of(report: Report, row: ReturnedOutcome, job: Job) -> dict[str, RecordStep]:
    """The commands that begin the `next_calls` of a row, by the names of the calls.

    There are none unless the job waits for them and only for calls, of which one is open.
    """
    if not row.next_calls or row.wait is None or job.journal is None:
        return {}
    kinds = {row.wait.name: row.wait.kind} | {each.name: each.kind for each in row.wait.others or ()}
    if (
        set(kinds.values()) != {WaitKind.CALL}
        or kinds.keys().isdisjoint(job.journal.calls)
        or any(
            each.name not in kinds or each.name in job.journal.steps or job.journal.child_of(each.name)
            for each in row.next_calls
        )
        or sum(len(each.value) for each in row.next_calls) > MAX_NEXT_CALLS_BYTES
    ):
        return {}
    fields = {
        "job_id": job.job_id,
        "worker_id": report.worker_id,
        "attempt": job.attempt,
        "kind": StepKind.CALL,
    }
    return {
        each.name: derive(RecordStep, each, name=TryName.CALL.of(each.name, 1), **fields)
        for each in row.next_calls
    }


def keep_next_calls(decision: Decision, job: Job, calls: dict[str, RecordStep]) -> None:
    """The job has begun its wait. Outputs that its worker had not seen free their places at once."""
    if job.wait is not None and job.journal is not None:
        _make_room_for_calls(decision.state, sum(len(each.value) for each in calls.values()))
        decision.state.next_calls[job.job_id] = deque(calls.values())
        for each in job.wait.named:
            if job.journal.has_output(each.name) and (command := _next_call(decision, job, each.name, 0)):
                _begin_call(decision, command, job)


def _make_room_for_calls(state: PartitionState, size: int) -> None:
    """Forget all next calls if they take too much memory. The handlers begin them, as after a takeover."""
    if state.next_calls_bytes > _MAX_KEPT_CALLS_BYTES:
        state.next_calls_bytes = sum(len(one.value) for each in state.next_calls.values() for one in each)
        if state.next_calls_bytes > _MAX_KEPT_CALLS_BYTES // 2:
            state.next_calls, state.next_calls_bytes = {}, 0
    state.next_calls_bytes += size


def _next_call(decision: Decision, job: Job, ended: str, output_bytes: int) -> RecordStep | None:
    """Take the call that follows an output, if it is sure to begin. Otherwise the handler has to decide."""
    calls, journal = decision.state.next_calls.get(job.job_id), job.journal
    if not calls or journal is None or job.wait is None or all(each.name != ended for each in job.wait.named):
        return None
    command = calls.popleft()
    name, enqueue = command.name.partition(":")[2], _child_in(decision.state, command.value)
    is_sure = (
        job.wait.until == job.due_time == LAST_INSTANT
        and not job.paused
        and journal.has_room(steps=3, size=output_bytes + 3 * _MAX_CALL_STEP_BYTES)
        and journal.steps.keys().isdisjoint((command.name, TryName.ENDED.of(name, 1)))
        and len(name) <= MAX_CALL_NAME_CHARS
        and not CALL_NAME.fullmatch(name)
        and isinstance(enqueue, Enqueue)
        and enqueue.job_id is not None
        and _refusal(job.as_caller(name, decision.state.sequence), enqueue) is None
    )
    if not is_sure:
        calls.clear()
    return command if is_sure else None


def _child_in(state: PartitionState, value: JsonBytes) -> Enqueue | str | None:
    """The enqueue of a call's child, or why it does not fit its job type. None if it is invalid."""
    try:
        enqueue = read_entry(state, value)
    except InvalidValue as error:
        return reason_of(error)
    if (
        enqueue is not None
        and enqueue.debounce is not None
        and (parse_entry(value) or enqueue).debounce is None
    ):
        return 'its job type declares a debounce, but a call needs a run of its own. Name that in "without"'
    return enqueue


def _begin_call(decision: Decision, command: RecordStep, job: Job) -> StepRefusal | None:
    parts, journal = CALL_NAME.fullmatch(command.name), job.journal or Journal()
    name = command.name if parts is None else parts["step"]
    enqueue = _child_in(decision.state, command.value)
    number = last_try(name, journal.steps)
    refusal: str | None
    if command.name != TryName.CALL.of(name, number + 1) or len(name) > MAX_CALL_NAME_CHARS:
        refusal = f"its step must be named call#<next number>:<at most {MAX_CALL_NAME_CHARS} characters>"
    elif CALL_NAME.fullmatch(name):
        refusal = "its name has the form of a step of another call"
    elif name in journal.calls:
        refusal = "its last try has not ended"
    elif isinstance(enqueue, str):
        refusal = enqueue
    elif enqueue is None or enqueue.job_id is None:
        refusal = "its value must have the fields of a valid enqueue, with a job_id"
    else:
        child = Child(job_id=enqueue.job_id, wire_name=enqueue.wire_name, began=decision.state.sequence)
        child = replace(child, digest=command.digest or UNSET)
        child, last = _earlier(journal.steps.get(TryName.ENDED.of(name, number)), child)
        caller = job.as_caller(name, child.began)
        if (refusal := _refusal(caller, enqueue)) is None:
            # The child of the last try may have succeeded just now. The call then has its output already.
            if (
                unfit := record_value(decision, command, job, NULL, child)
            ) is None and name not in journal.steps:
                decision.state.jobs.changed[job.job_id] = None  # a restore finds open calls in the entries
                enqueue = replace(enqueue.written_at(decision.now), actor=command.actor)
                fields = decision.call_fields(caller, child.job_id)
                decision.tell(StartChild(**fields, command=enqueue, worker_id=job.lease_owner, last=last))
            return unfit
    return Result.CALL_REFUSED, refusal


def _earlier(end: StoredStep | None, new: Child) -> tuple[Child, CallFailure | None]:
    """The child of the last try and its failure, if it was created as the same job. Otherwise the new one."""
    if end is None or end.child is None or replace(end.child, began=new.began, digest=new.digest) != new:
        return new, None
    failure = decode(CallFailure, end.value)
    return (new, None) if failure.state is None else (end.child, failure)


def _refusal(caller: Caller, enqueue: Enqueue) -> str | None:
    """Why no child can come of a valid enqueue, or why it could never end."""
    if (exceeded := exceeded_limit(enqueue)) is not None:
        return exceeded.message
    if enqueue.parents or enqueue.batch:
        return "a child cannot have parents, or be a batch"
    if caller.depth > MAX_CALL_DEPTH:
        return f"calls are nested {MAX_CALL_DEPTH} deep already, which is the limit"
    if (enqueue.target_queue, enqueue.order_key) in caller.order_keys:
        return (
            f"the child would wait forever for the order key {enqueue.order_key!r} in the queue "
            f"{enqueue.target_queue}, which this job or one of its callers holds. Leave the key out, "
            "or pass order_key=False if the job type declares it"
        )
    return None


def child_ended(decision: Decision, message: ChildEnded) -> None:
    """Record the end of a child, if its caller may still run. If that ends its wait, the caller is due."""
    job, name = decision.state.jobs.find(message.caller.job_id, message.caller.sequence), message.caller.name
    if job is None or not job.may_run or (journal := job.journal) is None or name in journal.steps:
        return
    if (child := journal.child_of(name)) is None or child.began != message.caller.began:
        return  # a requeue has dropped the call
    if message.is_cancellable and job.is_undoing and (name, child) in journal.unfinished_children():
        decision.give_up(job, [(name, child)])  # it has failed before it could be cancelled
        return
    decision.size += job.size
    failure, output = message.failure, message.output
    if journal.undos.is_call(name):  # nobody reads its output, which would take the room of other undos
        output = NULL
        failure = None if failure and failure.lost and is_unstored_success(failure.cause) else failure
    if failure is None and (bound := journal.exceeded_bound({name: output}, child)) is not None:
        cause = f"its output does not fit: {bound}"
        failure = CallFailure(state=JobState.SUCCEEDED, cause=cause, lost=True, has_worked=True)
    if failure is None:  # also after a failure: an operator has requeued the child, which may be purged soon
        step, kind, value = name, StepKind.OUTPUT, output
    elif name in journal.calls:
        step, kind = TryName.ENDED.of(name, journal.calls[name]), StepKind.CALL_FAILED
        value = JsonBytes(encode(replace(failure, cause=cut_text(failure.cause or "", MAX_CALL_CAUSE_BYTES))))
        if journal.exceeded_bound({step: value}, child) is not None:
            value = JsonBytes(encode(replace(failure, cause=None)))
            assert len(value) <= len(SHORTEST_FAILURE)  # noqa: S101  the call has reserved this room
    else:
        return
    fields = step_fields(decision, job, step, kind, value)
    fields["child"] = child
    if failure is None and (following := _next_call(decision, job, name, len(value))):
        decision.emit(StepRecorded(**fields))
        _begin_call(decision, following, job)
    elif ends_wait(job, name, is_output=failure is None):
        decision.emit(JobSignalled(**fields, due_time=min(job.due_time, decision.now)))
        decision.wake_claims(job.queue)
    elif job.state.is_terminal:  # the entry of an ended job is never deferred
        decision.emit(JobSignalled(**fields))
    else:
        decision.emit(StepRecorded(**fields))


# The child's side


def start_child(decision: Decision, message: StartChild) -> None:
    """Create a child. If it exists from an earlier try, requeue it, or tell the caller how it has ended."""
    state, command, job_id = decision.state, message.command, message.child_id
    failure, last = None, message.last
    if (child := _child(decision, message)) is not None and message.gives_up:
        _give_up(decision, message, child)
    elif child is not None:
        hindrance = None
        if command is not None and child.state.is_terminal and child.may_run:
            hindrance = requeue_job(decision, child, command, None)
        if child.state.is_terminal:
            decision.tell_caller(child, message.caller, hindrance and f"it was not requeued: {hindrance}")
    elif command is None:
        failure = CallFailure(cause="it was purged or lost", lost=True)
    elif job_id in state.jobs or job_id in state.pending or (state.was_purged(job_id) and last is None):
        cause = why_no_repeat(state, command, job_id) or "another job has its id, or had it"
        failure = CallFailure(cause=cause, lost=True)
    elif last is not None and last.has_worked:
        cause = "it has done work, and was purged. Another requeue runs it again from its start"
        failure = CallFailure(state=last.state, cause=cause, lost=True)
    elif refusal := create_job(
        decision, command, job_id, {}, worker_id=message.worker_id, caller=message.caller
    ):
        failure = CallFailure(cause=refusal.message)
    if failure is not None:
        decision.tell(ChildEnded(**decision.call_fields(message.caller, job_id), failure=failure))


def _give_up(decision: Decision, message: StartChild, child: Job) -> None:
    """Cancel a child permanently. The caller waits for a dead letter whose undos need an operator."""
    if child.state not in REQUEUEABLE_STATES or child.purge_requested:
        if child.state.is_terminal:
            decision.tell_caller(child, message.caller)
    elif not child.is_undoing:
        requeue_job(decision, child, Cancel(job_id=child.job_id), None)
    cancel_child(decision, message)
    if child.journal is not None and child.state is not JobState.SUCCEEDED and not child.undos.are_unfinished:
        decision.give_up(child, child.journal.unfinished_children())


def cancel_child(decision: Decision, message: StartChild | CancelChild) -> None:
    """Cancel a child that has not ended, since nobody waits for it any more."""
    child = _child(decision, message)
    if child is None or child.state.is_terminal:
        return
    if isinstance(message, CancelChild) and message.has_lost:
        child.has_lost_race = True
        decision.state.jobs.changed[child.job_id] = None
    if child.state is not JobState.LEASED:
        decision.cancel(child, CancelCause(CancelKind.CALLER_ENDED, message.caller.job_id))
        resolve_dependents(decision, child)
    elif not child.cancel_requested:
        request_cancellation(decision, child, None)


def _child(decision: Decision, message: StartChild | CancelChild) -> Job | None:
    job = decision.state.jobs.load(message.child_id)
    return job if job is not None and job.caller == message.caller else None


RULES: Final[Rules] = {RecordStep: record_step}
