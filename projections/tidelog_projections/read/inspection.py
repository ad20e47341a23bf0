"""The state of Postgres, the schema and the queues, for `tidelog doctor`. Changes nothing."""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from asyncpg import InsufficientPrivilegeError

from tidelog_events.identity import OF_SOURCE, JobId, Partition, QueueName, ScheduleId
from tidelog_events.instants import SECOND, Instant
from tidelog_postgres.connection import Postgres
from tidelog_postgres.embedded import EmbeddedPostgres, embedded_folder, require_server
from tidelog_postgres.errors import ProjectionError
from tidelog_postgres.indexes import IndexState, unbuilt_indexes
from tidelog_postgres.migration import LateIndex, find_version
from tidelog_projections.read import queries
from tidelog_projections.read.batches import IdleBatch, idle_batches
from tidelog_projections.read.diagnostics import HangingHandler, hanging_handlers
from tidelog_projections.read.failing_steps import StepFailureGroup, step_groups
from tidelog_projections.read.following import hides_values, unwritten
from tidelog_projections.read.jobs import MAX_COUNTED
from tidelog_projections.read.order import StoppedKey, stopped_keys
from tidelog_projections.read.plain_payloads import PlainPayload, plain_payloads
from tidelog_projections.read.queues import LateJob, QueueLoad, ignoring_keys, late_jobs, listed, loads_of
from tidelog_projections.read.roster import Roster, live_workers
from tidelog_projections.tables.failures import FailureReason, frequent_reasons
from tidelog_projections.tables.installation import acknowledged_until
from tidelog_projections.tables.position import ProjectionPosition
from tidelog_projections.tables.schedules import broken, skipping
from tidelog_projections.tables.statistics import Activity, activity
from tidelog_projections.versions import PROJECTION, SCHEMA_VERSION

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_HOUR: Final = 3_600 * SECOND
_FAR_SECONDS: Final = 0.005
RECENT_SECONDS: Final = 600
"""The period that `Inspection.recent` covers."""
MIN_FAILURES: Final = 10
"""Fewer failures in `RECENT_SECONDS` are not a burst."""
USUAL_SECONDS: Final = 23 * 3_600
"""The period that `Inspection.usual` covers. It ends an hour ago."""
_SERVER_VERSION: Final = "SELECT split_part(current_setting('server_version'), ' ', 1)"
"""Reads the version without a packager's suffix, such as that in `16.2 (Debian …)`."""

# ruff: noqa: S608  the statements contain only our own constants

# Workers return such jobs for at most 90 s at a time.
_RETURNED: Final = f"""
SELECT DISTINCT ON (j.queue) j.queue, count(*) OVER (PARTITION BY j.queue), j.job_id, last.error FROM (
    SELECT job_id, queue, returned, wait FROM tidelog.jobs
    WHERE state_ordinal = 0 AND at > now() AND at < now() + interval '90 s' LIMIT {MAX_COUNTED}
) AS j, LATERAL (
    SELECT type, error FROM tidelog.job_transitions t WHERE t.job_id = j.job_id ORDER BY ordinal DESC LIMIT 1
) AS last WHERE j.returned > 0 AND j.wait IS NULL AND last.type = 'returned' AND last.error IS NOT NULL
ORDER BY j.queue, j.job_id
"""
_SAVED_LOSSES: Final = " UNION ALL ".join(
    f"SELECT '{table}', count(*), max(saved_at) FROM tidelog.{table} HAVING count(*) > 0"
    for table in ("lost_jobs", "lost_changes")
)
_REJECTS: Final = """
SELECT count(*), max(at), (
    SELECT reason FROM tidelog.projection_rejects ORDER BY at DESC, log_offset DESC LIMIT 1
) FROM tidelog.projection_rejects
"""
_FAILED_RECORDS: Final = f"""
SELECT wire_name, queue, state, count(*) FROM (
    SELECT job_id, wire_name, queue, state, order_position FROM tidelog.jobs
    WHERE state_ordinal IN (5, 6) LIMIT {MAX_COUNTED}
) AS failed WHERE order_position IS NULL AND job_id ~ '{OF_SOURCE.pattern}' GROUP BY wire_name, queue, state
"""


class SavedLoss(NamedTuple):
    """How many rows `lost_jobs` or `lost_changes` has, and when the newest one was saved."""

    table: str
    rows: int
    at: Instant


class ReturnedJobs(NamedTuple):
    """How many jobs of a queue no worker could run, and the reason for one of them."""

    queue: QueueName
    jobs: int
    job_id: JobId
    reason: str


@dataclass(frozen=True, slots=True)
class Inspection:
    """The state of Postgres.

    The fields from `positions` on are empty if the schema is missing or older than this release.

    Attributes:
        address: the server's address, without the password.
        server_version: such as `16.2`.
        schema_version: 0 if there is no schema.
        clock_ahead: seconds by which the server's clock is ahead of this host's. Negative if it is behind.
        clock_within: the possible error of `clock_ahead`, in seconds: half the round trip.
        positions: the position in each partition.
        rejects: how many records are in `projection_rejects`.
        newest_reject, rejected_at: why and when the newest of them was rejected.
        saved_losses: what the log has lost, as far as the role may read it.
        acknowledged_until: the time of the newest loss that an operator has acknowledged.
        queues: all queues that have jobs or settings, or had jobs in the last ten minutes.
        plain_payloads: those of encrypted job types. None if the role may not read them.
        roster: the live workers. None if the role may not read them.
        late: by queue, its `late_jobs`.
        recent: what happened in the last ten minutes, by queue and job type.
        usual: what happened in the day before the last hour, by queue and job type. Only read if jobs are
            late, or a type has failed `MIN_FAILURES` times.
        failing: why jobs fail, by job type. Read when `usual` is.
        failing_steps: the largest groups of jobs that retry a step, as far as the role may read them.
        broken_schedules: with the reason why each creates no more jobs.
        skipping_schedules: the schedules that skip runs, with the time of the newest job.
        hanging: the hanging handlers of all queues.
        idle_batches: the batches that have been open for a day without a new member.
        stopped_keys: the order keys whose first job is dead-lettered or quarantined.
        dropped: how many jobs of each queue missed their deadline in the last hour, if any did.
        returned: by queue, the jobs that workers could not run, and will be offered again soon.
        failed_records: the dead-lettered and quarantined jobs of sources that stop no key: their type, queue,
            state and number.
        ignoring_keys: the queues whose jobs have concurrency keys to no effect.
        unwritten, hides_values, unbuilt_indexes: see the functions of these names.
        is_compatible: whether this release may start on the schema, even if a later release has upgraded it.
    """

    address: str
    server_version: str
    schema_version: int
    clock_ahead: float
    clock_within: float
    positions: dict[Partition, ProjectionPosition] = field(default_factory=dict)
    rejects: int = 0
    newest_reject: str | None = None
    rejected_at: Instant | None = None
    saved_losses: tuple[SavedLoss, ...] = ()
    acknowledged_until: Instant | None = None
    queues: tuple[QueueLoad, ...] = ()
    roster: Roster | None = None
    late: dict[QueueName, list[LateJob]] = field(default_factory=dict)
    recent: tuple[Activity, ...] = ()
    usual: tuple[Activity, ...] = ()
    failing: dict[str, FailureReason] = field(default_factory=dict)
    failing_steps: tuple[StepFailureGroup, ...] = ()
    broken_schedules: dict[ScheduleId, str] = field(default_factory=dict)
    skipping_schedules: dict[ScheduleId, Instant | None] = field(default_factory=dict)
    hanging: tuple[HangingHandler, ...] = ()
    idle_batches: tuple[IdleBatch, ...] = ()
    stopped_keys: tuple[StoppedKey, ...] = ()
    dropped: dict[QueueName, int] = field(default_factory=dict)
    returned: tuple[ReturnedJobs, ...] = ()
    failed_records: tuple[tuple[str, QueueName, str, int], ...] = ()
    ignoring_keys: tuple[QueueName, ...] = ()
    unwritten: tuple[tuple[str, int, str], ...] = ()
    hides_values: bool = False
    plain_payloads: list[PlainPayload] | None = None
    unbuilt_indexes: dict[LateIndex, IndexState] = field(default_factory=dict)
    is_compatible: bool = False


def count_failures(activities: Iterable[Activity]) -> Counter[str | None]:
    """The number of failed attempts of each job type."""
    failures = Counter[str | None]()
    for each in activities:
        failures[each.wire_name] += each.failed
    return failures


async def inspect(address: str, *, retry_seconds: float) -> Inspection:
    """Inspect the server and the schema.

    Args:
        address: a `postgresql://` DSN, or `embedded:FOLDER`, whose server is started if it exists.
        retry_seconds: how long to retry if Postgres is not available.

    Raises:
        ProjectionUnavailable, EmbeddedPostgresError: the server does not respond.
        ProjectionRefused: the server is too old, or the role may not read.
    """
    require_server(address)
    folder = embedded_folder(address)
    server = None if folder is None else await EmbeddedPostgres.start(folder)
    try:
        dsn = address if server is None else server.dsn
        postgres = await Postgres.connect(dsn, max_connections=3, retry_seconds=retry_seconds)
        try:
            return await postgres.run(lambda connection: _inspect(connection, postgres))
        finally:
            await postgres.close()
    finally:
        if server is not None:
            await server.stop()


async def _inspect(connection: Connection, postgres: Postgres) -> Inspection:
    sent_at, began = time.time(), time.monotonic()
    ((server_version, server_time),) = await connection.fetch(f"{_SERVER_VERSION}, clock_timestamp()")
    half_trip = (time.monotonic() - began) / 2

    async def read_aside(read: Callable[[Connection, Instant], Awaitable[dict[str, Any]]]) -> dict[str, Any]:
        """Read on another connection if the server is far. Returns nothing if that fails, as at a limit."""
        if half_trip > _FAR_SECONDS:
            with suppress(ProjectionError):
                async with postgres.session() as other:
                    return await read(other, server_time)
        return {}

    # The three connections have about equally many round trips, counting those that open them.
    aside = {read: asyncio.create_task(read_aside(read)) for read in (_read_progress, _read_jobs)}
    try:
        version = await find_version(connection, PROJECTION)
        inspection = Inspection(
            postgres.address,
            server_version=server_version,
            schema_version=version.newest,
            clock_ahead=server_time / SECOND - (sent_at + half_trip),
            clock_within=half_trip,
        )
        if inspection.schema_version < SCHEMA_VERSION:
            return inspection
        found = await _read_queues(connection, server_time)
        for read, task in aside.items():
            found |= await task or await read(connection, server_time)
        return replace(inspection, **found, is_compatible=version.required <= SCHEMA_VERSION)
    finally:
        for task in aside.values():
            task.cancel()
        await asyncio.wait(aside.values())


async def _read_queues(connection: Connection, server_time: Instant) -> dict[str, Any]:
    recent = await activity(
        connection,
        since=Instant(server_time - RECENT_SECONDS * SECOND),
        until=server_time,
        by=["queue", "wire_name"],
    )
    names = {*await listed(connection), *(each.queue for each in recent if each.queue is not None)}
    queues = tuple(await loads_of(connection, names, server_time))
    usual: list[Activity] = []
    failing: dict[str, FailureReason] = {}
    late = [load.settings.queue for load in queues if load.is_late(server_time)]
    if late or any(count >= MIN_FAILURES for count in count_failures(recent).values()):
        usual = await activity(
            connection,
            since=Instant(server_time - _HOUR - USUAL_SECONDS * SECOND),
            until=Instant(server_time - _HOUR),
            by=["queue", "wire_name"],
            histograms=True,
        )
        failing = await frequent_reasons(connection, Instant(server_time - RECENT_SECONDS * SECOND))
    return {
        "queues": queues,
        "roster": await live_workers(connection),
        "late": await late_jobs(connection, late, server_time) if late else {},
        "recent": tuple(recent),
        "usual": tuple(usual),
        "failing": failing,
        "broken_schedules": await broken(connection),
        "skipping_schedules": await skipping(connection),
        "ignoring_keys": await ignoring_keys(connection),
        "unbuilt_indexes": await unbuilt_indexes(connection, PROJECTION),
    }


async def _read_progress(connection: Connection, _: Instant) -> dict[str, Any]:
    failing: list[StepFailureGroup] = []
    with suppress(InsufficientPrivilegeError):
        failing = (await step_groups(connection, limit=100))[0]
    losses: list[SavedLoss] = []
    with suppress(InsufficientPrivilegeError):
        losses = [SavedLoss(*row) for row in await connection.fetch(_SAVED_LOSSES)]
    ((rejects, rejected_at, newest_reject),) = await connection.fetch(_REJECTS)
    return {
        "failing_steps": tuple(failing),
        "saved_losses": tuple(losses),
        "acknowledged_until": await acknowledged_until(connection),
        "rejects": rejects,
        "rejected_at": rejected_at,
        "newest_reject": newest_reject,
        "positions": await queries.positions(connection),
    }


async def _read_jobs(connection: Connection, server_time: Instant) -> dict[str, Any]:
    hour = await activity(connection, since=Instant(server_time - _HOUR), until=server_time, by=["queue"])
    lacking: tuple[object, ...] = ()
    with suppress(InsufficientPrivilegeError):
        lacking = tuple(await unwritten(connection))
    plain: list[PlainPayload] | None = None
    with suppress(InsufficientPrivilegeError):
        plain = await plain_payloads(connection)
    return {
        "plain_payloads": plain,
        "unwritten": lacking,
        "hides_values": await hides_values(connection),
        "hanging": await hanging_handlers(connection, server_time),
        "idle_batches": await idle_batches(connection, server_time),
        "stopped_keys": await stopped_keys(connection),
        "dropped": {each.queue: each.dropped for each in hour if each.queue is not None and each.dropped},
        "returned": tuple(ReturnedJobs(*row) for row in await connection.fetch(_RETURNED)),
        "failed_records": tuple(map(tuple, await connection.fetch(_FAILED_RECORDS))),
    }
