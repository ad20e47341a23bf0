"""How a job ended, and what can still be done with it."""

from typing import Final

from tidelog.explain.repairs import JobRepair, Repairs
from tidelog.explain.why.answer import Reason, ReasonCode
from tidelog.explain.why.calls import named
from tidelog.explain.why.waits import repairs_of, waiting_again, wrong_signal
from tidelog.util.formatting import at, by, optional, when
from tidelog.util.shell import plain, suggest
from tidelog_events.causes import (
    CancelCause,
    CancelKind,
    is_call_failure,
    is_erasure,
    is_signal_timeout,
    is_unfinished_at_deadline,
    lease_expired,
)
from tidelog_events.instants import Instant
from tidelog_events.jsontext import Json
from tidelog_events.record import JobRecord
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_projections.read.archive import ArchivedJob
from tidelog_projections.read.diagnostics import JobDiagnostics
from tidelog_projections.read.program import OperationState

_BECAUSE: Final = {
    CancelKind.PARENT_FAILURE: "a parent ended as {}",
    CancelKind.NO_PARENT_FAILED: "no parent failed, and the job was to run after a failure",
    CancelKind.MEMBER_FAILURE: "a member ended as {}",
    CancelKind.NO_MEMBER_FAILED: "no member failed, and the batch was to run after a failure",
    CancelKind.REPLACED: "a job with the same unique key replaced it: {}",
    CancelKind.DEADLINE_PASSED: "its deadline passed",
    CancelKind.CALLER_ENDED: "its caller {} no longer waits for it",
    CancelKind.REFUSED: "it stands for a job that was refused: {}",
}


def ended(diagnostics: JobDiagnostics, job: JobRecord, now: Instant) -> Reason:
    """The reason of a job in a terminal state."""
    return Reason(
        ReasonCode.ENDED, _end_of(job) + _advice(diagnostics, job, now) + expiry_hint(job), _details(job)
    )


def purged(archived: ArchivedJob) -> Reason:
    """The reason of a job that only the archive has."""
    job, purged_at = archived.record, at(archived.purged_at)
    return Reason(
        ReasonCode.PURGED,
        f"{_end_of(job)} It was purged at {purged_at}. To run it again, enqueue a new job.",
        {**_details(job), "purged_at": purged_at},
    )


def traceback_hint(diagnostics: JobDiagnostics, job: JobRecord) -> str:
    """How to see the traceback of the last failed attempt, if it has one."""
    error = diagnostics.last_error
    has_traceback = error is not None and error.traceback is not None
    return f" To see the traceback: {suggest('job', job.job_id)}." if has_traceback else ""


def expiry_hint(job: JobRecord) -> str:
    """The setting that would have saved a job whose worker died during its last attempt."""
    if job.terminal_cause != lease_expired(job.attempt, is_last=True):
        return ""
    return (
        f" To let such jobs survive their worker, set Retry({job.retry.max_attempts}, max_expiries=3). "
        'For a task of Django, that is "RETRY" in the "OPTIONS" of TASKS.'
    )


def cancelled_because(text: str) -> str | None:
    """A terminal cause in words, if the engine itself cancelled the job."""
    cause = CancelCause.parse(text)
    return _BECAUSE[cause.kind].format(cause.detail) if cause.is_automatic else None


def _end_of(job: JobRecord) -> str:
    """`Cancelled by ann at 2026-01-31T09:00:00Z.`"""
    moment = when(job.terminal_at)
    cause = plain(job.terminal_cause or "").rstrip(".")
    because = cancelled_because(cause)
    if job.state is JobState.CANCELLED and because is not None:
        return f"Cancelled{moment} because {because}."
    if job.state is JobState.CANCELLED:
        return f"Cancelled{by(CancelCause.parse(cause).detail)}{moment}."
    return f"{job.state}{moment}{f': {cause}' if cause else ''}."


def _details(job: JobRecord) -> dict[str, Json]:
    return {
        "state": job.state.value,
        "terminal_at": optional(job.terminal_at),
        "terminal_cause": job.terminal_cause,
    }


def _advice(diagnostics: JobDiagnostics, job: JobRecord, now: Instant) -> str:
    if (run := diagnostics.covering.get(job.job_id)) is not None:
        return f" The job {run.job_id} ({run.state}) covers this change. Next: {suggest('why', run.job_id)}."
    repairs = repairs_of(diagnostics, job)
    if job.state is JobState.QUARANTINED and is_erasure(job.terminal_cause):
        purge = (
            suggest("purge", job.job_id, drop_undos=True)
            if repairs.undos.pending
            else suggest("purge", job.job_id)
        )
        return f" No worker can read it any more. {repairs.purge(drop_undos=True).advice('delete it', purge)}"
    if repairs.undoing:
        undos = [
            each for each in diagnostics.calls.children if each.state and repairs.undos.is_call(each.name)
        ]
        look = f" Next: {suggest('why', undos[0].job_id)}." if undos else ""
        again = repairs.requeue().advice("try again after a fix", suggest("requeue", job.job_id))
        return f" {repairs.undoing}{look} {again}"
    if diagnostics.is_superseded and job.caller is None and not repairs.undos.pending:
        return (
            f"{traceback_hint(diagnostics, job)} A newer job with its unique key has superseded it, so a "
            "requeue could overwrite that job's work with older arguments. To delete it: "
            f"{suggest('purge', job.job_id)}."
        )
    advice = _going_forward(diagnostics, job, repairs)
    if repairs.undos.pending:
        advice += f" {repairs.cancel().advice('go back instead', suggest('cancel', job.job_id))}"
        if job.deadline is not None and job.deadline > now:
            advice += f" Repair it before {at(job.deadline)}, when its deadline may start the undos."
    return advice


def _going_forward(diagnostics: JobDiagnostics, job: JobRecord, repairs: Repairs) -> str:
    """The requeue comes first whenever the engine accepts it, since every other repair may repeat work."""
    advice = _first_advice(diagnostics, job, repairs)
    if job.state in REQUEUEABLE_STATES:
        topmost = diagnostics.calls.topmost
        then = f" Then run {suggest('requeue', topmost)}." if topmost else ""
        advice += _beyond_a_requeue(diagnostics, job, repairs, then)
    if job.state is JobState.DEAD_LETTERED and is_unfinished_at_deadline(job.terminal_cause):
        advice += " To cancel such jobs at their deadline instead, enqueue them with cancel_at_deadline=True."
    if job.workflow_id is not None and (job.state in REQUEUEABLE_STATES or job.is_revivable):
        advice += f" To repair the whole workflow: {suggest('workflow', job.workflow_id, repair=True)}."
    return advice


def _first_advice(diagnostics: JobDiagnostics, job: JobRecord, repairs: Repairs) -> str:
    """The requeue or the revive that runs a job again, or why a plain requeue is refused."""
    calls = diagnostics.calls
    requeue = repairs.requeue()
    if repairs.cleaned_up_after:
        return f"{traceback_hint(diagnostics, job)}{_failed_callers(diagnostics)} {requeue.obstacle}"
    if calls.children and is_call_failure(job.terminal_cause):
        return _after_failed_calls(diagnostics, job, requeue)
    if calls.topmost:
        return _with_failed_callers(diagnostics, job, calls.topmost)
    if job.state is JobState.DEAD_LETTERED:
        aim = _aim(job, "go forward after a fix" if repairs.undos.pending else "run it again")
        caution = " Its caller may have gone on, done the work in another way, or undone it."
        advice = requeue.advice(aim, suggest("requeue", job.job_id))
        return f"{traceback_hint(diagnostics, job)}{caution if job.caller else ''} {advice}"
    if job.state is JobState.QUARANTINED:
        return (
            f" Deploy a worker that can run it, then run {suggest('requeue', job.job_id)}. If the payload is "
            "wrong, enqueue a corrected job instead."
        )
    return _revival(diagnostics, job) if job.is_revivable else ""


def _revival(diagnostics: JobDiagnostics, job: JobRecord) -> str:
    """Advice for a job that a parent or a member has cancelled."""
    others = "parents" if job.batch is None else "failed members"
    advice = f" To run it after all, requeue its {others} and then run {suggest('revive', job.job_id)}."
    for change_id, run in diagnostics.covering.items():
        advice += f" {run.job_id} stands for its parent {change_id}."
        if run.state in REQUEUEABLE_STATES:
            why = suggest("why", run.job_id)
            advice += f" Do not requeue it if {why} says that a newer job has superseded it."
    if CancelCause.parse(job.terminal_cause) == CancelCause(CancelKind.MEMBER_FAILURE, JobState.CANCELLED):
        members = suggest("jobs", batch=job.job_id, state=JobState.CANCELLED.value)
        advice += (
            f" But if {members} shows a member that was refused or cancelled by hand, start a new batch."
        )
    return advice


def _after_failed_calls(diagnostics: JobDiagnostics, job: JobRecord, requeue: JobRepair) -> str:
    """Advice for a job that has failed because of its children."""
    calls = diagnostics.calls
    lost = {each.name for each in diagnostics.operations if each.state is OperationState.LOST}
    failed = [each for each in calls.children if each.name not in lost] or calls.children
    look = next((f" Next: {suggest('why', each.job_id)}." for each in failed if each.state), "")
    command = suggest("requeue", calls.topmost or job.job_id)
    return (
        f" Failed calls: {named(failed)}.{look}{_failed_callers(diagnostics)} After a fix, one requeue runs "
        f"callers and failed children again, unless a child has undone its work: {command}. "
        f"{requeue.consequence}"
    ).rstrip()


def _with_failed_callers(diagnostics: JobDiagnostics, job: JobRecord, topmost: str) -> str:
    """Advice for a job whose callers have failed because of it. A requeue of the topmost one repairs all."""
    callers = _failed_callers(diagnostics)
    command = suggest("requeue", topmost)
    if job.state is JobState.QUARANTINED:
        return f"{callers} Deploy a worker that can run it, then run {command}."
    aim = _aim(job, "run them and this call again")
    return f"{traceback_hint(diagnostics, job)}{callers} To {aim}: {command}."


def _failed_callers(diagnostics: JobDiagnostics) -> str:
    topmost = diagnostics.calls.topmost
    return f" Its callers up to {topmost} have failed because of it." if topmost else ""


def _aim(job: JobRecord, usual_aim: str) -> str:
    """What a plain requeue is for. It keeps the timeout of a signal, so the handler must catch that."""
    if is_signal_timeout(job.terminal_cause):
        return "go on with a handler that catches the timeout"
    return usual_aim


def _beyond_a_requeue(diagnostics: JobDiagnostics, job: JobRecord, repairs: Repairs, then: str) -> str:
    """Further repairs for a job whose records may stop it again. `then` repairs its failed callers."""
    operations = diagnostics.operations
    anew = _starting_over(repairs.rerun(), job, diagnostics.calls.topmost, then)
    timeouts = [each for each in operations if each.result and each.state is OperationState.TIMED_OUT]
    if timeouts and is_signal_timeout(job.terminal_cause):
        last = max(timeouts, key=lambda each: each.ended or 0)
        return waiting_again(repairs, job, last, "To wait for the signal again:", then + anew)
    if job.state is JobState.QUARANTINED and (signal := wrong_signal(diagnostics, job.terminal_cause)):
        return waiting_again(repairs, job, signal, "To send another signal, first run", then)
    if not repairs.cleaned_up_after:
        return anew
    retry = suggest("requeue", job.job_id, retry_failed=True)
    return f" {repairs.requeue(retry_failed=True).advice('run the failed step again', retry)}{then}{anew}"


def _starting_over(rerun: JobRepair, job: JobRecord, topmost: str | None, then: str) -> str:
    """Advice for a dead letter that may have undone its work. Otherwise it is empty."""
    if job.state is not JobState.DEAD_LETTERED or not rerun.condition:
        return ""
    if rerun.obstacle or not (topmost and job.caller):
        return f" {rerun.advice('start over', suggest('rerun', job.job_id))}"
    rerun = JobRepair(
        "The caller goes back to that call, and its new child repeats every step.", rerun.condition
    )
    command = suggest("requeue", job.caller.job_id, from_step=job.caller.name)
    return f" {rerun.advice('start over', command)}{'' if topmost == job.caller.job_id else then}"
