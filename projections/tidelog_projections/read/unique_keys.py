"""Finds the older job with the same unique key for which a job waits (docs/how-to/keys.md#unique-keys)."""

from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.calls import depth_below
from tidelog_events.causes import CancelKind
from tidelog_events.identity import JobId
from tidelog_events.instants import Instant

if TYPE_CHECKING:
    from tidelog_events.record import JobRecord
    from tidelog_postgres.connection import Connection

# Jobs that were replaced before they ran do not count towards the limit, since a burst may have any number.
_OLDER_JOB: Final = """
SELECT job_id, terminal_at FROM (
    SELECT job_id, terminal_at, caller FROM tidelog.jobs
    WHERE queue = $1 AND unique_key = $2 AND enqueue_sequence < $3
        AND (attempt > 0 OR starts_with(terminal_cause, $6) IS NOT TRUE)
    ORDER BY enqueue_sequence DESC LIMIT 100
) AS older WHERE coalesce(terminal_at > $4, true) AND coalesce((caller ->> 'depth')::integer, 0) >= $5
ORDER BY terminal_at DESC NULLS FIRST LIMIT 1
"""


class OlderJob(NamedTuple):
    """A job that holds back a newer one until it ends. `terminal_at` is None if it has not ended."""

    job_id: JobId
    terminal_at: Instant | None


async def older_job(connection: Connection, job: JobRecord) -> OlderJob | None:
    """Of the older jobs with its key that had not ended at a job's enqueue, the one that ends last."""
    if job.unique_key is None:
        return None
    place = job.queue, job.unique_key, job.enqueue_sequence, job.enqueued_at
    row = await connection.fetchrow(_OLDER_JOB, *place, depth_below(job.caller), CancelKind.REPLACED.value)
    return None if row is None else OlderJob(*row)
