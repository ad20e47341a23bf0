"""Why a job with an order key waits, or keeps others waiting."""

from __future__ import annotations

from tidelog.formatting import plural
from tidelog.shell import plain, suggest
from tidelog.why.answer import Reason, ReasonCode
from tidelog_events.causes import is_erasure
from tidelog_events.jsontext import Json
from tidelog_events.record import JobRecord
from tidelog_projections.read.order import MAX_IN_LINE, OrderLine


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
        is_unreadable = first == job.job_id and is_erasure(job.terminal_cause)
        requeue = "" if is_unreadable else f" To continue in order: {suggest('requeue', first)}."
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
