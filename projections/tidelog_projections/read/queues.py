"""Queues: their settings, their jobs, whether workers keep up (`loads`), and how much work there is.

There may be a queue for each customer. So no statement reads the jobs of more than `_BATCH` queues, and pages
show only the `busiest` ones.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.identity import ALL_QUEUES, QueueName, queue_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.limits import estimate_tokens
from tidelog_events.states import STATE_ORDINALS, JobState
from tidelog_postgres.statements import names, storable
from tidelog_projections.read.jobs import JobCount
from tidelog_projections.read.keys import NOT_HELD, KeyLoad, held_keys, key_loads
from tidelog_projections.tables.fold import QueueRow
from tidelog_projections.tables.rows import QUEUE_COLUMNS

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from tidelog_postgres.connection import Connection

MAX_COUNTED: Final = 5_000
"""The most due jobs of a queue to count one by one."""
_BATCH: Final = 200
_MAX_OLDEST: Final = 2_000
"""How many of the jobs that have been due for longest tell which queues are busiest."""
RECENT_MINUTES: Final = 5
"""The period that `QueueLoad.enqueued` and `QueueLoad.ended` count."""


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueLoad:
    """The settings and the load of a queue.

    Attributes:
        depths: how many jobs are in each state.
        due: how many jobs could run now. It includes paused jobs, and those of paused keys.
        oldest_due: since when the oldest of them is due, without paused jobs and those of `held_keys`.
        enqueued, ended: how many jobs were enqueued and have ended in the last five minutes.
    """

    settings: QueueRow
    depths: dict[JobState, int]
    due: JobCount
    oldest_due: Instant | None
    enqueued: int
    ended: int

    def is_late(self, now: Instant) -> bool:
        """Whether a job has been due for over a minute, and the queue is not paused."""
        return not self.settings.paused and self.oldest_due is not None and now - self.oldest_due > _LATE

    def is_behind_at(self, later: Instant, now: Instant) -> bool:
        """Whether jobs that are due now will still wait then, if as many end as in the last five minutes."""
        is_served = self.ended or self.depths[JobState.LEASED]  # otherwise, those that are due may be paused
        ended = self.ended * (later - now) / (RECENT_MINUTES * 60 * SECOND)
        return bool(is_served) and self.oldest_due is not None and self.due.number > ended


# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_LATE: Final = 60 * SECOND
_SCHEDULED: Final = f"j.queue = q.queue AND j.state_ordinal = {STATE_ORDINALS[JobState.SCHEDULED]}"
_QUEUES: Final = f"unnest($2::text[]) AS q (queue) CROSS JOIN LATERAL {held_keys('q.queue')}"
_OLDEST_DUE: Final = (
    f"FROM tidelog.jobs j WHERE {_SCHEDULED} AND j.at <= $1 AND NOT j.paused AND {NOT_HELD}"
    " ORDER BY j.at LIMIT 1"
)
# Usually few jobs are due, or few later. Then the number that are due is exact.
_DUE_JOBS: Final = f"""
SELECT q.queue, (SELECT j.at {_OLDEST_DUE}) AS oldest, due.count AS due, later.count AS later
FROM {_QUEUES}
CROSS JOIN LATERAL (
    SELECT count(*) FROM (
        SELECT j.at FROM tidelog.jobs j WHERE {_SCHEDULED} AND j.at <= $1 ORDER BY j.at LIMIT {MAX_COUNTED}
    ) AS counted
) AS due
CROSS JOIN LATERAL (
    SELECT count(*) FROM (
        SELECT FROM tidelog.jobs j
        WHERE due.count = {MAX_COUNTED} AND {_SCHEDULED} AND j.at > $1 ORDER BY j.at LIMIT {MAX_COUNTED}
    ) AS counted
) AS later
"""
# The names are sorted. `IS TRUE` makes the test a lookup in a hash table, whatever their number, and no join.
_IS_NAMED: Final = (
    "queue BETWEEN ($1::text[])[1] AND $1[cardinality($1)] AND (queue IN (SELECT unnest($1))) IS TRUE"
)
_SETTINGS: Final = f"SELECT {names(QUEUE_COLUMNS)} FROM tidelog.queues WHERE {_IS_NAMED} ORDER BY queue"
_DEPTHS: Final = f"SELECT queue, state, count FROM tidelog.queue_depths WHERE {_IS_NAMED}"
_RECENT: Final = f"""
SELECT queue, sum(enqueued)::bigint, sum(succeeded + dead_lettered + quarantined + cancelled)::bigint
FROM tidelog.queue_activity WHERE window_start > $2 AND {_IS_NAMED} GROUP BY queue
"""
# A queue without jobs and settings keeps its row, so that an autoscaler that asks for it gets zeros.
_HAS_SETTINGS: Final = (
    "(q.paused OR q.fair"
    " OR num_nonnulls(q.concurrency_limit, q.key_limit, q.rate_limit, q.key_rate_limit, q.overrides) > 0)"
)
_LISTED: Final = f"""
SELECT queue FROM (
    SELECT queue FROM tidelog.queue_depths UNION SELECT queue FROM tidelog.queues q WHERE {_HAS_SETTINGS}
) AS listed WHERE queue > $1 ORDER BY queue LIMIT $2
"""
# One union and no join, so that no plan looks up each queue in an index.
_BUSIEST: Final = f"""
SELECT queue, count(*) OVER () AS total FROM (
    SELECT queue, NULL::timestamptz AS due_at, state, count FROM tidelog.queue_depths
    UNION ALL SELECT queue, NULL, NULL, NULL FROM tidelog.queues q WHERE {_HAS_SETTINGS}
    UNION ALL (
        SELECT queue, at, NULL, NULL FROM tidelog.jobs
        WHERE state_ordinal = {STATE_ORDINALS[JobState.SCHEDULED]} AND at <= $1
        ORDER BY at LIMIT {_MAX_OLDEST}
    )
) AS facts
WHERE queue LIKE ANY($2::text[])
GROUP BY queue
ORDER BY min(due_at),
    sum(count) FILTER (WHERE state IN ('{JobState.SCHEDULED.value}', '{JobState.LEASED.value}'))
    DESC NULLS LAST, queue
LIMIT $3
"""


async def listed(connection: Connection, *, after: str = "", limit: int | None = None) -> list[QueueName]:
    """The queues that have jobs, are paused or have a limit, by name."""
    return [row["queue"] for row in await connection.fetch(_LISTED, storable(after), limit)]


async def exists(connection: Connection, queue: QueueName) -> bool:
    """Whether a queue has a row or a job type. The second question needs a further grant."""
    for table in ("queues", "job_types"):
        if await connection.fetchval(f"SELECT EXISTS (SELECT FROM tidelog.{table} WHERE queue = $1)", queue):
            return True
    return False


async def loads(
    connection: Connection, now: Instant | None = None, queue: QueueName | None = None
) -> list[QueueLoad]:
    """All `listed` queues by name, or any one. `now` is the time of the server by default."""
    return await loads_of(connection, await listed(connection) if queue is None else [queue], now)


async def loads_of(
    connection: Connection, queues: Iterable[QueueName], now: Instant | None = None
) -> list[QueueLoad]:
    """The loads of these queues, by name, if they exist. `now` is the time of the server by default."""
    if now is None:
        now = await connection.fetchval("SELECT now()")
    since = Instant(now - RECENT_MINUTES * 60 * SECOND)
    wanted = sorted(set(map(storable, queues)))
    settings = [QueueRow(**dict(row)) for row in await connection.fetch(_SETTINGS, wanted)]
    depths = {each.queue: dict.fromkeys(JobState, 0) for each in settings}
    for queue, state, count in await connection.fetch(_DEPTHS, list(depths)):
        depths[queue][JobState(state)] = count
    recent = {queue: counts for queue, *counts in await connection.fetch(_RECENT, wanted, since)}
    due = await _due(connection, now, {queue: each[JobState.SCHEDULED] for queue, each in depths.items()})
    found = []
    for each in settings:
        count, oldest = due.get(each.queue, (JobCount(0), None))
        enqueued, ended = recent.get(each.queue, (0, 0))
        found.append(
            QueueLoad(
                settings=each,
                depths=depths[each.queue],
                due=count,
                oldest_due=oldest,
                enqueued=enqueued,
                ended=ended,
            )
        )
    return found


async def _due(
    connection: Connection, now: Instant, scheduled: Mapping[QueueName, int]
) -> dict[QueueName, tuple[JobCount, Instant | None]]:
    """For each queue with Scheduled jobs: how many are due, and since when."""
    queues = [queue for queue, count in scheduled.items() if count]
    found = {}
    for start in range(0, len(queues), _BATCH):
        rows = await connection.fetch(_DUE_JOBS, now, queues[start : start + _BATCH])
        for queue, oldest, due, later in rows:
            is_exact = later < MAX_COUNTED
            number = max(scheduled[queue] - later, due) if due == MAX_COUNTED and is_exact else due
            found[queue] = JobCount(number, is_exact), oldest
    return found


def like_patterns(patterns: Iterable[str]) -> list[str]:
    """Patterns of queues, in which `*` stands for any string, as patterns of `LIKE`."""
    return [pattern.replace("_", r"\_").replace("*", "%") for pattern in patterns]


class Busiest(NamedTuple):
    """Some queues, first the one whose oldest due job has waited longest, and how many there are in all."""

    loads: list[QueueLoad]
    total: int


async def busiest(
    connection: Connection, now: Instant, *, limit: int = 500, patterns: Iterable[str] = ("*",)
) -> Busiest:
    """The `listed` queues whose names match a pattern, in which `*` stands for any string.

    If there are more than `limit`, those of the jobs that have been due for longest, and then those with the
    most Scheduled and Leased jobs.
    """
    rows = await connection.fetch(_BUSIEST, now, like_patterns(patterns), limit)
    found = await loads_of(connection, [row["queue"] for row in rows], now)
    found.sort(key=lambda load: (load.oldest_due is None, load.oldest_due))
    return Busiest(found, rows[0]["total"] if rows else 0)


async def exist(connection: Connection) -> bool:
    """Whether there is a queue, that is, whether a job was ever enqueued."""
    found: bool = await connection.fetchval("SELECT EXISTS (SELECT FROM tidelog.queues)")
    return found


_QUEUE: Final = "FROM tidelog.jobs j WHERE j.queue = $1 AND j.state_ordinal ="
_DUE: Final = (
    "SELECT j.job_id, j.concurrency_key, j.paused"
    f" {_QUEUE} {STATE_ORDINALS[JobState.SCHEDULED]} AND j.at <= $2 AND {NOT_HELD}"
)
_DUE_BY_KEY: Final = f"""
WITH due AS (
    SELECT concurrency_key, count(*) FROM {held_keys("$1")}, LATERAL (
        ({_DUE} ORDER BY j.at LIMIT {MAX_COUNTED}) UNION ({_DUE} ORDER BY j.at DESC LIMIT {MAX_COUNTED})
    ) AS sample WHERE NOT paused GROUP BY 1
), running AS (
    SELECT j.concurrency_key, count(*) {_QUEUE} {STATE_ORDINALS[JobState.LEASED]} GROUP BY 1
)
SELECT due.concurrency_key, due.count, coalesce(running.count, 0),
    k.concurrency_limit, k.rate_limit, k.rate_window, k.rate_burst
FROM due LEFT JOIN running USING (concurrency_key) LEFT JOIN LATERAL (
    SELECT * FROM tidelog.key_controls
    WHERE queue = $1 AND concurrency_key = due.concurrency_key COLLATE "C" LIMIT 1
) AS k ON true
"""


async def startable(
    connection: Connection,
    queue: QueueName,
    now: Instant,
    key_limit: int | None,
    key_tokens: int | None = None,
) -> int:
    """How many due jobs of a queue could start now if each had a worker: within the limits of their keys.

    Looks at the 5,000 jobs that have been due for longest, and at as many that fell due last, besides those
    of `held_keys`. So many jobs of one key do not hide those of others.
    """
    total = 0
    for key, due, running, own_limit, *own_rate in await connection.fetch(_DUE_BY_KEY, storable(queue), now):
        limit, tokens = own_limit or key_limit, estimate_tokens(*own_rate) or key_tokens
        total += (
            due if key is None else min(due, due if limit is None else max(limit - running, 0), tokens or due)
        )
    return total


class LateJob(NamedTuple):
    """Since when a job is due, and its concurrency key."""

    due_time: Instant
    key: KeyLoad | None


_HAS_PLAN: Final = "num_nonnulls(paused_at, concurrency_limit, rate_limit) > 0"
_OLDEST_JOBS: Final = " UNION ".join(
    f"SELECT oldest.* FROM unnest($2::text[]) AS q (queue), LATERAL {held},"
    f" LATERAL (SELECT j.job_id, j.at {_OLDEST_DUE}) AS oldest"
    for held in (held_keys("q.queue"), held_keys("q.queue", _HAS_PLAN))
)


async def late_jobs(
    connection: Connection, queues: Iterable[QueueName], now: Instant
) -> dict[QueueName, list[LateJob]]:
    """For each queue, the job of `QueueLoad.oldest_due`, and then the oldest without a limit of its key.

    Otherwise one tenant that waits for its own rate would hide the others. Both are left out unless late.
    """
    rows = await connection.fetch(f"{_OLDEST_JOBS} ORDER BY at", now, list(queues))
    keys = await key_loads(connection, [job_id for job_id, _ in rows])
    found: dict[QueueName, list[LateJob]] = {}
    for job_id, at in rows:
        if now - at > _LATE:
            found.setdefault(queue_of(job_id), []).append(LateJob(at, keys.get(job_id)))
    return found


_RECENT_JOBS: Final = " UNION ALL ".join(
    "(SELECT job_id, queue, concurrency_key, member_of FROM tidelog.jobs"
    f" WHERE state_ordinal = {STATE_ORDINALS[state]} ORDER BY at DESC LIMIT 500)"
    for state in (JobState.SCHEDULED, JobState.LEASED, JobState.SUCCEEDED)
)
# Members and the jobs that a worker has started may have inherited a key that is meant for another queue.
# Old readers of single columns may not read `is_follow_up`.
_IGNORING_KEYS: Final = f"""
SELECT queue FROM tidelog.queues WHERE NOT fair AND key_limit IS NULL AND key_rate_limit IS NULL
    AND queue IN (
        SELECT queue FROM ({_RECENT_JOBS}) AS j WHERE concurrency_key IS NOT NULL AND member_of IS NULL AND (
            SELECT worker_id FROM tidelog.job_transitions t WHERE t.job_id = j.job_id AND ordinal = 0
        ) IS NULL
        GROUP BY queue HAVING NOT bool_or(concurrency_key COLLATE "C" IN (
            SELECT concurrency_key FROM tidelog.key_controls WHERE queue = '{ALL_QUEUES}'
        ))
    ) AND NOT EXISTS (SELECT FROM tidelog.key_controls k WHERE k.queue = queues.queue)
ORDER BY queue
"""


async def ignoring_keys(connection: Connection) -> tuple[QueueName, ...]:
    """The queues without a setting for keys, although a producer has given a recent job one."""
    return tuple(row["queue"] for row in await connection.fetch(_IGNORING_KEYS))
