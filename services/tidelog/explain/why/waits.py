"""What `why` says about the inside of a handler: its waits, and the steps that it retries."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from tidelog.explain.repairs import Repairs
from tidelog.explain.why.answer import Reason, ReasonCode
from tidelog.explain.why.calls import awaiting_calls
from tidelog.util.formatting import at, span
from tidelog.util.shell import plain, suggest
from tidelog.values.envelope import Envelope
from tidelog_events.causes import is_unfit_value
from tidelog_events.instants import Instant
from tidelog_events.jsontext import Json
from tidelog_events.record import JobRecord
from tidelog_events.step_notes import OperationKind
from tidelog_events.steps import FAILURE_NAME, JobWait, NamedWait, WaitKind
from tidelog_projections.read.diagnostics import JobDiagnostics
from tidelog_projections.read.program import JobOperation

_MAX_LISTED: Final = 10
"""If a handler has several waits or failing steps at once, only the first ones are listed."""
_NOT_ENCRYPTED: Final = (
    " The job is encrypted, but that command stores the value in plain text. Send a confidential value with "
    "the application's client instead."
)


def waiting(diagnostics: JobDiagnostics, job: JobRecord, wait: JobWait, now: Instant) -> Iterator[Reason]:
    """A reason for the calls of a suspended job, and one for each other wait."""
    if calls := [each for each in wait.named if each.kind is WaitKind.CALL]:
        yield awaiting_calls(diagnostics.calls.children, deadline_before(job, calls[0].until))
    others: Sequence[JobWait | NamedWait] = [wait]  # a snooze has no name
    if wait.named:
        others = [each for each in wait.named if each.kind is not WaitKind.CALL]
    first_sleep = next((each for each in others if each.kind is WaitKind.SLEEP), None)
    remedy = f" To run it now: {suggest('reschedule', job.job_id)}."
    for each in others[:_MAX_LISTED]:
        has_own_end = each.kind is WaitKind.SIGNAL or wait.others
        end = _describe_end(job, each.until if has_own_end else job.due_time, now)
        name = each.name or ""
        if each.kind is WaitKind.SNOOZE:
            yield _snoozed(end, remedy)
        elif each.kind is WaitKind.SIGNAL:
            yield _awaiting_signal(job, name, end)
        else:  # a reschedule ends only the first sleep
            yield _sleeping(diagnostics, name, end, remedy if each is first_sleep else "")


class _WaitEnd(NamedTuple):
    """When a wait ends: as a timestamp for the details of a reason, and as a phrase for its sentence."""

    timestamp: str
    phrase: str


def _describe_end(job: JobRecord, end: Instant, now: Instant) -> _WaitEnd:
    return _WaitEnd(at(end), f"{at(end)}, in {span(now, end)}{deadline_before(job, end)}")


def _snoozed(end: _WaitEnd, remedy: str) -> Reason:
    sentence = f"The handler has snoozed the job until {end.phrase}.{remedy}"
    return Reason(ReasonCode.SNOOZED, sentence, {"due_time": end.timestamp})


def _awaiting_signal(job: JobRecord, name: str, end: _WaitEnd) -> Reason:
    command = suggest("signal-job", job.job_id, name, payload="JSON")
    is_encrypted = Envelope.of_payload(job.payload) is not None
    return Reason(
        ReasonCode.AWAITING_SIGNAL,
        f"The handler waits for the signal {plain(name)!r} until {end.phrase}. To send it, with the "
        f"value that the handler expects: {command}.{_NOT_ENCRYPTED if is_encrypted else ''}",
        {"name": name, "timeout_at": end.timestamp},
    )


def _sleeping(diagnostics: JobDiagnostics, name: str, end: _WaitEnd, remedy: str) -> Reason:
    """A sleep is the handler's own, the pause before the next try of a step, or the timeout of a call."""
    details: dict[str, Json] = {"name": name, "due_time": end.timestamp}
    operations = {each.name: each for each in diagnostics.operations}
    pause = FAILURE_NAME.fullmatch(name)
    operation = operations.get(pause["step"]) if pause else None
    if operation is None:
        sentence = f"The handler sleeps in {plain(name)!r} until {end.phrase}.{remedy}"
    elif operation.kind == OperationKind.STEP:
        sentence = f"{_failure(operation)} The next try is due at {end.phrase}.{remedy}"
        details |= _details(operation)
    else:
        sentence = f"The call {plain(operation.name)!r} times out at {end.phrase}."
    return Reason(ReasonCode.SLEEPING, sentence, details)


def failing_steps(diagnostics: JobDiagnostics, told: Sequence[Reason]) -> Iterator[Reason]:
    """A reason for each step that is being retried, unless an earlier reason has its error."""
    names = [reason.details["step"] for reason in told if "step" in reason.details]
    failing = [each for each in diagnostics.operations if each.is_open and each.error]
    for each in [each for each in failing if each.name not in names][: _MAX_LISTED - len(names)]:
        yield Reason(ReasonCode.STEP_FAILING, f"{_failure(each)} It is being retried.", _details(each))


def _failure(step: JobOperation) -> str:
    error = f": {plain(step.error).rstrip('.')}" if step.error else ""
    return f"The step {plain(step.name)!r} failed at try {step.failed_tries}{error}."


def _details(step: JobOperation) -> dict[str, Json]:
    return {"step": step.name, "failed_tries": step.failed_tries, "last_error": step.error}


def wrong_signal(diagnostics: JobDiagnostics, cause: str | None) -> JobOperation | None:
    """The signal whose payload does not fit its type, if a worker has refused the job for that cause."""
    signals = (each for each in diagnostics.operations if each.kind == OperationKind.SIGNAL)
    return next((each for each in signals if is_unfit_value(cause, each.name)), None)


def waiting_again(repairs: Repairs, job: JobRecord, signal: JobOperation, lead: str, then: str = "") -> str:
    """How a job can wait for a signal again, between `lead` and `then`. If it cannot, how to start over."""
    repair = repairs.requeue(from_step=signal.name)
    if repair.obstacle:
        return f" {repair.obstacle} {repairs.rerun().advice('start over', suggest('rerun', job.job_id))}"
    return f" {lead} {suggest('requeue', job.job_id, from_step=signal.name)}. {repair}".rstrip() + then


def repairs_of(diagnostics: JobDiagnostics, job: JobRecord) -> Repairs:
    """The repairs of the job that was diagnosed."""
    return Repairs(job, diagnostics.operations, may_lack_steps=diagnostics.may_lack_steps)


def deadline_before(job: JobRecord, start: Instant) -> str:
    """A clause about the deadline, if the job cannot wait until `start`."""
    if job.deadline is None or job.deadline > start:
        return ""
    # A job that has run may have recorded steps, and is then dead-lettered.
    return (
        f", but the job will {'end' if job.attempt else 'be cancelled'} at its deadline, {at(job.deadline)}"
    )
