"""Finds the job that covers a replaced change of a debounce (docs/how-to/keys.md#debounces)."""

from typing import TYPE_CHECKING, Final

from tidelog_events.causes import CancelKind
from tidelog_events.identity import JobId
from tidelog_events.states import JobState

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_IS_REPLACED_CHANGE: Final = (
    f"(debounce_until IS NOT NULL AND state = '{JobState.CANCELLED.value}'"
    f" AND starts_with(terminal_cause, '{CancelKind.REPLACED.value}'))"
)
_WAS_CREATED_AS_CANCELLED: Final = (
    f"(state = '{JobState.CANCELLED.value}' AND version IS NOT DISTINCT FROM enqueue_sequence)"
)
# One scan of `jobs_by_unique_key` passes all later changes of the burst, even if some were purged.
_COVERING: Final = f"""
SELECT run.job_id FROM (
    SELECT queue, unique_key, enqueue_sequence FROM tidelog.jobs WHERE job_id = $1 AND {_IS_REPLACED_CHANGE}
) AS change, LATERAL (
    SELECT job_id, debounce_until FROM tidelog.jobs
    WHERE queue = change.queue AND unique_key = change.unique_key
        AND enqueue_sequence > change.enqueue_sequence
        AND NOT {_IS_REPLACED_CHANGE} AND NOT {_WAS_CREATED_AS_CANCELLED}
    ORDER BY enqueue_sequence LIMIT 1
) AS run WHERE run.debounce_until IS NOT NULL
"""


async def covering_job(connection: Connection, job_id: JobId) -> JobId | None:
    """The first later job with the key of a replaced change that was not replaced itself.

    None if that job has no debounce or was purged, or if `job_id` is not a replaced change.
    """
    found = await connection.fetchval(_COVERING, job_id)
    return None if found is None else JobId(found)
