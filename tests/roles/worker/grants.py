"""Grants as an engine sends them."""

from msgspec import UNSET

from tidelog_events.identity import JobId, Sequence, queue_of
from tidelog_events.instants import Instant
from tidelog_events.jsontext import JsonBytes
from tidelog_events.replies import Grant


def granted(
    job_id: JobId,
    lease: int,
    *,
    wire_name: str = "w",
    payload: bytes = b"null",
    attempt: int = 1,
    lease_expiry: Instant = Instant(0),
    cancel_requested: bool = False,
    returned: int | None = None,
    waits: int | None = None,
    extra: bool = False,
) -> Grant:
    """A job with a lease."""
    return Grant(
        job_id=job_id,
        queue=queue_of(job_id),
        wire_name=wire_name,
        payload=JsonBytes(payload),
        attempt=attempt,
        lease=Sequence(lease),
        lease_expiry=lease_expiry,
        cancel_requested=cancel_requested,
        due_time=Instant(0),
        returned=returned or UNSET,
        waits=waits or UNSET,
        extra=True if extra else UNSET,
    )
