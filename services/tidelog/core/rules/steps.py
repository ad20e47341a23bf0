"""Steps, the cursor, and the waits of handlers (docs/protocol/steps.md).

A sleep, a signal and a timeout are steps too. The value of a name is recorded once and never changes, so
whichever comes first wins.
"""

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from operator import attrgetter
from typing import Any, Final, TypeAlias

from msgspec import UNSET
from msgspec.structs import replace

from tidelog.core.decision import Decision, Rules
from tidelog.core.plain_signals import exposed_job, refuse_plain_signal
from tidelog.core.rules.lease import leased_job
from tidelog.core.state.entities import Job
from tidelog.core.state.journal import SHORTEST_FAILURE, Journal, sender_of
from tidelog_events.calls import Child
from tidelog_events.commands import PollSteps, RecordStep, Report, ReturnedOutcome, SignalJob, StepCommand
from tidelog_events.instants import LAST_INSTANT, SECOND, Instant, Micros, later, parse_instant
from tidelog_events.jsontext import JsonBytes, loads
from tidelog_events.replies import Result, StepReply
from tidelog_events.states import REQUEUEABLE_STATES
from tidelog_events.steps import (
    MAX_WAIT_NAMES_BYTES,
    OWN_KINDS,
    JobWait,
    NamedWait,
    StepKind,
    StepMark,
    WaitKind,
    WaitSpec,
)
from tidelog_events.transitions import JobSignalled, StepRecorded, StepsDropped
from tidelog_events.wire import derive, encode

StepRefusal: TypeAlias = tuple[Result, str]
_BACKLOG_PAUSE: Final = Micros(SECOND // 2)


def poll_steps(decision: Decision, command: PollSteps) -> None:
    """Tell a worker what its job has recorded from outside, since the worker's last record."""
    if (job := _held_job(decision, command)) is not None:
        if command.wait_ends is not None:
            job.wait_ends = command.wait_ends or None
            decision.state.jobs.changed[job.job_id] = None
            decision.size += job.size
        reply_with_news(decision, command, job, Result.OK, None)


def reply_with_news(
    decision: Decision, command: StepCommand, job: Job, result: Result, name: str | None, **fields: Any
) -> None:
    """Reply with what the worker has missed just before the step `name`, or at the end of the steps."""
    if job.journal is not None:
        fields["missed"] = job.journal.missed_before(name, job.attempt)
        fields["followed"] = (
            None if command.follows is None else job.journal.position_from_end(command.follows)
        )
    decision.reply(command, result, StepReply, **fields)


def _has_step(job: Job, name: str) -> bool:
    step = None if job.journal is None else job.journal.steps.get(name)
    return step is not None and step.kind is StepKind.STEP


def _held_job(decision: Decision, command: StepCommand) -> Job | None:
    """Check the fence and the step before, and drop the steps that the command names. Replies if it fails."""
    if (job := leased_job(decision, command.worker_id, command)) is None:
        decision.reply(command, Result.STALE_LEASE, StepReply)
    elif command.follows is not None and not _has_step(job, command.follows):
        decision.reply(command, Result.STEP_MISSING, StepReply, message=f"the job lacks {command.follows}")
        return None
    elif command.drops and job.journal is not None and (positions := job.journal.droppable(command.drops)):
        fields = decision.fact_fields(job, command.actor)
        decision.emit(StepsDropped(**fields, worker_id=command.worker_id, dropped_steps=positions))
    return job


def new_step(decision: Decision, command: RecordStep) -> Job | None:
    """The job, if the worker still holds it and the name has no value. Otherwise replies."""
    if (job := _held_job(decision, command)) is None:
        return None
    if job.journal is not None and (stored := job.journal.steps.get(command.name)) is not None:
        if command.kind is StepKind.CALL and stored.child is None:  # the worker would wait for no child
            decision.reply(command, Result.CALL_REFUSED, StepReply, message=f"{command.name} is taken")
            return None
        _cancel_calls(decision, command, job)
        step = next(each for each in job.journal.values() if each.name == command.name)
        reply_with_news(decision, command, job, Result.DUPLICATE, command.name, step=step)
        return None
    return job


def record_value(
    decision: Decision, command: RecordStep, job: Job, value: JsonBytes, child: Child | None = None
) -> StepRefusal | None:
    """Record a new step, unless it does not fit. A call also needs room for its end."""
    journal, name = job.journal or Journal(), command.name
    if job.cancel_requested and StepMark.NO_RETURN in command.marks:
        return Result.CANCELLATION_REQUESTED, "the cancellation came before this point of no return"
    values = (
        {name: value} if child is None else {name: value, name.replace("call", "ended", 1): SHORTEST_FAILURE}
    )
    if (message := journal.exceeded_bound(values, child, command.marks)) is not None:
        return Result.PAYLOAD_TOO_LARGE, message
    fields = step_fields(decision, job, name, command.kind, value, command.actor)
    if command.kind in OWN_KINDS or not fields["handler_version"]:
        fields["handler_version"] = command.handler_version or UNSET
    fields["marks"], fields["notes"] = command.marks or UNSET, command.notes
    decision.emit(StepRecorded(**fields, worker_id=job.lease_owner, child=child or UNSET))
    _cancel_calls(decision, command, job)
    return None


def _cancel_calls(decision: Decision, command: RecordStep, job: Job) -> None:
    if command.cancels:
        calls = job.open_calls()
        cancelled = {name: calls[name] for name in command.cancels if name in calls}
        is_final = StepMark.RACE in command.marks and StepMark.RAISED not in command.marks
        decision.cancel_children(job, cancelled, have_lost=is_final)


def signal_job(decision: Decision, command: SignalJob) -> None:
    """Store a signal with a job that may still run. If the job waits for it, it is due now."""
    state, name = decision.state, command.name
    if state.hold(command.job_id, command):
        return
    job = state.jobs.load(command.job_id)
    if job is None:
        decision.reply(command, Result.NOT_WAITING, StepReply)
        return
    if not state.has_backlog:
        time_out_signals(decision, job)  # its timer may not have fired yet
    journal = job.journal or Journal()
    stored = journal.steps.get(name)
    if stored is not None and stored.sender is not None and stored.sender == sender_of(command.command_id):
        decision.reply(command, Result.OK, StepReply)
    elif (job.state.is_terminal and job.state not in REQUEUEABLE_STATES) or job.is_undoing:
        decision.reply(command, Result.NOT_WAITING, StepReply)
    elif stored is not None:
        decision.reply(command, Result.DUPLICATE, StepReply)
    elif exposed_job(command, [job]) is not None:
        refuse_plain_signal(decision, command, job)
    elif (message := journal.exceeded_bound({name: command.payload})) is not None:
        decision.reply(command, Result.PAYLOAD_TOO_LARGE, StepReply, message=message)
    else:
        due_time = min(job.due_time, decision.now) if ends_wait(job, name) else None
        fields = step_fields(decision, job, name, StepKind.SIGNAL, command.payload, command.actor)
        decision.emit(JobSignalled(**fields, due_time=due_time))
        decision.wake_claims(job.queue)
        decision.reply(command, Result.OK, StepReply)


def time_out_signals(decision: Decision, job: Job) -> None:
    """Record the timeouts and sleeps that are due. A job that waits for one becomes due by itself.

    The timeout of a call cancels its child at once, since the caller may have to wait long for a lease.
    """
    if (journal := job.journal) is None:
        return
    for wait in journal.open_waits():
        if wait.until <= decision.now:
            decision.emit(StepRecorded(**step_fields(decision, job, wait.name, *wait.ending())))
            if (call := journal.call_limited_by(wait)) is not None and (child := journal.child_of(call)):
                decision.cancel_children(job, {call: child})


def begin_wait(
    decision: Decision,
    report: Report,
    job: Job,
    row: ReturnedOutcome,
    wait: WaitSpec,
    next_calls: Iterable[str],
) -> JobWait | str:
    """The wait of a job that is about to be returned, or why it does not fit.

    A single sleep is recorded now, since only its end makes the job due. A sleep beside other waits is
    recorded when it ends, so that the order of the steps tells which wait came first.
    """
    until = decision.now if row.next_due is None else row.next_due
    if wait.name is None:
        return JobWait(kind=wait.kind, name=None, until=until)
    if sum(len(encode(each.name)) for each in wait.others or ()) > MAX_WAIT_NAMES_BYTES:
        return f"its waits and calls have over {MAX_WAIT_NAMES_BYTES} bytes of names. Use shorter names"
    journal = job.journal or Journal()
    asked = NamedWait(kind=wait.kind, name=wait.name, until=until), *(wait.others or ())

    # A wait that the journal knows keeps its end, and a recorded one is over.
    ends = journal.timeouts | journal.sleeps | dict.fromkeys(journal.steps, decision.now)
    ends |= _ends_of_calls(journal, asked, next_calls, decision.now, all_calls=bool(wait.all_calls))
    waits = [replace(each, until=ends.get(each.name, each.until)) for each in asked]
    waits.sort(key=attrgetter("until"))
    first, *others = waits

    unrecorded = [each for each in waits if each.name not in journal.steps and each.kind is not WaitKind.CALL]
    if unrecorded:
        if bound := journal.exceeded_bound({each.name: each.ending()[1] for each in unrecorded}):
            return bound
        if not others and first.kind is WaitKind.SLEEP:
            _record_sleep(decision, report, job, first, row.handler_version)
    return derive(JobWait, first, others=tuple(others) or UNSET, all_calls=wait.all_calls or UNSET)


def due_time_of(decision: Decision, job: Job, wait: JobWait) -> Instant:
    """When a job that begins a wait is due.

    While no wait times out, a job whose wait has ended would only wait again, so it must not run in a loop.
    """
    if wait.until > decision.now or not decision.state.has_backlog:
        return wait.until
    steps = () if job.journal is None else job.journal.steps
    ended = (each for each in wait.named if each.until <= decision.now)
    if wait.name is None or any(each.kind is WaitKind.CALL or each.name in steps for each in ended):
        return wait.until
    return later(decision.now, _BACKLOG_PAUSE)


def _ends_of_calls(
    journal: Journal, waits: Iterable[NamedWait], next_calls: Iterable[str], now: Instant, *, all_calls: bool
) -> dict[str, Instant]:
    """When each wait for a call ends: now if the call has ended, and otherwise at no fixed time."""
    calls = [each.name for each in waits if each.kind is WaitKind.CALL]
    if not calls:
        return {}
    ends = {name: LAST_INSTANT if name in journal.calls else now for name in calls}
    ends |= dict.fromkeys(next_calls, LAST_INSTANT)
    has_open_call = not journal.calls.keys().isdisjoint(calls)
    if all_calls and has_open_call:  # outputs alone end nothing yet
        ends |= {name: LAST_INSTANT for name in calls if journal.has_output(name)}
    return ends


def _record_sleep(
    decision: Decision, report: Report, job: Job, sleep: NamedWait, handler_version: int | None
) -> None:
    fields = step_fields(decision, job, sleep.name, *sleep.ending(), report.actor)
    fields["handler_version"] = fields["handler_version"] or handler_version or UNSET
    decision.emit(StepRecorded(**fields, worker_id=report.worker_id))


def end_of_sleep(job: Job, kept_steps: int | None) -> Instant | None:
    """The end of a sleep that the job began in its last attempt, if a requeue keeps it.

    The next attempt treats the sleep as over, even if a deadline or a cancellation interrupted it.
    """
    journal = job.journal or Journal()
    steps = islice(journal.steps.values(), journal.inherited, kept_steps)
    sleeps = (step for step in steps if step.kind is StepKind.SLEEP and step.attempt == job.attempt)
    return max((end for step in sleeps if (end := _instant(step.value)) is not None), default=None)


def _instant(value: JsonBytes) -> Instant | None:
    """The end of a recorded sleep. None if a worker recorded a value that is encrypted or not a time."""
    with suppress(ValueError):
        return parse_instant(str(loads(value)))
    return None


def ends_wait(job: Job, name: str, *, is_output: bool = False) -> bool:
    """Whether a signal or the end of a call, which is about to be recorded, makes a job due."""
    if job.wait is None or job.journal is None:
        return False
    kinds = {each.name: each.kind for each in job.wait.named}
    if is_output and job.wait.all_calls and (kinds.keys() & job.journal.calls.keys()) - {name}:
        return False
    names = name, job.journal.ended_call(name) or name  # a signal may have the name of a call's failure
    return any(kinds.get(each) in (WaitKind.SIGNAL, WaitKind.CALL) for each in names)


def step_fields(
    decision: Decision, job: Job, name: str, kind: StepKind, value: JsonBytes, actor: str | None = None
) -> dict[str, Any]:
    """The fields of the event that records the next step of a job. The end of a wait has its version."""
    journal = job.journal or Journal()
    fields = dict(decision.fact_fields(job, actor), handler_version=journal.wait_versions.get(name, UNSET))
    return dict(fields, position=len(journal.steps), name=name, kind=kind, value=value)


RULES: Final[Rules] = {SignalJob: signal_job, PollSteps: poll_steps}
