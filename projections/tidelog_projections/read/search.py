"""Finds jobs, queues, job types and schedules by a part of their names, for the search field (`search`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog_events.identity import JobId, QueueName, ScheduleId
from tidelog_events.states import JobState
from tidelog_postgres.statements import storable

if TYPE_CHECKING:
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
    """What was found, at most `MAX_HITS` of each kind, by name."""

    jobs: list[FoundJob]
    queues: list[QueueName]
    wire_names: list[str]
    schedules: list[ScheduleId]


# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

# No character of an id sorts after "~".
_JOBS: Final = (
    "SELECT job_id, wire_name, state FROM tidelog.jobs WHERE job_id >= $1 AND job_id < $1 || '~'"
    f" ORDER BY job_id LIMIT {MAX_HITS}"
)
_JOBS_BY_KEY: Final = f"""
SELECT j.* FROM (
    SELECT queue || '/' || $1 AS first FROM tidelog.queue_depths GROUP BY queue
    ORDER BY queue LIMIT {_MAX_QUEUES}
) AS q CROSS JOIN LATERAL (
    SELECT job_id, wire_name, state FROM tidelog.jobs WHERE job_id >= q.first AND job_id < q.first || '~'
    ORDER BY job_id LIMIT {MAX_HITS}
) AS j LIMIT {MAX_HITS}
"""
_QUEUES: Final = (
    "SELECT queue FROM tidelog.queues WHERE position(lower($1) IN lower(queue)) > 0"
    f" ORDER BY queue LIMIT {MAX_HITS}"
)
_WIRE_NAMES: Final = (
    "SELECT DISTINCT wire_name FROM tidelog.job_counts WHERE position(lower($1) IN lower(wire_name)) > 0"
    f" ORDER BY wire_name LIMIT {MAX_HITS}"
)
_SCHEDULES: Final = (
    "SELECT schedule_id FROM tidelog.schedules WHERE position(lower($1) IN lower(schedule_id)) > 0"
    f" ORDER BY schedule_id LIMIT {MAX_HITS}"
)


async def search(connection: Connection, text: str) -> Hits:
    """Search for a string.

    Jobs are found by the start of their id or of its key, all others by any part of their name.
    """
    text = storable(text.strip())
    if not text:
        return Hits([], [], [], [])
    found = await connection.fetch(_JOBS if "/" in text else _JOBS_BY_KEY, text)
    return Hits(
        [FoundJob(row["job_id"], row["wire_name"], JobState(row["state"])) for row in found],
        [row["queue"] for row in await connection.fetch(_QUEUES, text)],
        [row["wire_name"] for row in await connection.fetch(_WIRE_NAMES, text)],
        [row["schedule_id"] for row in await connection.fetch(_SCHEDULES, text)],
    )
