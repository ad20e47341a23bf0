"""Workflows: how far each one is, and its jobs (docs/how-to/workflows.md).

| query | result |
|---|---|
| `page` | workflows, the newest first, in pages |
| `workflow` | one workflow with its jobs |
"""

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog_events.identity import Partition
from tidelog_events.instants import Instant
from tidelog_events.states import LIVE_STATES, STATE_ORDINALS, JobState
from tidelog_events.workflow_record import JOIN_WIRE_NAME, MAX_WORKFLOW_JOBS, WorkflowJob, WorkflowRecord
from tidelog_postgres.lookups import rows_with
from tidelog_postgres.paging import DEFAULT_PAGE, check_limit, read_cursor, write_cursor
from tidelog_postgres.statements import Row, storable, unnest

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from tidelog_postgres.connection import Connection

_COUNTS_OF_STATE: Final = dict.fromkeys(LIVE_STATES, "live") | {
    JobState.SUCCEEDED: "succeeded",
    JobState.DEAD_LETTERED: "failed",
    JobState.QUARANTINED: "failed",
    JobState.CANCELLED: "cancelled",
}


class WorkflowChanges:
    """What consecutive events of one partition add to `workflow_shares`."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, Partition], tuple[Instant, Counter[str]]] = {}

    def count(
        self, workflow_id: str, partition: Partition, state: JobState, number: int, at: Instant
    ) -> None:
        """Add jobs in a state, or remove them if the number is negative. `at`: when they were enqueued."""
        key = storable(workflow_id), partition
        first_at, counts = self._counts.get(key, (at, Counter()))
        counts[_COUNTS_OF_STATE[state]] += number
        self._counts[key] = min(at, first_at), counts

    def rows(self) -> Iterator[Row]:
        """A row for each workflow, for `PUT_WORKFLOWS`."""
        for key, (at, counts) in self._counts.items():
            yield *key, at, *(counts[name] for name in dict.fromkeys(_COUNTS_OF_STATE.values()))


# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_SHARES: Final = (
    ("workflow_id", "text"),
    ("partition", "integer"),
    ("first_at", "timestamptz"),
    ("live", "bigint"),
    ("succeeded", "bigint"),
    ("failed", "bigint"),
    ("cancelled", "bigint"),
)
_NUMBERS: Final = ("live", "succeeded", "failed", "cancelled")
PUT_WORKFLOWS: Final = f"""
INSERT INTO workflow_shares AS known SELECT * FROM {unnest(_SHARES)}
ON CONFLICT (workflow_id, partition) DO UPDATE SET first_at = least(known.first_at, excluded.first_at),
    {", ".join(f"{name} = known.{name} + excluded.{name}" for name in _NUMBERS)}
"""
"""Adds the rows of `WorkflowChanges`, in the schema of the search path."""
DELETE_EMPTY: Final = (
    "DELETE FROM workflow_shares"
    f" WHERE {rows_with('workflow_shares', 'workflow_id')} AND live + succeeded + failed + cancelled = 0"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowSummary:
    """A workflow as lists show it: when its first job was enqueued, and how many jobs it has.

    `live` jobs have not ended, `failed` ones are dead-lettered or quarantined.
    """

    workflow_id: str
    first_at: Instant
    live: int
    succeeded: int
    failed: int
    cancelled: int


@dataclass(frozen=True, slots=True)
class WorkflowPage:
    """Some workflows, and the cursor for the next ones. `after` is None on the last page."""

    workflows: list[WorkflowSummary]
    after: str | None


# A workflow is listed at its earliest row in `workflow_shares`. It has at most one for each partition.
_PAGE: Final = f"""
SELECT s.workflow_id, s.first_at, total.* FROM tidelog.workflow_shares s CROSS JOIN LATERAL (
    SELECT {", ".join(f"sum({name})::bigint AS {name}" for name in _NUMBERS)}
    FROM tidelog.workflow_shares t WHERE t.workflow_id = s.workflow_id
) AS total
WHERE ($1::timestamptz IS NULL OR (s.first_at, s.workflow_id) < ($1, $2::text)) AND NOT EXISTS (
    SELECT FROM tidelog.workflow_shares e
    WHERE e.workflow_id = s.workflow_id AND (e.first_at, e.partition) < (s.first_at, s.partition)
)
ORDER BY s.first_at DESC, s.workflow_id DESC LIMIT $3
"""


async def page(
    connection: Connection, *, limit: int = DEFAULT_PAGE, after: str | None = None
) -> WorkflowPage:
    """A page of workflows, the newest first.

    Raises:
        InvalidQuery: the limit is out of bounds, or the cursor is invalid.
    """
    check_limit(limit)
    last = (None, None) if after is None else read_cursor(after, _PAGE, (int, str))
    # One workflow more than `limit` shows whether there is another page.
    rows = await connection.fetch(_PAGE, *last, limit + 1)
    found = [WorkflowSummary(**dict(row)) for row in rows[:limit]]
    is_last = len(rows) <= limit
    return WorkflowPage(
        found, None if is_last else write_cursor((found[-1].first_at, found[-1].workflow_id), _PAGE)
    )


_COUNTS: Final = (
    "SELECT state, count(*) AS count FROM tidelog.jobs"
    f" WHERE workflow_id = $1 AND wire_name <> '{JOIN_WIRE_NAME}' GROUP BY state ORDER BY state"
)
_PARENTS: Final = (
    "SELECT parent_id FROM tidelog.job_dependencies d WHERE d.job_id = j.job_id ORDER BY position"
)
_JOBS: Final = (
    "SELECT job_id, wire_name, state, attempt, cancel_requested, due_time, terminal_at, terminal_cause,"
    f" member_of, version, ARRAY({_PARENTS}) AS parents FROM tidelog.jobs j"
    " WHERE workflow_id = $1 AND state_ordinal = ANY($2::smallint[])"
    " ORDER BY enqueued_at, partition, enqueue_sequence LIMIT $3"
)


async def workflow(connection: Connection, workflow_id: str) -> WorkflowRecord | None:
    """A workflow, in one snapshot. None if it has no jobs."""
    async with connection.transaction(isolation="repeatable_read", readonly=True):
        rows = await connection.fetch(_COUNTS, storable(workflow_id))
        counts = {JobState(row["state"]): row["count"] for row in rows}
        jobs = await workflow_jobs(connection, workflow_id, frozenset(JobState), MAX_WORKFLOW_JOBS)
    return WorkflowRecord.of(workflow_id, jobs, counts) if counts else None


async def workflow_jobs(
    connection: Connection, workflow_id: str, states: Collection[JobState], limit: int | None = None
) -> list[WorkflowJob]:
    """The jobs of a workflow in some states, in the order of their enqueues."""
    ordinals = [STATE_ORDINALS[state] for state in states]
    return [
        WorkflowJob(**{**row, "state": JobState(row["state"]), "parents": tuple(row["parents"])})
        for row in await connection.fetch(_JOBS, storable(workflow_id), ordinals, limit)
    ]
