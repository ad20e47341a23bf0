"""Writes a batch of events to Postgres in one transaction, with one statement for each table.

The transaction first locks the position of the partition, and updates it last. So a batch that is read twice
changes nothing, two projectors of one partition wait for each other, and after a crash rows and position
still match.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeVar, cast

import asyncpg

from tidelog_events.identity import JobId, Partition, QueueName
from tidelog_events.instants import Instant
from tidelog_events.transitions import KeyEvent, QueueEvent, RosterEvent, ScheduleEvent, Transition
from tidelog_postgres.connection import SCHEMA
from tidelog_postgres.lookups import SETTINGS, joined
from tidelog_postgres.statements import execute_rows, insert, keep_newer, names, storable, unnest
from tidelog_projections.errors import Unstorable
from tidelog_projections.read.archive import ARCHIVE, split_for_archive
from tidelog_projections.tables import job_values, usage
from tidelog_projections.tables.failures import PUT_FAILURES
from tidelog_projections.tables.fold import Changes, JobChange, QueueRow
from tidelog_projections.tables.history import ALL_TRANSITIONS, STORED_TRANSITIONS, History
from tidelog_projections.tables.job_rows import LiveJobs, read_jobs, write_jobs
from tidelog_projections.tables.key_controls import read_keys, write_keys
from tidelog_projections.tables.position import EventBatch, ProjectionPosition, SkippedRecord, advance
from tidelog_projections.tables.rows import (
    POSITION_COLUMNS,
    QUEUE_COLUMNS,
    position_row,
    queue_row,
    read_position,
)
from tidelog_projections.tables.schedules import read_schedules, write_schedules
from tidelog_projections.tables.statistics import ADD_ACTIVITY, NameLimit
from tidelog_projections.tables.workers import PUT_WORKERS
from tidelog_projections.tables.workflows import DELETE_EMPTY, PUT_WORKFLOWS
from tidelog_projections.versions import SWAP_LOCK

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

TransitionT = TypeVar("TransitionT", bound=Transition)

_UNSTORABLE: Final = (
    asyncpg.DataError,
    asyncpg.IntegrityConstraintViolationError,  # a null in a NOT NULL column
    asyncpg.ProgramLimitExceededError,  # a string too long for an index
    TypeError,
    ValueError,  # includes asyncpg's encoding errors
    OverflowError,
)

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

# No need to wait for the disk: if a commit is lost, so is its position, and the batch is read again.
_SETTINGS: Final = {"synchronous_commit": "off", **SETTINGS}
_SET: Final = ", ".join(f"set_config('{name}', '{value}', true)" for name, value in _SETTINGS.items())
# The idle limit is for a successor with another role, which may not end this session. A rebuild has its own.
_BEGIN: Final = (
    f"SELECT set_config('search_path', $1, true), {_SET},"
    f" pg_advisory_xact_lock_shared($2), to_regclass($1 || '.{STORED_TRANSITIONS}') IS NOT NULL AS has_view,"
    f" CASE WHEN $1 = '{SCHEMA}' THEN set_config('idle_in_transaction_session_timeout', '25s', true) END,"
    " CASE WHEN $3 THEN set_config('lock_timeout', '1s', true) END"
)
_LOCK_POSITION: Final = (
    f"SELECT {POSITION_COLUMNS}, updated_at FROM projection_position WHERE partition = $1 FOR UPDATE"
)
_INSERT_POSITION: Final = (
    f"INSERT INTO projection_position AS known ({POSITION_COLUMNS}, roster_sequence, roster_since)"
    " VALUES ($1, $2, $3, $4, $5, $6, $7, $2, $8) ON CONFLICT (partition) DO "
)
# A projector that skips the events of the roster leaves `roster_sequence` behind. Only a reset repairs that.
_PUT_POSITION: Final = (
    f"{_INSERT_POSITION} UPDATE SET sequence = excluded.sequence, next_offset = excluded.next_offset,"
    " unread = excluded.unread, last_offset = excluded.last_offset, last_digest = excluded.last_digest,"
    " roster_sequence = CASE WHEN known.roster_sequence = known.sequence OR excluded.roster_since IS NOT NULL"
    " THEN excluded.sequence ELSE -1 END, roster_since = coalesce(excluded.roster_since, known.roster_since),"
    " last_event_at = excluded.last_event_at, updated_at = now() RETURNING updated_at"
)

_READ_QUEUES: Final = f"SELECT {names(QUEUE_COLUMNS)} FROM queues WHERE queue = ANY($1::text[])"
_INSERT_QUEUES: Final = insert("queues", QUEUE_COLUMNS[:2], "DO NOTHING")
_PUT_QUEUES: Final = insert("queues", QUEUE_COLUMNS, keep_newer("queues", "queue", QUEUE_COLUMNS))
_COUNT_COLUMNS: Final = (("wire_name", "text"), ("queue", "text"), ("state", "text"), ("count", "bigint"))
_ADD_COUNTS: Final = f"""
WITH new AS (SELECT * FROM {unnest(_COUNT_COLUMNS)}),
counts AS (
    INSERT INTO job_counts AS known (wire_name, queue, state, count) SELECT * FROM new
    ON CONFLICT (wire_name, queue, state) DO UPDATE SET count = known.count + excluded.count
)
INSERT INTO queue_depths AS known (queue, state, count)
SELECT queue, state, sum(count) FROM new GROUP BY queue, state
ON CONFLICT (queue, state) DO UPDATE SET count = known.count + excluded.count
"""
_DELETE_EMPTY_COUNTS: Final = f"""
WITH shrunk AS (SELECT * FROM {unnest(_COUNT_COLUMNS[:-1])}),
counts AS (
    DELETE FROM job_counts c USING shrunk s
    WHERE {joined("c.wire_name", "s.wire_name")} AND c.queue = s.queue AND c.state = s.state AND c.count = 0
)
DELETE FROM queue_depths d USING shrunk s
WHERE {joined("d.queue", "s.queue")} AND d.state = s.state AND d.count = 0
"""

_INSERT_AUDIT: Final = insert(
    "audit",
    (
        ("partition", "integer"),
        ("sequence", "bigint"),
        ("actor", "text"),
        ("action", "text"),
        ("target", "text"),
        ("at", "timestamptz"),
        ("result", "text"),
        ("command_id", "text"),
        ("detail", "json"),
    ),
    "DO NOTHING",
)
_INSERT_REJECTS: Final = insert(
    "projection_rejects",
    (("partition", "integer"), ("log_offset", "bigint"), ("reason", "text"), ("value", "bytea")),
    "DO NOTHING",
)


class _RowChanged(Exception):
    """A user has changed the row of a live job during our update. Only jobs that are read are locked."""


async def apply(
    connection: Connection,
    batch: EventBatch,
    *,
    schema: str,
    history: History,
    archive: bool = False,
    now: Instant | None = None,
    due_or_leased_at: dict[JobId, Instant] | None = None,
    names: NameLimit | None = None,
    live: LiveJobs | None = None,
) -> ProjectionPosition:
    """Write a batch to the tables of `schema`, in one transaction, and return the position after it.

    Args:
        connection: outside of a transaction.
        batch: records of one partition.
        schema: where the tables are.
        history: which transitions to keep.
        archive: whether to copy purged jobs to `jobs_archive`.
        now, due_or_leased_at: see `ActivityChanges`. By default, the rows of the jobs say when they fell due
            or were leased. During a rebuild these rows are ahead of the events.
        names, live: shared by all batches. Without `live`, every job is read from its row.

    Raises:
        SequenceGap: an event of the partition is missing. Nothing was written.
        Unstorable: Postgres cannot store a value in the events. Nothing was written.
    """
    writer = _BatchWriter(
        connection,
        batch,
        schema=schema,
        history=history,
        archive=archive,
        now=now,
        due_or_leased_at=due_or_leased_at,
        names=names,
    )
    try:
        if live is not None:
            # A new job has a row if the purge of an earlier one with its id was rejected.
            with suppress(asyncpg.UniqueViolationError, _RowChanged):
                return await writer.write(live)
        return await writer.write(None)
    except _UNSTORABLE as error:
        raise Unstorable(
            f"partition {batch.partition} of the transitions, among the {len(batch.entries)} records before "
            f"offset {batch.next_offset}: {error}"
        ) from error


@dataclass(slots=True)
class _BatchWriter:
    """The arguments of `apply`, which may need two transactions: one with `live`, and then one without."""

    connection: Connection
    batch: EventBatch
    schema: str
    history: History
    archive: bool
    now: Instant | None
    due_or_leased_at: dict[JobId, Instant] | None
    names: NameLimit | None

    async def write(self, live: LiveJobs | None) -> ProjectionPosition:
        """Write the batch in one transaction. With `live`, it may raise `_RowChanged`."""
        connection = self.connection
        partition = self.batch.partition
        async with connection.transaction():
            history_table = await begin(connection, self.schema, gives_way=self.batch.gives_way)
            start, written_at = await _lock_position(connection, partition)
            new = advance(start, self.batch)
            if new.position == start:
                return start
            known = None if live is None else live.take(partition, (start, written_at))
            reset_at = None
            for events in split_for_archive(new.events) if self.archive else [new.events]:
                changes = await self._fold(events, known, written_at, history_table)
                await self._archive_and_purge(changes)
                is_complete = await write_changes(connection, changes)
                if changes.roster.reset is not None:
                    reset_at = changes.roster.reset.at
                if live is not None and known is not None:
                    if not is_complete:
                        raise _RowChanged
                    live.update(known, changes)
            if new.position.sequence != start.sequence:
                await usage.add_batch(connection, start, self.batch.entries)
            await self._insert_rejects(new.rejected)
            written_at = await put_position(connection, new.position, reset_at)
        if live is not None and known is not None:
            live.put(partition, (new.position, written_at), known)
        return new.position

    async def _fold(
        self,
        events: list[Transition],
        known: dict[JobId, JobChange] | None,
        written_at: Instant,
        history_table: str,
    ) -> Changes:
        """Read the rows that the events are about, unless they are `known`, and apply the events."""
        schedule_ids = (event.schedule_id for event in _of_type(events, ScheduleEvent))
        changes = Changes(
            await read_jobs(self.connection, events, known),
            await _read_queues(self.connection, events),
            self.history,
            await read_schedules(self.connection, schedule_ids),
            self.due_or_leased_at,
            self.now and min(self.now, written_at),  # the server's clock must agree that an event is old
            self.names,
            history_table,
        )
        changes.keys = await read_keys(self.connection, _of_type(events, KeyEvent))
        await changes.roster.read(self.connection, _of_type(events, RosterEvent))
        for event in events:
            changes.add(event)
        return changes

    async def _archive_and_purge(self, changes: Changes) -> None:
        """Archive the purged jobs while their rows still exist, and delete the values that they emitted."""
        if self.archive:
            await execute_rows(self.connection, ARCHIVE, changes.deletions)
        if self.schema == SCHEMA:
            await job_values.purge(self.connection, changes.deletions)

    async def _insert_rejects(self, rejected: list[SkippedRecord]) -> None:
        rows = ((self.batch.partition, each.offset, storable(each.reason), each.value) for each in rejected)
        await execute_rows(self.connection, _INSERT_REJECTS, rows)


async def begin(connection: Connection, schema: str, *, gives_way: bool = False) -> str:
    """Set the schema of the caller's transaction. No rebuild can replace it until the transaction ends.

    Returns the table to which transitions are written.
    """
    [row] = await connection.fetch(_BEGIN, schema, SWAP_LOCK, gives_way)
    return STORED_TRANSITIONS if row["has_view"] else ALL_TRANSITIONS


async def end_batches(connection: Connection) -> None:
    """Reset the settings of `begin`, in a transaction that goes on with statements on whole tables."""
    await connection.execute(";".join(f"SET LOCAL {name} TO DEFAULT" for name in _SETTINGS))


async def _lock_position(connection: Connection, partition: Partition) -> tuple[ProjectionPosition, Instant]:
    """The position of a partition, and when it was written."""
    while (row := await connection.fetchrow(_LOCK_POSITION, partition)) is None:
        # A missing row cannot be locked. If two projectors insert it, one waits for the other.
        await connection.execute(
            f"{_INSERT_POSITION} NOTHING", *position_row(ProjectionPosition(partition)), None
        )
    return read_position(row), row["updated_at"]


async def put_position(
    connection: Connection, position: ProjectionPosition, reset_at: Instant | None
) -> Instant:
    """Write the position of a partition, in the caller's transaction. Returns its `updated_at`.

    `reset_at` is the time of the roster, if the transaction has replaced it.
    """
    return cast("Instant", await connection.fetchval(_PUT_POSITION, *position_row(position), reset_at))


def _of_type(events: list[Transition], base: type[TransitionT]) -> list[TransitionT]:
    """The events of a class."""
    types = {kind for kind in set(map(type, events)) if issubclass(kind, base)}
    return [cast("TransitionT", event) for event in events if type(event) in types] if types else []


async def _read_queues(connection: Connection, events: list[Transition]) -> dict[QueueName, QueueRow]:
    queues = {event.queue for event in _of_type(events, QueueEvent)}
    if not queues:
        return {}
    return {row["queue"]: QueueRow(**dict(row)) for row in await connection.fetch(_READ_QUEUES, list(queues))}


async def write_changes(connection: Connection, changes: Changes) -> bool:
    """Write everything except the position, in the caller's transaction. Returns what `write_jobs` does."""
    changes.count()
    is_complete = await write_jobs(connection, changes)
    await _write_queues(connection, changes)
    await execute_rows(connection, PUT_FAILURES, changes.failures.rows())
    await execute_rows(connection, PUT_WORKERS, changes.workers.rows())
    workflows = list(changes.workflows.rows())
    await execute_rows(connection, PUT_WORKFLOWS, workflows)
    if workflows:
        await connection.execute(DELETE_EMPTY, [row[0] for row in workflows])
    await execute_rows(connection, ADD_ACTIVITY, changes.activity.rows())
    await write_keys(connection, changes.keys)
    await changes.roster.write(connection)
    await write_schedules(connection, changes.schedules)
    await execute_rows(connection, _INSERT_AUDIT, changes.audit)
    return is_complete


async def _write_queues(connection: Connection, changes: Changes) -> None:
    await execute_rows(connection, _INSERT_QUEUES, changes.partition_of.items())
    await execute_rows(connection, _PUT_QUEUES, map(queue_row, changes.queues.values()))
    counts = ((*key, count) for key, count in changes.counts.items() if count)
    await execute_rows(connection, _ADD_COUNTS, counts)
    shrunk = (key for key, count in changes.counts.items() if count < 0)
    await execute_rows(connection, _DELETE_EMPTY_COUNTS, shrunk)
