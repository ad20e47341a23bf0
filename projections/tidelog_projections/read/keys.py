"""Concurrency keys: their controls, and how many of their jobs wait and run.

These queries compare the keys of a queue, so they read its jobs that have not ended, or a sample of them.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidelog_events.identity import ALL_QUEUES, JobId, QueueName
from tidelog_events.instants import Instant
from tidelog_events.key_controls import KEY_TARGET, KeyControls
from tidelog_events.states import STATE_ORDINALS, JobState
from tidelog_postgres.statements import storable
from tidelog_projections.tables.key_controls import read_controls

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

SAMPLE: Final = 5_000
"""A sample has so many of the oldest jobs of a state, and as many of the newest."""
_SCHEDULED, _AWAITING, _LEASED = (
    f"j.state_ordinal = {STATE_ORDINALS[state]}"
    for state in (JobState.SCHEDULED, JobState.AWAITING_PARENT, JobState.LEASED)
)


def _applies_to(queue: str) -> str:
    """SQL for the rows `k` of `key_controls` that apply to a queue."""
    partition = f"(SELECT partition FROM tidelog.queues WHERE queue = {queue})"
    return f"(k.queue = {queue} OR k.queue = '{ALL_QUEUES}' AND k.partition = {partition})"


def held_keys(queue: str, condition: str = "paused_at IS NOT NULL") -> str:
    """SQL for a row `held` with the keys of a queue that are paused, or at a limit of their own.

    Another `condition` on their controls replaces the pause. They are the keys of one object, so that
    `NOT_HELD` is a lookup whatever the planner expects.
    """
    return f"""(
    SELECT coalesce(jsonb_object_agg(concurrency_key, true), '{{}}') AS keys FROM (
        SELECT concurrency_key FROM tidelog.key_controls k
        WHERE {condition} AND {_applies_to(queue)}
        UNION ALL
        SELECT concurrency_key FROM tidelog.jobs j
        WHERE EXISTS (SELECT FROM tidelog.key_controls WHERE queue = {queue})
            AND queue = {queue} AND {_LEASED}
        GROUP BY 1 HAVING count(*) >= (
            SELECT max(concurrency_limit) FROM tidelog.key_controls k
            WHERE k.queue = {queue} AND k.concurrency_key = j.concurrency_key COLLATE "C"
        )
    ) AS found
) AS held"""


NOT_HELD: Final = "(held.keys ? j.concurrency_key) IS NOT TRUE"
"""SQL for a job `j` whose key is not among the `held_keys`."""


class KeyLoad(NamedTuple):
    """A concurrency key, how many jobs of its queue run with it, and its controls there and in all queues."""

    key: str
    running: int
    controls: tuple[KeyControls, ...] = ()

    @property
    def own(self) -> KeyControls | None:
        """Its controls in the queue."""
        return next((each for each in self.controls if each.queue != ALL_QUEUES), None)

    @property
    def pauses(self) -> list[KeyControls]:
        """The controls by which it is paused."""
        return [each for each in self.controls if each.paused]


_CONTROLS: Final = f"""
SELECT asked.queue AS asked, k.* FROM unnest($1::text[], $2::text[]) AS asked (queue, key), LATERAL (
    SELECT DISTINCT ON (queue) * FROM tidelog.key_controls k
    WHERE k.concurrency_key = asked.key AND {_applies_to("asked.queue")} ORDER BY queue, partition
) AS k
"""


async def controls_of(
    connection: Connection, keys: Iterable[tuple[QueueName, str]]
) -> dict[tuple[QueueName, str], tuple[KeyControls, ...]]:
    """The controls that apply to each of some keys in its queue. A pause in all queues comes first."""
    found: dict[tuple[QueueName, str], tuple[KeyControls, ...]] = dict.fromkeys(keys, ())
    for row in await connection.fetch(_CONTROLS, *zip(*found, strict=True)) if found else ():
        found[row["asked"], row["concurrency_key"]] += (read_controls(row),)
    return found


_KEY_LOADS: Final = f"""
WITH asked AS (
    SELECT job_id, queue, concurrency_key FROM tidelog.jobs
    WHERE job_id = ANY($1::text[]) AND concurrency_key IS NOT NULL
), running AS (
    SELECT queue, concurrency_key, count(*) FROM tidelog.jobs j
    WHERE {_LEASED} AND queue = ANY(ARRAY(SELECT queue FROM asked)) GROUP BY 1, 2
)
SELECT job_id, queue, concurrency_key, coalesce(count, 0)
FROM asked LEFT JOIN running USING (queue, concurrency_key)
"""


async def key_loads(connection: Connection, job_ids: Iterable[JobId]) -> dict[JobId, KeyLoad]:
    """The load of each job's concurrency key. Jobs without a key are left out."""
    rows = await connection.fetch(_KEY_LOADS, list(job_ids))
    controls = await controls_of(connection, ((queue, key) for _, queue, key, _ in rows))
    return {job_id: KeyLoad(key, running, controls[queue, key]) for job_id, queue, key, running in rows}


@dataclass(frozen=True, slots=True)
class KeyJobs:
    """The jobs of a key that have not ended.

    Attributes:
        waiting: those that do not run, whether they are due or not.
        due: those of them that wait only for a worker, a limit or a pause.
        oldest_due: since when the oldest of these is due.
    """

    load: KeyLoad
    waiting: int
    due: int
    oldest_due: Instant | None


class KeyList(NamedTuple):
    """Some keys, and how many have jobs or controls in all."""

    keys: list[KeyJobs]
    total: int


_JOBS: Final = "SELECT job_id, concurrency_key, state_ordinal, at FROM tidelog.jobs j"
_OPEN: Final = f"({_SCHEDULED} OR {_AWAITING} OR {_LEASED})"
_ALL_JOBS: Final = f"{_JOBS} WHERE queue = $1 AND {_OPEN}"
_SUSPENDED_JOBS: Final = f"""{_JOBS} WHERE {_OPEN}
    AND concurrency_key COLLATE "C" IN (SELECT concurrency_key FROM tidelog.key_controls WHERE queue = $1)"""
_SAMPLED_JOBS: Final = " UNION ".join(
    f"({_JOBS} WHERE queue = $1 AND {which} ORDER BY at {order} LIMIT {SAMPLE})"
    for which in (f"{_SCHEDULED} AND at <= $2", f"{_SCHEDULED} AND at > $2", _AWAITING, _LEASED)
    for order in ("ASC", "DESC")
)
_KEYS: Final = f"""
SELECT key, sum(running)::bigint AS running, sum(waiting)::bigint AS waiting, sum(due)::bigint AS due,
    min(oldest_due) AS oldest_due, count(*) OVER () AS total
FROM (
    SELECT concurrency_key COLLATE "C" AS key, count(*) FILTER (WHERE {_LEASED}) AS running,
        count(*) FILTER (WHERE NOT {_LEASED}) AS waiting,
        count(*) FILTER (WHERE {_SCHEDULED} AND at <= $2) AS due,
        min(at) FILTER (WHERE {_SCHEDULED} AND at <= $2) AS oldest_due, false AS is_paused
    FROM ({{jobs}}) AS j WHERE concurrency_key = coalesce($3, concurrency_key) GROUP BY 1
    UNION ALL
    SELECT concurrency_key, 0, 0, 0, NULL, paused_at IS NOT NULL FROM tidelog.key_controls k
    WHERE {_applies_to("$1")} AND concurrency_key = coalesce($3, concurrency_key)
) AS parts
GROUP BY key ORDER BY 4 DESC, 2 DESC, 3 DESC, bool_or(is_paused) DESC, key LIMIT $4
"""


async def busiest_keys(
    connection: Connection,
    queue: QueueName,
    now: Instant,
    *,
    limit: int,
    key: str | None = None,
    is_sample: bool = False,
) -> KeyList:
    """The keys of a queue that have jobs or controls, first those with the most due jobs.

    Args:
        connection: any.
        queue: a queue, or `ALL_QUEUES` for the keys that are paused in all of them, with all their jobs.
        now: decides which jobs are due.
        limit: the most keys to return.
        key: only this one.
        is_sample: count only a `SAMPLE` of a queue's due, later, other waiting and running jobs.
    """
    of_queue = _SAMPLED_JOBS if is_sample else _ALL_JOBS
    query = _KEYS.format(jobs=_SUSPENDED_JOBS if queue == ALL_QUEUES else of_queue)
    rows: list[Any] = await connection.fetch(query, queue, now, storable(key), limit)
    controls = await controls_of(connection, ((queue, row["key"]) for row in rows))
    keys = [
        KeyJobs(KeyLoad(name, running, controls[queue, name]), waiting, due, oldest_due)
        for name, running, waiting, due, oldest_due, _ in rows
    ]
    return KeyList(keys, rows[0]["total"] if rows else 0)


async def all_controls(connection: Connection, key: str) -> list[KeyControls]:
    """The controls of a key in all queues. A pause in all of them has one record for each partition."""
    query = "SELECT * FROM tidelog.key_controls WHERE concurrency_key = $1 ORDER BY queue, partition"
    return [read_controls(row) for row in await connection.fetch(query, storable(key))]


class KeyTraces(NamedTuple):
    """What the tables that outlast a purge have of a key.

    Attributes:
        was_used: whether it has usage, or was ever suspended, as by a removal.
        is_archived: whether the archive has a job with the key.
        has_archive: whether the archive has any job.
    """

    was_used: bool
    is_archived: bool
    has_archive: bool


# The index of the usage begins with the day, so the key is looked up for each day.
_TRACES: Final = """
SELECT EXISTS (SELECT FROM tidelog.audit WHERE target = $2) OR EXISTS (
        SELECT FROM (SELECT min(window_start), max(window_start) FROM tidelog.usage_by_day) AS days,
            generate_series(days.min, days.max, '24 hours') AS day,
            LATERAL (
                SELECT FROM tidelog.usage_by_day WHERE window_start = day AND concurrency_key = $1 LIMIT 1
            ) AS used
    ),
    EXISTS (SELECT FROM tidelog.jobs_archive WHERE concurrency_key = $1),
    EXISTS (SELECT FROM tidelog.jobs_archive)
"""


async def traces(connection: Connection, key: str) -> KeyTraces:
    """What is left of a key whose jobs were purged."""
    [row] = await connection.fetch(_TRACES, storable(key), storable(f"{KEY_TARGET}{ALL_QUEUES}/{key}"))
    return KeyTraces(*row)
