"""Order keys: whose turn it is, and which keys are stopped."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog_events.causes import is_erasure
from tidelog_events.identity import JobId, QueueName
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_postgres.statements import storable

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

MAX_IN_LINE: Final = 1_000
"""The most jobs of a key to count."""
MAX_STOPPED: Final = 100
"""The most stopped keys to list."""


@dataclass(frozen=True, slots=True)
class OrderLine:
    """The unresolved jobs with an order key, as one of them sees it.

    Attributes:
        first_id, first_state: the job whose turn it is, or that stops the key.
        ahead: how many jobs come before this one, at most `MAX_IN_LINE`.
        is_erased: whether the first job has failed because its data key was erased, so that no requeue helps.
    """

    first_id: JobId
    first_state: JobState
    ahead: int
    is_erased: bool


@dataclass(frozen=True, slots=True)
class StoppedKey:
    """An order key, the failed job that stops it, and how many jobs wait, at most `MAX_IN_LINE`."""

    queue: QueueName
    order_key: str
    job_id: JobId
    waiting: int
    is_erased: bool


# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_LINE: Final = f"""
SELECT job_id, state, count(*) OVER () - 1, terminal_cause FROM (
    SELECT job_id, state, terminal_cause, order_position FROM tidelog.jobs
    WHERE queue = $1 AND order_key = $2 AND order_position <= $3
    ORDER BY order_position LIMIT {MAX_IN_LINE + 1}
) AS line ORDER BY order_position LIMIT 1
"""
# Must have the condition of the partial index `jobs_stopping`.
_STOPPED: Final = f"""
SELECT queue, order_key, job_id, (
    SELECT count(*) FROM (
        SELECT FROM tidelog.jobs w
        WHERE w.queue = j.queue AND w.order_key = j.order_key AND w.order_position > j.order_position
        LIMIT {MAX_IN_LINE}
    ) AS counted
) AS waiting, terminal_cause
FROM tidelog.jobs j WHERE order_position IS NOT NULL AND state_ordinal > 2
ORDER BY terminal_at LIMIT {MAX_STOPPED}
"""


async def order_line(connection: Connection, job: JobRecord) -> OrderLine | None:
    """The line of a job, from the snapshot that has its record. None if it is in none."""
    if job.order_position is None:
        return None
    row = await connection.fetchrow(_LINE, job.queue, job.order_key, job.order_position)
    return None if row is None else OrderLine(row[0], JobState(row[1]), row[2], is_erasure(row[3]))


async def stopped_keys(connection: Connection) -> tuple[StoppedKey, ...]:
    """The keys that have been stopped for longest, at most `MAX_STOPPED`."""
    return tuple(
        StoppedKey(queue, key, job_id, waiting, is_erasure(cause))
        for queue, key, job_id, waiting, cause in await connection.fetch(_STOPPED)
    )


@dataclass(frozen=True, slots=True)
class JobsInMemory:
    """The jobs of one type and queue that an engine keeps in memory.

    Attributes:
        active: those that are Scheduled or Leased.
        in_line: those that are AwaitingParent.
        stopping: failed ones that stop their order key.
        sequences: by partition, the last event that these numbers include.
    """

    active: int
    in_line: int
    stopping: int
    sequences: dict[int, int]

    @property
    def total(self) -> int:
        """All of them."""
        return self.active + self.in_line + self.stopping


# One statement, so that counts and positions are of the same moment.
_IN_MEMORY: Final = """
SELECT coalesce(sum(count) FILTER (WHERE state IN ('Scheduled', 'Leased')), 0)::bigint,
    coalesce(sum(count) FILTER (WHERE state = 'AwaitingParent'), 0)::bigint,
    CASE WHEN sum(count) FILTER (WHERE state IN ('DeadLettered', 'Quarantined')) > 0 THEN (
        SELECT count(*) FROM (
            SELECT queue, wire_name FROM tidelog.jobs
            WHERE order_position IS NOT NULL AND state_ordinal > 2 OFFSET 0 -- only the index `jobs_stopping`
        ) AS stopping WHERE queue = $1 AND wire_name = $2
    ) ELSE 0 END,
    array(SELECT array[partition, sequence] FROM tidelog.projection_position)
FROM tidelog.job_counts WHERE queue = $1 AND wire_name = $2
"""


async def jobs_in_memory(connection: Connection, queue: QueueName, wire_name: str) -> JobsInMemory:
    """Count the jobs of a type that have not ended, or that stop their key."""
    [(active, in_line, stopping, positions)] = await connection.fetch(_IN_MEMORY, queue, storable(wire_name))
    return JobsInMemory(active, in_line, stopping, dict(positions))


_BY_SOURCE_PARTITION: Final = """
SELECT CASE WHEN starts_with(job_id, $3) THEN split_part(job_id, ':', 2) ELSE '' END, count(*),
    sum(CASE WHEN $4 THEN octet_length(payload::text) ELSE 0 END)
FROM (
    SELECT job_id, payload FROM tidelog.jobs WHERE queue = $1 AND wire_name = $2 AND state_ordinal < 3
    UNION ALL
    SELECT job_id, payload FROM (
        SELECT job_id, payload, queue, wire_name FROM tidelog.jobs
        WHERE order_position IS NOT NULL AND state_ordinal > 2 OFFSET 0 -- only the index `jobs_stopping`
    ) AS stopping WHERE queue = $1 AND wire_name = $2
) AS waiting GROUP BY 1
"""


async def jobs_by_source_partition(
    connection: Connection, queue: QueueName, wire_name: str, id_prefix: str, with_bytes: bool
) -> dict[str, tuple[int, int]]:
    """Count the `jobs_in_memory` and their payload bytes by source partition. This reads the row of each job.

    The partition is the part of a job's id that follows `id_prefix`. Jobs with other ids are counted under an
    empty string.
    """
    rows = await connection.fetch(_BY_SOURCE_PARTITION, queue, storable(wire_name), id_prefix, with_bytes)
    return {partition: (count, size) for partition, count, size in rows}
