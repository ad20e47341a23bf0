"""The table `lost_jobs`: the jobs that a log lacks, saved before a rebuild deletes their rows."""

from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.identity import JobId
from tidelog_events.instants import Instant
from tidelog_events.record import JobRecord
from tidelog_events.wire import decode, encode
from tidelog_postgres.exclusive import long_transaction
from tidelog_projections.read import queries

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidelog_postgres.connection import Connection
    from tidelog_postgres.exclusive import ExclusiveLock

_AT_ONCE: Final = 500
_SAVE: Final = """
INSERT INTO tidelog.lost_jobs
    (job_id, enqueued_at, enqueue_sequence, terminal_at, record, may_have_ended, parents, is_follow_up)
SELECT job_id, enqueued_at, enqueue_sequence, terminal_at, $2, $3, ARRAY(
    SELECT parent_id FROM tidelog.job_dependencies WHERE job_id = $1 ORDER BY position
), is_follow_up IS TRUE FROM tidelog.jobs WHERE job_id = $1
ON CONFLICT (job_id, enqueued_at) DO UPDATE SET terminal_at = excluded.terminal_at, record = excluded.record
WHERE lost_jobs.terminal_at IS NULL AND excluded.terminal_at IS NOT NULL
"""
_UNFINISHED: Final = """
SELECT job_id, enqueued_at FROM tidelog.lost_jobs WHERE terminal_at IS NULL
ORDER BY enqueued_at, enqueue_sequence
"""
_LOAD: Final = """
SELECT record, parents, ARRAY(
    SELECT p.job_id FROM tidelog.lost_jobs p WHERE p.job_id = ANY(l.parents) AND p.terminal_at IS NOT NULL
), is_follow_up, may_have_ended FROM tidelog.lost_jobs l WHERE job_id = $1 AND enqueued_at = $2
"""


class LostJob(NamedTuple):
    """A saved job with its parents. `ended_parents` are the parents that had ended and are also lost."""

    job: JobRecord
    parents: list[JobId]
    ended_parents: list[JobId]
    is_follow_up: bool
    may_have_ended: bool


async def partitions_with_jobs(connection: Connection) -> list[int]:
    """The partitions of which the tables have jobs."""
    async with long_transaction(connection):
        return [number for (number,) in await connection.fetch("SELECT DISTINCT partition FROM tidelog.jobs")]


async def enqueues(connection: Connection, partition: int) -> dict[JobId, tuple[int, Instant]]:
    """The sequence and the time of the enqueue of each job of a partition."""
    query = "SELECT job_id, enqueue_sequence, enqueued_at FROM tidelog.jobs WHERE partition = $1"
    async with long_transaction(connection):
        return {row[0]: (row[1], row[2]) for row in await connection.fetch(query, partition)}


async def save(
    connection: Connection, job_ids: Sequence[JobId], lock: ExclusiveLock, *, may_have_ended: bool = False
) -> None:
    """Copy jobs from the tables. A job that is saved already changes only if it has ended since."""
    for start in range(0, len(job_ids), _AT_ONCE):
        async with long_transaction(connection):
            jobs = [await queries.job(connection, job_id) for job_id in job_ids[start : start + _AT_ONCE]]
            await connection.executemany(_SAVE, [(j.job_id, encode(j), may_have_ended) for j in jobs if j])
            await lock.check()


async def count(connection: Connection) -> tuple[int, int]:
    """How many jobs are saved, and how many of them had not ended."""
    [(saved, ended)] = await connection.fetch("SELECT count(*), count(terminal_at) FROM tidelog.lost_jobs")
    return saved, saved - ended


async def unfinished(connection: Connection) -> list[tuple[JobId, Instant]]:
    """The keys of the saved jobs that had not ended, the oldest first."""
    return [(row[0], row[1]) for row in await connection.fetch(_UNFINISHED)]


async def load(connection: Connection, job_id: JobId, enqueued_at: Instant) -> LostJob | None:
    """A saved job. None if it was removed."""
    row = await connection.fetchrow(_LOAD, job_id, enqueued_at)
    return None if row is None else LostJob(decode(JobRecord, row[0]), *row[1:])


async def remove(connection: Connection, job_id: JobId, enqueued_at: Instant) -> None:
    """Remove a job that the log has again."""
    query = "DELETE FROM tidelog.lost_jobs WHERE job_id = $1 AND enqueued_at = $2"
    await connection.execute(query, job_id, enqueued_at)
