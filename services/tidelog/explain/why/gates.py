"""Why a job is AwaitingParent: its parents, its signal, the members of its batch, or its order key."""

from collections.abc import Iterator

from tidelog.explain.why.answer import Reason, ReasonCode
from tidelog.util.formatting import first_few, plural
from tidelog.util.shell import plain, suggest
from tidelog_events.instants import to_seconds
from tidelog_events.jsontext import Json
from tidelog_events.record import JobRecord
from tidelog_events.specs import BatchCounts, JobSignal
from tidelog_projections.read.batches import MAX_MEMBERS_LEFT, MembersLeft
from tidelog_projections.read.diagnostics import JobDiagnostics
from tidelog_projections.read.order import MAX_IN_LINE, OrderLine


def closed_gates(diagnostics: JobDiagnostics, job: JobRecord) -> Iterator[Reason]:
    """A reason for each thing that the job waits for."""
    if job.parents_remaining:
        yield _awaiting_parents(diagnostics, job)
    if job.signal is not None and job.signal.received_at is None:
        yield _awaiting_signal(job, job.signal)
    if job.batch is not None and diagnostics.members is not None:
        yield _awaiting_members(job, job.batch, diagnostics.members)
    if diagnostics.line is not None:
        yield order_reason(job, diagnostics.line)


def _awaiting_parents(diagnostics: JobDiagnostics, job: JobRecord) -> Reason:
    parents = (diagnostics.covering.get(parent.job_id, parent) for parent in diagnostics.parents)
    waiting = [parent for parent in parents if parent.state is None or not parent.state.is_terminal]
    details: dict[str, Json] = {
        "parents_remaining": job.parents_remaining,
        "parents": [
            {"job_id": parent.job_id, "state": None if parent.state is None else parent.state.value}
            for parent in waiting
        ],
    }
    if not waiting:
        sentence = (
            "All parents have ended, but this job's partition has not been notified yet. If this does not "
            "change within seconds, run `tidelog doctor` to check that every partition has an engine."
        )
        return Reason(ReasonCode.AWAITING_PARENTS, sentence, details)
    total = len(diagnostics.parents)
    count = "its parent" if total == 1 else f"{job.parents_remaining} of its {total} parents"
    named = first_few([f"{parent.job_id} ({parent.state or 'unknown'})" for parent in waiting])
    return Reason(
        ReasonCode.AWAITING_PARENTS,
        f"Waiting for {count}: {named}. Next: {suggest('why', waiting[0].job_id)}.",
        details,
    )


def _awaiting_signal(job: JobRecord, signal: JobSignal) -> Reason:
    timeout = None if signal.timeout_seconds is None else to_seconds(signal.timeout_seconds)
    key = signal.key or job.job_id
    return Reason(
        ReasonCode.AWAITING_SIGNAL,
        f"Waiting for the signal {plain(key)!r}. To send it: {suggest('signal', key, queue=job.queue)}.",
        {"key": signal.key, "queue": job.queue, "timeout_seconds": timeout},
    )


def _awaiting_members(job: JobRecord, batch: BatchCounts, left: MembersLeft) -> Reason:
    details: dict[str, Json] = {
        "open": batch.open,
        "left": left.count,
        "members": [
            {"job_id": member.job_id, "state": member.state and member.state.value} for member in left.first
        ],
        "in_cycle": left.in_cycle,
    }
    if left.in_cycle is not None:
        sentence = (
            f"The batch waits for its member {left.in_cycle}, which itself waits for the batch, directly or "
            f"through other jobs. So neither can run. To break the cycle, cancel one: "
            f"{suggest('cancel', left.in_cycle)}."
        )
        return Reason(ReasonCode.AWAITING_MEMBERS, sentence, details)
    sentences = []
    if left.count:
        count = f"{left.count:,}{' or more' if left.count == MAX_MEMBERS_LEFT else ''}"
        named = first_few([f"{member.job_id} ({member.state})" for member in left.first])
        noun = "member" if left.count == 1 else "members"
        sentences.append(
            f"Waiting for {count} {noun}: {named}. Next: {suggest('why', left.first[0].job_id)}."
        )
    if batch.open:
        sentences.append(
            "The batch is open, so it waits for more members. To close it: "
            f"{suggest('batch', job.job_id, close=True)}."
        )
    elif not left.count and batch.ended < batch.members:
        sentences.append("The batch was revived, and waits until its failed members are requeued or revived.")
    return Reason(ReasonCode.AWAITING_MEMBERS, " ".join(sentences), details)


def order_reason(job: JobRecord, line: OrderLine) -> Reason:
    """The reason of a job that waits for its turn, or that stops its key."""
    key, first = repr(plain(job.order_key or "")), line.first_id
    details: dict[str, Json] = {
        "order_key": job.order_key,
        "ahead": line.ahead,
        "first": {"job_id": first, "state": line.first_state.value},
    }
    if line.first_state.is_terminal:
        culprit = "this job" if first == job.job_id else first
        requeue = "" if line.is_erased else f" To continue in order: {suggest('requeue', first)}."
        return Reason(
            ReasonCode.ORDER_STOPPED,
            f"The order key {key} is stopped, because {culprit} is {line.first_state}.{requeue} "
            f"To continue without it: {suggest('skip', first)}.",
            details,
        )
    ahead = f"{'at least ' if line.ahead == MAX_IN_LINE else ''}{plural(line.ahead, 'earlier job')}"
    return Reason(
        ReasonCode.AWAITING_TURN,
        f"Waiting for {ahead} with the order key {key}. The first is {first} ({line.first_state}). Next: "
        f"{suggest('why', first)}.",
        details,
    )
