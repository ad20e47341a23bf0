"""Finds jobs, queues, job types and schedules by a part of their names, for the search field (`search`)."""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog_events.identity import JobId, QueueName, ScheduleId
from tidelog_events.states import JobState
from tidelog_postgres.statements import storable
from tidelog_projections.read.queues import like_patterns

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidelog_postgres.connection import Connection

MAX_HITS: Final = 10
"""The most hits of each kind."""
_MAX_QUEUES: Final = 500
"""In how many queues to look for a key."""


@dataclass(frozen=True, slots=True)
class FoundJob:
    """A job whose id begins with the search string."""

    job_id: JobId
    wire_name: str
    state: JobState


@dataclass(frozen=True, slots=True)
class Hits:
    """What was found, at most `MAX_HITS` of each kind, by name. `is_cut`: whether there is more."""

    jobs: list[FoundJob]
    queues: list[QueueName]
    wire_names: list[str]
    schedules: list[ScheduleId]
    is_cut: bool = False


# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_SHORT_ID: Final = re.compile(r"(.+?)(?:…|\.\.\.)([0-9a-f]+)")
"""An id as lists show it, without its middle."""
_LIMIT: Final = f"LIMIT {MAX_HITS + 1}"
_IS_VISIBLE: Final = "queue LIKE ANY($2::text[])"
# No character of an id sorts after "~".
_JOBS: Final = (
    "SELECT job_id, wire_name, state FROM tidelog.jobs WHERE job_id >= $1 AND job_id < $1 || '~'"
    f" AND job_id LIKE $3 AND {_IS_VISIBLE} ORDER BY job_id {_LIMIT}"
)
_JOBS_BY_KEY: Final = f"""
SELECT j.* FROM (
    SELECT queue || '/' || $1 AS first FROM tidelog.queue_depths WHERE {_IS_VISIBLE} GROUP BY queue
    ORDER BY queue LIMIT {_MAX_QUEUES}
) AS q CROSS JOIN LATERAL (
    SELECT job_id, wire_name, state FROM tidelog.jobs
    WHERE job_id >= q.first AND job_id < q.first || '~' AND job_id LIKE $3 ORDER BY job_id {_LIMIT}
) AS j {_LIMIT}
"""
_NAMES: Final = [
    f"SELECT DISTINCT {name} FROM tidelog.{table} WHERE position(lower($1) IN lower({name})) > 0"
    f" AND {_IS_VISIBLE} ORDER BY {name} {_LIMIT}"
    for table, name in (("queues", "queue"), ("job_counts", "wire_name"), ("schedules", "schedule_id"))
]


async def search(connection: Connection, text: str, patterns: Iterable[str] = ("*",)) -> Hits:
    """Search for a string, in the queues that match a pattern.

    Jobs are found by the start of their id or of its key, or by their short id. All others are found by any
    part of their name.
    """
    text, visible = storable(text.strip()), like_patterns(patterns)
    if not text:
        return Hits([], [], [], [])
    start, end = short.groups() if (short := _SHORT_ID.fullmatch(text)) else (text, "")
    found = await connection.fetch(_JOBS if "/" in start else _JOBS_BY_KEY, start, visible, f"%{end}")
    jobs = [FoundJob(row["job_id"], row["wire_name"], JobState(row["state"])) for row in found]
    names = [[row[0] for row in await connection.fetch(query, text, visible)] for query in _NAMES]
    queues, wire_names, schedules = (each[:MAX_HITS] for each in names)
    return Hits(jobs[:MAX_HITS], queues, wire_names, schedules, max(map(len, (jobs, *names))) > MAX_HITS)
