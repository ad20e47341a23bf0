"""Steps, the cursor, and the waits of handlers (contract section 3, Steps and Waits).

A sleep, a signal and a timeout are steps too. A name gets one value for good, so whichever comes first wins.
"""

from __future__ import annotations

from typing import Any, Final

from tidelog.core.decision import Decision, Rules
from tidelog.core.entities import Job
from tidelog.core.journal import Journal, sender_of
from tidelog.core.lease import leased_job
from tidelog_events.commands import RecordStep, Report, SignalJob
from tidelog_events.instants import Instant
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.replies import Result, StepReply
from tidelog_events.steps import JobWait, StepKind, StepValue, WaitKind, WaitSpec
from tidelog_events.transitions import JobSignalled, StepRecorded
from tidelog_events.wire import encode


def record_step(decision: Decision, command: RecordStep) -> None:
    """Record the value of a step, if the worker still holds the job and the name has no value."""
    job = leased_job(decision, command.worker_id, command)
    if job is None:
        decision.reply(command, Result.STALE_LEASE, StepReply)
        return
    journal, name = job.journal or Journal(), command.name
    if (stored := journal.steps.get(name)) is not None:
        step = StepValue(name=name, kind=stored.kind, value=stored.value)
        decision.reply(command, Result.DUPLICATE, StepReply, step=step)
    elif (message := journal.exceeded_bound(name, command.value)) is not None:
        decision.reply(command, Result.PAYLOAD_TOO_LARGE, StepReply, message=message)
    else:
        fields = _step_fields(decision, job, name, StepKind.STEP, command.value, command.actor)
        decision.emit(StepRecorded(**fields, worker_id=command.worker_id))
        decision.reply(command, Result.OK, StepReply)


def signal_job(decision: Decision, command: SignalJob) -> None:
    """Store a signal with a job that has not ended. If the job waits for it, it is due now."""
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
    elif job.state.is_terminal:
        decision.reply(command, Result.NOT_WAITING, StepReply)
    elif stored is not None:
        decision.reply(command, Result.DUPLICATE, StepReply)
    elif (message := journal.exceeded_bound(name, command.payload)) is not None:
        decision.reply(command, Result.PAYLOAD_TOO_LARGE, StepReply, message=message)
    else:
        due_time = min(job.due_time, decision.now) if _waits_for(job, name) else None
        fields = _step_fields(decision, job, name, StepKind.SIGNAL, command.payload, command.actor)
        decision.emit(JobSignalled(**fields, due_time=due_time))
        decision.wake_claims(job.queue)
        decision.reply(command, Result.OK, StepReply)


def time_out_signals(decision: Decision, job: Job) -> None:
    """Record the timeouts of a job that are due. A job that waits for one is due at that time anyway."""
    timeouts = {} if job.journal is None else job.journal.timeouts
    for name in [name for name, at in timeouts.items() if at <= decision.now]:
        decision.emit(StepRecorded(**_step_fields(decision, job, name, StepKind.TIMEOUT, NULL)))


def begin_wait(
    decision: Decision, report: Report, job: Job, wait: WaitSpec, end: Instant | None
) -> JobWait | None:
    """The wait of a job that is about to be returned. Records a sleep. None if its step does not fit."""
    journal, kind, name = job.journal or Journal(), wait.kind, wait.name
    until = decision.now if end is None else end
    if name in journal.steps:
        until = decision.now
    elif name is not None:
        value = JsonBytes(encode(until)) if kind is WaitKind.SLEEP else NULL
        if journal.exceeded_bound(name, value) is not None:
            return None
        if kind is WaitKind.SLEEP:
            fields = _step_fields(decision, job, name, StepKind.SLEEP, value, report.actor)
            decision.emit(StepRecorded(**fields, worker_id=report.worker_id))
        else:
            until = journal.timeouts.get(name, until)
    return JobWait(kind=kind, name=name, until=until)


def _waits_for(job: Job, name: str) -> bool:
    return job.wait is not None and job.wait.kind is WaitKind.SIGNAL and job.wait.name == name


def _step_fields(
    decision: Decision, job: Job, name: str, kind: StepKind, value: JsonBytes, actor: str | None = None
) -> dict[str, Any]:
    position = 0 if job.journal is None else len(job.journal.steps)
    return dict(decision.fact_fields(job, actor), position=position, name=name, kind=kind, value=value)


RULES: Final[Rules] = {RecordStep: record_step, SignalJob: signal_job}
