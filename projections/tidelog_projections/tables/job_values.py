"""The table `job_values`, into which workers write what handlers emit (docs/how-to/progress.md).

It needs no exact fence. Followers read in the order of leases, and the first row of a lease withdraws the
values of every step that has no record. So whatever a stale worker adds is either skipped or withdrawn.
"""

from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.identity import JobId, Partition, Sequence
from tidelog_postgres.lookups import joined, select
from tidelog_postgres.statements import execute_rows, names, unnest

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection
    from tidelog_projections.tables.fold import Deletion

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

ROW_BYTES: Final = 100
"""What a row counts for beyond its value."""
MAX_EMITTED_BYTES: Final = 4 * 1_048_576
"""Once the `total` of a job has reached this, it stores no further values."""
UNWRITTEN_TAG: Final = "tidelog.unwritten"
"""A worker that cannot write a job's values says so through the log. The tag's value is an `Unwritten`."""

_COLUMNS: Final = (
    *(("job_id", "text"), ("lease", "bigint"), ("part", "integer"), ("partition", "integer")),
    *(("total", "integer"), ("kind", "text"), ("step", "text"), ("value", "bytea")),
)
# No later lease would withdraw what a stale worker adds to a job that has ended.
_PUT: Final = f"""
INSERT INTO tidelog.job_values ({names(_COLUMNS)}) SELECT * FROM {unnest(_COLUMNS)}
WHERE ({select("sequence > new.lease AND state <> 'Leased'", "tidelog.jobs", "job_id", "ARRAY[new.job_id]")})
    IS NOT TRUE
ON CONFLICT DO NOTHING
"""
_TAILS: Final = """
SELECT n.job_id, last.* FROM unnest($1::text[]) AS n (job_id), LATERAL (
    SELECT total, kind, CASE WHEN kind = 'end' THEN value END FROM tidelog.job_values
    WHERE job_id = n.job_id ORDER BY lease DESC, part DESC LIMIT 1
) AS last
"""
# An installation that emits nothing needs no right on the table.
_IS_USED: Final = "SELECT pg_relation_size(to_regclass('tidelog.job_values')) > 0"
_MAY_PURGE: Final = f"""{_IS_USED} AND has_table_privilege(t, 'DELETE')
    AND has_column_privilege(t, 'job_id', 'SELECT') AND has_column_privilege(t, 'lease', 'SELECT')
FROM to_regclass('tidelog.job_values') AS t
"""
_PURGE: Final = f"""
DELETE FROM tidelog.job_values v USING {unnest(_COLUMNS[:2])}
WHERE {joined("v.job_id", "new.job_id")} AND v.lease < new.lease
"""
# It reads one row for each job. A job that is not in the tables may still be ahead of their position.
_SWEEP: Final = f"""
WITH RECURSIVE first (job_id, partition, number) AS (
    SELECT $1::text COLLATE "C", NULL::integer, 0
    UNION ALL
    SELECT next.*, number + 1 FROM first, LATERAL (
        SELECT job_id, partition FROM job_values WHERE job_id > first.job_id ORDER BY job_id LIMIT 1
    ) AS next WHERE number < 1000
), bounds AS MATERIALIZED (
    SELECT job_id, coalesce(
        ({select("enqueue_sequence", "jobs", "job_id", "ARRAY[first.job_id]")}),
        (SELECT sequence FROM projection_position WHERE partition = first.partition)
    ) AS lease FROM first WHERE number > 0
), swept AS (
    DELETE FROM job_values v USING bounds
    WHERE {joined("v.job_id", "bounds.job_id")} AND v.lease < bounds.lease
)
SELECT max(job_id) FROM bounds
"""
_NEWEST: Final = "SELECT partition, max(lease) FROM tidelog.job_values GROUP BY 1"
_DELETE_AHEAD: Final = """
WITH log AS (SELECT coalesce(max(sequence), -1) AS last FROM {}.projection_position WHERE partition = $1)
DELETE FROM tidelog.job_values WHERE $2 > (TABLE log) AND partition = $1 AND lease > (TABLE log)
"""


class Unwritten(StrEnum):
    """Why a worker could not write values."""

    REFUSED = "refused"
    UNAVAILABLE = "unavailable"


class PartKind(StrEnum):
    """What a row says. A handler without steps counts as one step, whose name is None."""

    BEGIN = "begin"
    """An attempt begins, and its job has recorded the steps in `value`."""
    VALUES = "values"
    FINISH = "finish"
    """A step has returned. Even one that emits nothing has this row, so its absence shows a loss."""
    WITHDRAW = "withdraw"
    RESUME = "resume"
    """A try has read a saved cursor, so it may not repeat what earlier tries have emitted."""
    DROP = "drop"
    """The worker has dropped a value, or cannot rule out that an earlier one has."""
    END = "end"
    """The attempt whose number is in `value` has left a cursor, and has written all its rows."""
    GAP = "gap"
    """Never stored. It stands for the last of some missing rows, such as those that a failover has lost."""


class ValuePart(NamedTuple):
    """A row of `job_values`."""

    job_id: JobId
    lease: Sequence
    part: int
    partition: Partition
    total: int
    kind: str
    step: str | None
    value: bytes | None


class ValuesTail(NamedTuple):
    """What an attempt must know of its job's last row. The defaults stand for a job without rows."""

    total: int = 0
    kind: str = PartKind.BEGIN
    value: bytes | None = None


async def put(connection: Connection, parts: Iterable[ValuePart]) -> None:
    """Insert rows, unless the tables show that their attempt is over. A repeat changes nothing."""
    await execute_rows(connection, _PUT, parts)


async def tails(connection: Connection, job_ids: Collection[JobId]) -> dict[JobId, ValuesTail]:
    """The last row of each job that has any."""
    return {job_id: ValuesTail(*row) for job_id, *row in await connection.fetch(_TAILS, list(job_ids))}


async def is_used(connection: Connection) -> bool:
    """Whether the table may have rows. It needs no right on the table."""
    return bool(await connection.fetchval(_IS_USED))


async def purge(connection: Connection, deletions: Iterable[Deletion]) -> None:
    """Delete the values of purged jobs. A missing right stops no projector, and `sweep` reports it."""
    if (rows := [each[:2] for each in deletions]) and await connection.fetchval(_MAY_PURGE):
        await execute_rows(connection, _PURGE, rows)


async def sweep(connection: Connection, after: str) -> str | None:
    """Among the next jobs, delete the rows that a purge has missed. Returns the last id; None at the end."""
    last: str | None = await connection.fetchval(_SWEEP, after)
    return last


async def newest_leases(connection: Connection, timeout: float) -> list[tuple[Partition, Sequence]]:
    """The highest lease of each partition. A rebuild reads them before it reads the log."""
    rows = await connection.fetch(_NEWEST, timeout=timeout) if await is_used(connection) else []
    return [(partition, lease) for partition, lease in rows]


async def delete_lost(
    connection: Connection, schema: str, newest: Iterable[tuple[Partition, Sequence]], timeout: float
) -> None:
    """Delete the rows of leases that a rebuild into `schema` has not found, whose numbers are reused."""
    for each in newest:
        await connection.execute(_DELETE_AHEAD.format(schema), *each, timeout=timeout)
