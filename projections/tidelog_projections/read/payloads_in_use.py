"""The payloads that workers will get, and when each job type was last enqueued: for `tidelog check`."""

from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.identity import JobId, QueueName, ScheduleId
from tidelog_events.instants import Instant
from tidelog_events.jsontext import JsonBytes
from tidelog_events.record import JobRecord
from tidelog_events.steps import StepRecord, StepValue
from tidelog_projections.read import queries
from tidelog_projections.tables.job_steps import STEP_FIELDS, job_steps, read_step
from tidelog_projections.tables.statistics import OTHER

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_JOBS: Final = """
SELECT state_ordinal, at, job_id, queue, wire_name, payload, returned,
    concurrency_key, order_key, unique_key, debounce_until, workflow_id, schedule_id
FROM tidelog.jobs"""
_LIVE: Final = f"""{_JOBS}
WHERE state_ordinal < 3 AND (state_ordinal, at, job_id) > ($1, $2, $3)
ORDER BY state_ordinal, at, job_id LIMIT 200
"""
_STOPPING: Final = f"""{_JOBS}
WHERE order_position IS NOT NULL AND state_ordinal > 2 AND wire_name = ANY($1) AND job_id > $2
ORDER BY job_id LIMIT 200
"""
_CONTROLLED: Final = "SELECT DISTINCT queue, concurrency_key FROM tidelog.key_controls"
_STEPS: Final = (
    f"SELECT {STEP_FIELDS}, job_id FROM tidelog.job_steps WHERE job_id = ANY($1) ORDER BY job_id, position"
)
_REQUEUES: Final = "SELECT count(*) FROM tidelog.audit WHERE target = $1 AND action = 'requeue' AND at >= $2"
_DEAD_LETTERS: Final = (
    "SELECT queue, wire_name, count(*) FROM tidelog.jobs"
    " WHERE state_ordinal IN (5, 6) AND wire_name = ANY($1) GROUP BY queue, wire_name"
)
_SCHEDULES: Final = """
SELECT schedule_id, queue, wire_name, payload, concurrency_key, order_key FROM tidelog.schedules
WHERE schedule_id > $1 ORDER BY schedule_id LIMIT 200
"""
_LAST_ENQUEUES: Final = """
SELECT queue, wire_name, max(window_start), max(window_seconds) FROM tidelog.queue_activity
WHERE window_start >= $1 AND enqueued > 0 AND wire_name <> $2
GROUP BY queue, wire_name ORDER BY sum(enqueued) DESC
"""


class LiveJob(NamedTuple):
    """A job that has not ended, or that stops its order key."""

    state_ordinal: int
    at: Instant
    job_id: JobId
    queue: QueueName
    wire_name: str
    payload: JsonBytes
    returned: int
    concurrency_key: str | None
    order_key: str | None
    unique_key: str | None
    debounce_until: Instant | None
    workflow_id: str | None
    schedule_id: ScheduleId | None
    steps: list[StepValue]


class JobPast(NamedTuple):
    """What a replay needs of a job."""

    record: JobRecord
    steps: list[StepRecord]
    is_requeued: bool


class SchedulePayload(NamedTuple):
    """What a schedule enqueues."""

    schedule_id: ScheduleId
    queue: QueueName
    wire_name: str
    payload: JsonBytes
    concurrency_key: str | None
    order_key: str | None


class LastEnqueue(NamedTuple):
    """The newest job of a queue and type was enqueued within `seconds` after `start`."""

    queue: QueueName
    wire_name: str
    start: Instant
    seconds: int


async def live_jobs(connection: Connection, after: LiveJob | None) -> list[LiveJob]:
    """The next page of the jobs that have not ended. One whose state changes may be missed or repeated."""
    rows = await connection.fetch(_LIVE, *((-1, 0, "") if after is None else after[:3]))
    jobs = {row["job_id"]: LiveJob(**dict(row), steps=[]) for row in rows}
    for row in await connection.fetch(_STEPS, list(jobs)):
        jobs[row["job_id"]].steps.append(read_step(row))
    return list(jobs.values())


async def stopping_jobs(
    connection: Connection, wire_names: list[str], after: LiveJob | None
) -> list[LiveJob]:
    """The next page of the failed jobs of these types that stop their order keys, without their steps."""
    rows = await connection.fetch(_STOPPING, wire_names, "" if after is None else after.job_id)
    return [LiveJob(**dict(row), steps=[]) for row in rows]


async def controlled_keys(connection: Connection) -> list[tuple[str, str]]:
    """The queue, which may be `*`, and the concurrency key of each key with controls."""
    return [tuple(row) for row in await connection.fetch(_CONTROLLED)]


async def job_past(connection: Connection, job_id: JobId) -> JobPast | None:
    """A job and its steps from one snapshot. None if it has ended, or has neither recorded nor waited."""
    async with connection.transaction(isolation="repeatable_read", readonly=True):
        record, steps = await queries.job(connection, job_id), await job_steps(connection, job_id)
        if record is None or record.state.is_terminal or not (steps or record.wait):
            return None
        requeues = await connection.fetchval(_REQUEUES, job_id, record.enqueued_at)
        return JobPast(record, steps, requeues > 0)


async def schedule_payloads(connection: Connection, after: str) -> list[SchedulePayload]:
    """The next page of schedules, by id."""
    return [SchedulePayload(*row) for row in await connection.fetch(_SCHEDULES, after)]


async def dead_letters(connection: Connection, wire_names: list[str]) -> list[tuple[QueueName, str, int]]:
    """How many jobs of these types are dead-lettered or quarantined, by queue and type."""
    return [tuple(row) for row in await connection.fetch(_DEAD_LETTERS, wire_names)]


async def last_enqueues(connection: Connection, since: Instant) -> list[LastEnqueue]:
    """The job types of each queue since a time, the most frequent first."""
    return [LastEnqueue(*row) for row in await connection.fetch(_LAST_ENQUEUES, since, OTHER)]
