"""Schedules and their skipped ticks: what events change, writing it, and reading it.

`ScheduleRecord` applies the events. As with jobs, an event never changes a row that is newer.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import orjson
from msgspec.structs import astuple

from tidelog_events.bounds import MAX_SCHEDULE_SKIPS
from tidelog_events.identity import JobId, QueueName, ScheduleId, Sequence
from tidelog_events.instants import Instant, from_seconds, to_seconds
from tidelog_events.retry import RetryPolicy
from tidelog_events.schedule_record import ScheduleRecord, ScheduleSkip, ScheduleView
from tidelog_events.states import CatchUp, JobState
from tidelog_events.transitions import ScheduleEvent, SchedulePut, ScheduleRemoved, ScheduleTicked
from tidelog_events.wire import Message, Tags, decode, encode, read_tag, write_tag
from tidelog_postgres.lookups import joined, row_of_new, rows_with, select
from tidelog_postgres.paging import DEFAULT_PAGE, check_limit, read_cursor, write_cursor
from tidelog_postgres.statements import (
    Row,
    execute_rows,
    insert,
    keep_newer,
    names,
    storable,
    storable_tags,
    unnest,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    import asyncpg

    from tidelog_postgres.connection import Connection


@dataclass(slots=True)
class ScheduleChange:
    """What changes about one schedule.

    Attributes:
        record: the content of its row. None if it has no row or loses it.
        is_defined: write the whole row.
        is_changed: write at least the columns that ticks and triggers change.
        delete_before: delete the stored rows of the schedule that are older than this sequence.
        skips: to add, oldest first.
    """

    record: ScheduleRecord | None
    is_defined: bool = False
    is_changed: bool = False
    delete_before: Sequence | None = None
    skips: list[ScheduleSkip] = field(default_factory=list)

    def add(self, event: ScheduleEvent) -> None:
        """Apply the next event."""
        if isinstance(event, ScheduleRemoved):
            self._delete(event)
            return
        if isinstance(event, ScheduleTicked):
            self.skips += [
                ScheduleSkip(
                    schedule_id=event.schedule_id,
                    tick=tick,
                    at=event.at,
                    partition=event.partition,
                    sequence=event.sequence,
                )
                for tick in event.skipped
            ]
        if self.record is None:
            # Other events without a row follow a definition that could not be read. They have no effect.
            if isinstance(event, SchedulePut):
                self.record = ScheduleRecord.put(event)
                self.is_defined = True
        elif event.sequence > self.record.sequence:
            self.record.apply(event)
            self.is_changed = True
            self.is_defined |= isinstance(event, SchedulePut)

    def _delete(self, event: ScheduleRemoved) -> None:
        self.delete_before = event.sequence
        self.skips.clear()
        if self.record is not None and self.record.sequence < event.sequence:
            self.record = None
            self.is_defined = self.is_changed = False


class ScheduleChanges:
    """Everything that consecutive events of one partition change about schedules.

    Args:
        stored: the stored records of the schedules that the events name. Fields that only a definition
            changes are not needed.

    Attributes:
        runs: schedules with a job that has changed.
    """

    def __init__(self, stored: Mapping[ScheduleId, ScheduleRecord]) -> None:
        self._stored = stored
        self.changes: dict[ScheduleId, ScheduleChange] = {}
        self.runs: set[ScheduleId] = set()

    def add(self, event: ScheduleEvent) -> None:
        """Apply the next event."""
        change = self.changes.get(event.schedule_id)
        if change is None:
            stored = self._stored.get(event.schedule_id)
            change = self.changes[event.schedule_id] = ScheduleChange(stored)
        change.add(event)

    def put(self, record: ScheduleRecord) -> None:
        """Add the record of a schedule that has no row yet, for a rebuild."""
        self.changes[record.schedule_id] = ScheduleChange(record, is_defined=True)


_CHANGING_COLUMNS: Final = (
    ("schedule_id", "text"),
    ("settled_until", "timestamptz"),
    ("next_due", "timestamptz"),
    ("error", "text"),
    ("last_job_id", "text"),
    ("last_minted_at", "timestamptz"),
    ("skipped_count", "bigint"),
    ("paused", "boolean"),
    ("resumed_at", "timestamptz"),
    ("sequence", "bigint"),
)
"""The id, and what ticks, triggers and pauses change."""
_DEFINED_COLUMNS: Final = (
    ("queue", "text"),
    ("cron", "text"),
    ("time_zone", "text"),
    ("wire_name", "text"),
    ("payload", "json"),
    ("tags", "json"),
    ("retry", "json"),
    ("catch_up", "text"),
    ("no_overlap", "boolean"),
    ("priority", "integer"),
    ("expires_in", "double precision"),
    ("cancel_at_deadline", "boolean"),
    ("concurrency_key", "text"),
    ("order_key", "text"),
    ("continue_on_failure", "boolean"),
    ("put_at", "timestamptz"),
    ("put_by", "text"),
    ("partition", "integer"),
)
_COLUMNS: Final = _CHANGING_COLUMNS + _DEFINED_COLUMNS
_SKIP_COLUMNS: Final = (
    ("schedule_id", "text"),
    ("tick", "timestamptz"),
    ("at", "timestamptz"),
    ("partition", "integer"),
    ("sequence", "bigint"),
)

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_LOCK: Final = f"{select('', 'schedules', 'schedule_id')} FOR NO KEY UPDATE"
_OLDER_ROW: Final = row_of_new("schedules", "schedule_id", "schedules.sequence < new.sequence")
_READ_CHANGING: Final = select(
    f"{names(_CHANGING_COLUMNS)}, queue, partition, put_at", "schedules", "schedule_id"
)
_DELETE: Final = f"""
WITH new AS (SELECT * FROM unnest($1::text[], $2::bigint[]) AS deleted (schedule_id, sequence)),
skips AS (
    DELETE FROM schedule_skips s USING new
    WHERE {joined("s.schedule_id", "new.schedule_id")} AND s.sequence < new.sequence
)
DELETE FROM schedules USING new, {_OLDER_ROW}
"""
_PUT: Final = insert("schedules", _COLUMNS, keep_newer("schedules", "schedule_id", _COLUMNS))
_UPDATE: Final = (
    "UPDATE schedules SET "
    + ", ".join(f"{name} = new.{name}" for name, _ in _CHANGING_COLUMNS[1:])
    + f" FROM {unnest(_CHANGING_COLUMNS)}, {_OLDER_ROW}"
)
_INSERT_SKIPS: Final = insert("schedule_skips", _SKIP_COLUMNS, "DO NOTHING")
_TRIM_SKIPS: Final = f"""
DELETE FROM schedule_skips s USING unnest($1::text[]) AS skipping (schedule_id)
WHERE {joined("s.schedule_id", "skipping.schedule_id")} AND s.tick < (
    SELECT newest.tick FROM schedule_skips newest WHERE newest.schedule_id = skipping.schedule_id
    ORDER BY newest.tick DESC OFFSET {MAX_SCHEDULE_SKIPS - 1} LIMIT 1
)
"""

# Read from `jobs`, because a batch may end between a new job and the event that names it as the last one.
_JOB_STATE: Final = select("state", "jobs", "job_id", "ARRAY[schedules.last_job_id]")
_SET_JOB_STATES: Final = f"""
UPDATE schedules SET last_job_state = ({_JOB_STATE})
WHERE {rows_with("schedules", "schedule_id")} AND last_job_state IS DISTINCT FROM ({_JOB_STATE})
"""


async def read_schedules(
    connection: Connection, schedule_ids: Iterable[ScheduleId]
) -> dict[ScheduleId, ScheduleRecord]:
    """The stored records, to apply events to. Fields that only a definition changes are blank."""
    wanted = set(schedule_ids)
    if not wanted:
        return {}
    rows = await connection.fetch(_READ_CHANGING, list(wanted))
    return {
        row["schedule_id"]: ScheduleRecord(**dict(row), cron="", wire_name="", put_by=None) for row in rows
    }


async def write_schedules(connection: Connection, schedules: ScheduleChanges) -> None:
    """Write what has changed, in the caller's transaction."""
    if not (touched := list(schedules.runs | schedules.changes.keys())):
        return
    await connection.execute(_LOCK, touched)
    deleted: list[Row] = []
    defined: list[Row] = []
    changed: list[Row] = []
    skips: list[Row] = []
    for schedule_id, change in schedules.changes.items():
        if change.delete_before is not None:
            deleted.append((schedule_id, change.delete_before))
        if change.record is None:
            continue
        if change.is_defined:
            defined.append(_changing_row(change.record) + _defined_row(change.record))
        elif change.is_changed:
            changed.append(_changing_row(change.record))
        skips += map(astuple, change.skips[-MAX_SCHEDULE_SKIPS:])
    await execute_rows(connection, _DELETE, deleted)
    await execute_rows(connection, _PUT, defined)
    await execute_rows(connection, _UPDATE, changed)
    await execute_rows(connection, _INSERT_SKIPS, skips)
    await execute_rows(connection, _TRIM_SKIPS, {row[:1] for row in skips})
    await connection.execute(_SET_JOB_STATES, touched)


def _changing_row(record: ScheduleRecord) -> Row:
    return (
        record.schedule_id,
        record.settled_until,
        record.next_due,
        storable(record.error),
        record.last_job_id,
        record.last_minted_at,
        record.skipped_count,
        record.paused,
        record.resumed_at,
        record.sequence,
    )


def _defined_row(record: ScheduleRecord) -> Row:
    return (
        record.queue,
        record.cron,
        record.time_zone,
        storable(record.wire_name),
        record.payload,
        orjson.dumps([write_tag(tag) for tag in storable_tags(record.tags)]),
        encode(record.retry),
        record.catch_up.value,
        record.no_overlap,
        record.priority,
        None if record.expires_in is None else to_seconds(record.expires_in),
        record.cancel_at_deadline,
        record.concurrency_key,
        record.order_key,
        record.continue_on_failure,
        record.put_at,
        storable(record.put_by),
        record.partition,
    )


_VIEW: Final = (
    f"SELECT {', '.join(f's.{name}' for name, _ in _COLUMNS)}, s.last_job_state,"
    " (SELECT max(k.tick) FROM tidelog.schedule_skips k WHERE k.schedule_id = s.schedule_id) AS last_skipped"
    " FROM tidelog.schedules s"
)
_SCHEDULES: Final = f"{_VIEW} WHERE $1::text IS NULL OR s.queue = $1 ORDER BY s.schedule_id"
_SCHEDULE: Final = f"{_VIEW} WHERE s.schedule_id = $1"
_SKIPS: Final = (
    f"SELECT {names(_SKIP_COLUMNS)} FROM tidelog.schedule_skips WHERE schedule_id = $1 ORDER BY tick"
)


async def schedules(connection: Connection, queue: QueueName | None) -> list[ScheduleView]:
    """All schedules, or those of a queue, by id."""
    return [_read(row) for row in await connection.fetch(_SCHEDULES, storable(queue))]


async def schedule(connection: Connection, schedule_id: ScheduleId) -> ScheduleView | None:
    """One schedule. None if it does not exist."""
    row = await connection.fetchrow(_SCHEDULE, storable(schedule_id))
    return None if row is None else _read(row)


async def schedule_skips(connection: Connection, schedule_id: ScheduleId) -> list[ScheduleSkip]:
    """The newest 64 ticks that were skipped, oldest first."""
    return [ScheduleSkip(**dict(row)) for row in await connection.fetch(_SKIPS, storable(schedule_id))]


def _read(row: asyncpg.Record) -> ScheduleView:
    columns: dict[str, Any] = dict(row)
    columns["tags"] = Tags(map(read_tag, orjson.loads(bytes(columns["tags"]))))
    columns["retry"] = decode(RetryPolicy, columns["retry"])
    columns["catch_up"] = CatchUp(columns["catch_up"])
    if columns["expires_in"] is not None:
        columns["expires_in"] = from_seconds(columns["expires_in"])
    state = columns["last_job_state"]
    columns["last_job_state"] = None if state is None else JobState(state)
    return ScheduleView(**columns)


class ScheduleRun(Message):
    """A job of a schedule, or a tick that was skipped. Then `job_id` and `state` are None."""

    at: Instant
    job_id: JobId | None
    state: JobState | None


class ScheduleSummary(Message):
    """A schedule as lists show it.

    Attributes:
        skips_runs: whether its last tick was skipped, and it has created no job in the hour before.
        runs: its last runs, the oldest first.
    """

    schedule_id: ScheduleId
    queue: QueueName
    wire_name: str
    cron: str
    time_zone: str
    next_due: Instant | None
    error: str | None
    paused: bool
    last_job_id: JobId | None
    last_job_state: JobState | None
    skips_runs: bool
    runs: list[ScheduleRun]


@dataclass(frozen=True, slots=True)
class SchedulePage:
    """Some schedules, and the cursor for the next ones. `after` is None on the last page."""

    schedules: list[ScheduleSummary]
    after: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleFilter:
    """Which schedules to list. `search` is a part of the id."""

    queue: QueueName | None = None
    search: str = ""


MAX_RUNS: Final = 20
"""The most runs of each schedule in a list."""
# A tick that creates a job also sets `last_minted_at`. `no_overlap` skips some by design, not for an hour.
_SKIPS_RUNS: Final = (
    "(skipped_count > 0 AND NOT paused"
    " AND settled_until > greatest(put_at, last_minted_at, resumed_at) + interval '1 hour')"
)
_IS_WELL: Final = (
    "(error IS NULL AND coalesce(last_job_state, '') NOT IN ('DeadLettered', 'Quarantined')"
    f" AND NOT {_SKIPS_RUNS})::integer"
)
_SUMMARY_COLUMNS: Final = tuple(
    name for name in ScheduleSummary.__struct_fields__ if name not in {"skips_runs", "runs"}
)
_PAGE: Final = f"""
SELECT {", ".join(_SUMMARY_COLUMNS)}, {_SKIPS_RUNS} AS skips_runs, {_IS_WELL} AS is_well
FROM tidelog.schedules
WHERE ($1::text IS NULL OR queue = $1) AND position(lower($2) IN lower(schedule_id)) > 0
    AND ($3::integer IS NULL OR ({_IS_WELL}, schedule_id) > ($3, $4::text))
ORDER BY is_well, schedule_id LIMIT $5
"""
_RUNS: Final = f"""
SELECT s.schedule_id, run.* FROM unnest($1::text[]) AS s (schedule_id) CROSS JOIN LATERAL (
    (SELECT at, job_id, state FROM tidelog.jobs j WHERE j.schedule_id = s.schedule_id
        ORDER BY at DESC, job_id DESC LIMIT {MAX_RUNS})
    UNION ALL
    (SELECT tick, NULL, NULL FROM tidelog.schedule_skips k WHERE k.schedule_id = s.schedule_id
        ORDER BY tick DESC LIMIT {MAX_RUNS})
    ORDER BY at DESC LIMIT {MAX_RUNS}
) AS run ORDER BY run.at
"""


async def page(
    connection: Connection, filters: ScheduleFilter, *, limit: int = DEFAULT_PAGE, after: str | None = None
) -> SchedulePage:
    """A page of schedules: first those that are broken, skip runs or whose last job failed, then by id.

    Raises:
        InvalidQuery: the limit is out of bounds, or the cursor is invalid or of another filter.
    """
    check_limit(limit)
    last = (None, None) if after is None else read_cursor(after, filters, (int, str))
    # One schedule more than `limit` shows whether there is another page.
    rows = await connection.fetch(_PAGE, storable(filters.queue), storable(filters.search), *last, limit + 1)
    found = rows[:limit]
    runs: dict[ScheduleId, list[ScheduleRun]] = {row["schedule_id"]: [] for row in found}
    for row in await connection.fetch(_RUNS, list(runs)):
        state = None if row["state"] is None else JobState(row["state"])
        runs[row["schedule_id"]].append(ScheduleRun(at=row["at"], job_id=row["job_id"], state=state))
    summaries = []
    for row in found:
        columns = {name: row[name] for name in (*_SUMMARY_COLUMNS, "skips_runs")}
        state = columns["last_job_state"]
        columns["last_job_state"] = None if state is None else JobState(state)
        summaries.append(ScheduleSummary(**columns, runs=runs[row["schedule_id"]]))
    if len(rows) <= limit:
        return SchedulePage(summaries, None)
    return SchedulePage(summaries, write_cursor((found[-1]["is_well"], found[-1]["schedule_id"]), filters))


async def broken(connection: Connection, *, limit: int = 100) -> dict[ScheduleId, str]:
    """Schedules that can create no more jobs, each with the reason."""
    rows = await connection.fetch(
        "SELECT schedule_id, error FROM tidelog.schedules WHERE error IS NOT NULL"
        " ORDER BY schedule_id LIMIT $1",
        limit,
    )
    return {row["schedule_id"]: row["error"] for row in rows}


async def skipping(connection: Connection, *, limit: int = 100) -> dict[ScheduleId, Instant | None]:
    """Schedules that skip runs, each with the time of its newest job: see `ScheduleSummary`."""
    rows = await connection.fetch(
        f"SELECT schedule_id, last_minted_at FROM tidelog.schedules WHERE {_SKIPS_RUNS}"
        " ORDER BY schedule_id LIMIT $1",
        limit,
    )
    return {row["schedule_id"]: row["last_minted_at"] for row in rows}
