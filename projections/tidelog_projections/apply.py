"""Writes a batch of events to Postgres in one transaction, with one statement for each table.

The transaction first locks the position of the partition, and updates it last. So a batch that is read twice
changes nothing, two projectors of one partition take turns, and after a crash rows and position still match.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar, cast

import asyncpg

from tidelog_events.bounds import MAX_HISTORY_ROWS
from tidelog_events.identity import JobId, Partition, QueueName
from tidelog_events.instants import Instant
from tidelog_events.record import JobRecord
from tidelog_events.states import STATE_ORDINALS, JobState
from tidelog_events.transitions import (
    JobEvent,
    Purged,
    QueueEvent,
    ScheduleEvent,
    Transition,
)
from tidelog_projections.errors import Unstorable
from tidelog_projections.postgres.statements import (
    copy_rows,
    execute_columns,
    execute_rows,
    insert,
    keep_newer,
    names,
    storable,
    unnest,
)
from tidelog_projections.read.archive import ARCHIVE, DELETIONS, split_for_archive
from tidelog_projections.tables.failures import PUT_FAILURES, JobFailure
from tidelog_projections.tables.fold import Changes, JobChange, QueueRow
from tidelog_projections.tables.history import History
from tidelog_projections.tables.position import EventBatch, ProjectionPosition, advance
from tidelog_projections.tables.rows import (
    CHANGING_COLUMNS,
    JOB_COLUMNS,
    POSITION_COLUMNS,
    QUEUE_COLUMNS,
    READ_COLUMNS,
    STEP_COLUMNS,
    JobColumn,
    job_arrays,
    position_row,
    queue_row,
    read_changing,
    read_position,
    read_tags,
    step_row,
    tag_parts,
)
from tidelog_projections.tables.schedules import read_schedules, write_schedules
from tidelog_projections.tables.statistics import ADD_ACTIVITY, NameLimit
from tidelog_projections.tables.workers import PUT_WORKERS
from tidelog_projections.tables.workflows import DELETE_EMPTY, PUT_WORKFLOWS

if TYPE_CHECKING:
    from tidelog_projections.postgres.connection import Connection

TransitionT = TypeVar("TransitionT", bound=Transition)

SWAP_LOCK: Final = 0x71DE_0002
"""Advisory lock: shared by every batch, exclusive while a rebuild replaces the schema."""

_UNSTORABLE: Final = (
    asyncpg.DataError,
    asyncpg.IntegrityConstraintViolationError,  # a null in a NOT NULL column
    asyncpg.ProgramLimitExceededError,  # a text too long for an index
    TypeError,
    ValueError,  # includes asyncpg's encoding errors
    OverflowError,
)

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

# No need to wait for the disk: if a commit is lost, so is its position, and the batch is read again.
# Statements are planned once, because that takes longer than writing a few rows. Without these settings, the
# plans for empty tables would be to scan them, also when they are full.
_BEGIN: Final = (
    "SELECT set_config('search_path', $1, true), set_config('synchronous_commit', 'off', true),"
    " set_config('plan_cache_mode', 'force_generic_plan', true), set_config('enable_seqscan', 'off', true),"
    " set_config('enable_hashjoin', 'off', true), set_config('enable_mergejoin', 'off', true),"
    " pg_advisory_xact_lock_shared($2)"
)
_LOCK_POSITION: Final = f"SELECT {POSITION_COLUMNS} FROM projection_position WHERE partition = $1 FOR UPDATE"
_INSERT_POSITION: Final = (
    f"INSERT INTO projection_position ({POSITION_COLUMNS}) VALUES ($1, $2, $3, $4, $5, $6, $7)"
    " ON CONFLICT (partition) DO "
)
_PUT_POSITION: Final = (
    f"{_INSERT_POSITION} UPDATE SET sequence = excluded.sequence, next_offset = excluded.next_offset,"
    " unread = excluded.unread, last_offset = excluded.last_offset, last_digest = excluded.last_digest,"
    " last_event_at = excluded.last_event_at, updated_at = now()"
)

_READ_JOBS: Final = (
    f"SELECT {', '.join(column.name for column in READ_COLUMNS)}, leased_at, last_error, failure_group"
    " FROM jobs WHERE job_id = ANY($1::text[])"
)
_READ_TAGS: Final = (
    "SELECT job_id, array_agg(key ORDER BY position) AS keys, array_agg(value ORDER BY position) AS values"
    " FROM job_tags WHERE job_id = ANY($1::text[]) GROUP BY job_id"
)
_READ_QUEUES: Final = f"SELECT {names(QUEUE_COLUMNS)} FROM queues WHERE queue = ANY($1::text[])"

# Tags and parents have no sequence. They are deleted with the row of their job, or if the job has no row.
_DELETE_JOBS: Final = f"""
WITH deleted AS (SELECT * FROM {unnest(DELETIONS)}),
kept AS (SELECT d.job_id FROM deleted d JOIN jobs j ON j.job_id = d.job_id AND j.sequence >= d.sequence),
gone AS (SELECT job_id FROM deleted EXCEPT SELECT job_id FROM kept),
steps AS (DELETE FROM job_transitions t USING deleted d WHERE t.job_id = d.job_id),
tags AS (DELETE FROM job_tags t USING gone WHERE t.job_id = gone.job_id),
parents AS (DELETE FROM job_dependencies d USING gone WHERE d.job_id = gone.job_id)
DELETE FROM jobs j USING gone WHERE j.job_id = gone.job_id
"""

_INSERTED_FIELDS: Final = tuple(column for column in JOB_COLUMNS if column.name != "output")
_OTHER_COLUMNS: Final = (
    ("state_ordinal", "smallint"),
    ("output", "json"),
    ("leased_at", "timestamptz"),
    ("last_error", "text"),
    ("failure_group", "text"),
)
_INSERTED_COLUMNS: Final = (*((column.name, column.type) for column in _INSERTED_FIELDS), *_OTHER_COLUMNS)
_INSERT_JOBS: Final = insert("jobs", _INSERTED_COLUMNS, keep_newer("jobs", "job_id", _INSERTED_COLUMNS))
_UPDATED_COLUMNS: Final = (*((column.name, column.type) for column in CHANGING_COLUMNS), *_OTHER_COLUMNS)
_UPDATE_JOBS: Final = (
    "UPDATE jobs SET output = coalesce(new.output, jobs.output),"
    " leased_at = coalesce(new.leased_at, jobs.leased_at), last_error = new.last_error,"
    " failure_group = new.failure_group, state_ordinal = new.state_ordinal, "
    + ", ".join(
        f"{column.name} = new.{column.name}" for column in CHANGING_COLUMNS if column.name != "job_id"
    )
    + f" FROM {unnest(_UPDATED_COLUMNS)} WHERE jobs.job_id = new.job_id AND jobs.sequence <= new.sequence"
)
_INSERT_TAGS: Final = insert(
    "job_tags",
    (("job_id", "text"), ("position", "integer"), ("key", "text"), ("value", "text")),
    "DO NOTHING",
)
_INSERT_PARENTS: Final = insert(
    "job_dependencies", (("job_id", "text"), ("parent_id", "text"), ("position", "integer")), "DO NOTHING"
)
_INSERT_STEPS: Final = insert("job_transitions", STEP_COLUMNS, "DO NOTHING")
_TRIM_STEPS: Final = (
    "DELETE FROM job_transitions t USING unnest($1::text[], $2::integer[]) AS newest (job_id, ordinal)"
    f" WHERE t.job_id = newest.job_id AND t.ordinal <= newest.ordinal - {MAX_HISTORY_ROWS}"
)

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
    WHERE c.wire_name = s.wire_name AND c.queue = s.queue AND c.state = s.state AND c.count = 0
)
DELETE FROM queue_depths d USING shrunk s WHERE d.queue = s.queue AND d.state = s.state AND d.count = 0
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
) -> ProjectionPosition:
    """Write a batch to the tables of `schema`, in one transaction, and return the position after it.

    Args:
        connection: outside of a transaction.
        batch: of one partition.
        schema: where the tables are.
        history: which steps of jobs to keep.
        archive: whether to copy purged jobs to `jobs_archive`.
        now, due_or_leased_at: see `ActivityChanges`. By default, the rows of the jobs say when they fell due
            or were leased. During a rebuild these rows are ahead of the events.
        names: the same for all batches.

    Raises:
        SequenceGap: an event of the partition is missing. Nothing was written.
        Unstorable: Postgres cannot store a value in the events. Nothing was written.
    """
    try:
        async with connection.transaction():
            await begin(connection, schema)
            start = await _lock_position(connection, batch.partition)
            new = advance(start, batch)
            if new.position == start:
                return start
            for events in split_for_archive(new.events) if archive else [new.events]:
                changes = await _fold(connection, events, history, now, due_or_leased_at, names)
                if archive:
                    await execute_rows(connection, ARCHIVE, changes.deletions)
                await write_changes(connection, changes)
            rejects = (
                (batch.partition, record.offset, storable(record.reason), record.value)
                for record in new.rejected
            )
            await execute_rows(connection, _INSERT_REJECTS, rejects)
            await put_position(connection, new.position)
            return new.position
    except _UNSTORABLE as error:
        raise Unstorable(
            f"partition {batch.partition} of the transitions, among the {len(batch.entries)} records before "
            f"offset {batch.next_offset}: {error}"
        ) from error


async def begin(connection: Connection, schema: str) -> None:
    """Set the schema of the caller's transaction. No rebuild can replace it until the transaction ends."""
    await connection.execute(_BEGIN, schema, SWAP_LOCK)


async def _lock_position(connection: Connection, partition: Partition) -> ProjectionPosition:
    start = ProjectionPosition(partition)
    row = await connection.fetchrow(_LOCK_POSITION, partition)
    if row is None:
        # A missing row cannot be locked. If two projectors insert it, one waits for the other.
        await connection.execute(f"{_INSERT_POSITION} NOTHING", *position_row(start))
        row = await connection.fetchrow(_LOCK_POSITION, partition)
    return start if row is None else read_position(row)


async def put_position(connection: Connection, position: ProjectionPosition) -> None:
    """Write the position of a partition, in the caller's transaction."""
    await connection.execute(_PUT_POSITION, *position_row(position))


async def _fold(
    connection: Connection,
    events: list[Transition],
    history: History,
    now: Instant | None,
    due_or_leased_at: dict[JobId, Instant] | None,
    names: NameLimit | None,
) -> Changes:
    stored = await _read_jobs(connection, events)
    schedule_ids = (event.schedule_id for event in _of_type(events, ScheduleEvent))
    changes = Changes(
        stored.jobs,
        await _read_queues(connection, events),
        history,
        await read_schedules(connection, schedule_ids),
        stored.due_or_leased_at if due_or_leased_at is None else due_or_leased_at,
        now,
        stored.failures,
        names,
    )
    for event in events:
        changes.add(event)
    return changes


def _of_type(events: list[Transition], base: type[TransitionT]) -> list[TransitionT]:
    """The events of a class."""
    types = {kind for kind in set(map(type, events)) if issubclass(kind, base)}
    return [cast("TransitionT", event) for event in events if type(event) in types] if types else []


class _StoredJobs(NamedTuple):
    """The jobs that events name: their records, when each fell due or was leased, and why it failed last."""

    jobs: dict[JobId, JobRecord]
    due_or_leased_at: dict[JobId, Instant]
    failures: dict[JobId, JobFailure]


async def _read_jobs(connection: Connection, events: list[Transition]) -> _StoredJobs:
    job_events = _of_type(events, JobEvent)
    job_ids = {event.job_id for event in job_events} | {event.job_id for event in _of_type(events, Purged)}
    stored = _StoredJobs({}, {}, {})
    if not job_ids:
        return stored
    for row in await connection.fetch(_READ_JOBS, list(job_ids)):
        record = read_changing(row)
        stored.jobs[record.job_id] = record
        began = row["leased_at"] if record.state is JobState.LEASED else record.due_time
        if began is not None:
            stored.due_or_leased_at[record.job_id] = began
        if row["failure_group"] is not None:
            stored.failures[record.job_id] = JobFailure(row["failure_group"], row["last_error"])
    tagged = {
        event.job_id
        for event in job_events
        if getattr(event, "add_tags", None) and event.job_id in stored.jobs
    }
    if tagged:
        for row in await connection.fetch(_READ_TAGS, list(tagged)):
            stored.jobs[row["job_id"]].tags = read_tags(row["keys"], row["values"])
    return stored


async def _read_queues(connection: Connection, events: list[Transition]) -> dict[QueueName, QueueRow]:
    queues = {event.queue for event in _of_type(events, QueueEvent)}
    if not queues:
        return {}
    return {row["queue"]: QueueRow(**dict(row)) for row in await connection.fetch(_READ_QUEUES, list(queues))}


async def write_changes(connection: Connection, changes: Changes) -> None:
    """Write everything except the position, in the caller's transaction."""
    changes.count()
    await execute_rows(connection, _DELETE_JOBS, changes.deletions)
    await _write_jobs(connection, changes)
    await _write_tags_and_parents(connection, changes)
    await _write_steps(connection, changes)
    await _write_queues(connection, changes)
    await execute_rows(connection, PUT_FAILURES, changes.failures.rows())
    await execute_rows(connection, PUT_WORKERS, changes.workers.rows())
    workflows = list(changes.workflows.rows())
    await execute_rows(connection, PUT_WORKFLOWS, workflows)
    if workflows:
        await connection.execute(DELETE_EMPTY, [row[0] for row in workflows])
    await execute_rows(connection, ADD_ACTIVITY, changes.activity.rows())
    await write_schedules(connection, changes.schedules)
    await execute_rows(connection, _INSERT_AUDIT, changes.audit)


async def _write_jobs(connection: Connection, changes: Changes) -> None:
    written = [change for change in changes.jobs.values() if change.record is not None]
    new = [change for change in written if change.is_new]
    changed = [change for change in written if change.is_changed and not change.is_new]
    rows = list(zip(*_arrays(new, _INSERTED_FIELDS), strict=True))
    await copy_rows(connection, "jobs", _INSERTED_COLUMNS, rows, _INSERT_JOBS)
    await execute_columns(connection, _UPDATE_JOBS, _arrays(changed, CHANGING_COLUMNS))


def _arrays(changes: list[JobChange], fields: tuple[JobColumn, ...]) -> list[list[object]]:
    """One array for each of the fields and of `_OTHER_COLUMNS`."""
    records = [change.record for change in changes if change.record is not None]
    return [
        *job_arrays(records, fields),
        [STATE_ORDINALS[record.state] for record in records],
        [
            record.output if change.has_output else None
            for change, record in zip(changes, records, strict=True)
        ],
        [change.leased_at for change in changes],
        [None if change.failure is None else change.failure.error for change in changes],
        [None if change.failure is None else change.failure.group for change in changes],
    ]


async def _write_tags_and_parents(connection: Connection, changes: Changes) -> None:
    tags = (
        (job_id, position, *tag_parts(tag))
        for job_id, change in changes.jobs.items()
        if change.record is not None
        for position, tag in enumerate(change.record.tags[change.stored_tags :], change.stored_tags)
    )
    await execute_rows(connection, _INSERT_TAGS, tags)
    parents = (
        (job_id, parent, position)
        for job_id, change in changes.jobs.items()
        for position, parent in enumerate(change.parents)
    )
    await execute_rows(connection, _INSERT_PARENTS, parents)


async def _write_steps(connection: Connection, changes: Changes) -> None:
    histories = [change.history[-MAX_HISTORY_ROWS:] for change in changes.jobs.values() if change.history]
    steps = [step_row(event) for event in chain.from_iterable(histories)]
    await copy_rows(connection, "job_transitions", STEP_COLUMNS, steps, _INSERT_STEPS)
    newest = (history[-1] for history in histories)
    trimmed = ((event.job_id, event.ordinal) for event in newest if event.ordinal >= MAX_HISTORY_ROWS)
    await execute_rows(connection, _TRIM_STEPS, trimmed)


async def _write_queues(connection: Connection, changes: Changes) -> None:
    await execute_rows(connection, _INSERT_QUEUES, changes.partition_of.items())
    await execute_rows(connection, _PUT_QUEUES, map(queue_row, changes.queues.values()))
    counts = ((*key, count) for key, count in changes.counts.items() if count)
    await execute_rows(connection, _ADD_COUNTS, counts)
    shrunk = (key for key, count in changes.counts.items() if count < 0)
    await execute_rows(connection, _DELETE_EMPTY_COUNTS, shrunk)
