"""Reads and writes the rows of jobs for the projector: `jobs`, their tags, parents and history."""

from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from tidelog_events.bounds import MAX_HISTORY_ROWS
from tidelog_events.identity import JobId, Partition
from tidelog_events.jsontext import NULL
from tidelog_events.states import STATE_ORDINALS, JobState
from tidelog_events.transitions import JOB_EVENT_CLASSES, Enqueued, Purged
from tidelog_events.wire import NO_TAGS
from tidelog_postgres.lookups import joined, row_of_new, rows_with, select
from tidelog_postgres.statements import copy_columns, execute_columns, execute_rows, insert, unnest
from tidelog_projections.tables.failures import JobFailure
from tidelog_projections.tables.fold import JobChange
from tidelog_projections.tables.history import ALL_TRANSITIONS, FirstTransitions
from tidelog_projections.tables.rows import (
    CHANGING_COLUMNS,
    JOB_COLUMNS,
    READ_COLUMNS,
    TRANSITION_COLUMNS,
    job_arrays,
    read_changing,
    read_tags,
    tag_parts,
    transition_row,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from typing import Any

    from tidelog_events.transitions import Transition
    from tidelog_postgres.connection import Connection
    from tidelog_projections.tables.fold import Changes
    from tidelog_projections.tables.rows import JobColumn

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters


class LiveJobs:
    """The jobs that a projector has written and expects more events of, so that it need not read them back.

    Every writer of a partition changes its position. So they are valid while the position is the one that
    was written with them.
    """

    MAX_WAITING: Final = 20_000
    """Jobs that are due are remembered up to this number, about 20 MB. Running ones always are."""

    def __init__(self) -> None:
        self._partitions: dict[Partition, tuple[object, dict[JobId, JobChange]]] = {}

    def take(self, partition: Partition, position: object) -> dict[JobId, JobChange]:
        """The jobs of a partition whose position is locked. They are invalid until they are `put` back."""
        written, jobs = self._partitions.get(partition, (None, {}))
        jobs = jobs if written == position else {}
        self._partitions[partition] = None, jobs
        return jobs

    def put(self, partition: Partition, position: object, jobs: dict[JobId, JobChange]) -> None:
        """Remember the jobs of a partition, after the commit."""
        self._partitions[partition] = position, jobs

    def update(self, jobs: dict[JobId, JobChange], changes: Changes) -> None:
        """Apply changes that were written to the jobs that `take` has returned."""
        room = self.MAX_WAITING - sum(
            len(others) for _, others in self._partitions.values() if others is not jobs
        )
        for job_id, change in changes.jobs.items():
            jobs.pop(job_id, None)
            record = change.record
            if record is None or record.signal is not None:  # a signal may have a large payload
                continue
            is_due = record.state is JobState.SCHEDULED and record.due_time <= record.updated_at
            if record.state is JobState.LEASED or (is_due and len(jobs) < room):
                record.payload, record.tags = NULL, NO_TAGS
                first = FirstTransitions(worker_id=change.first.worker_id)
                jobs[job_id] = JobChange(record, first, change.leased_at, change.failure)


_READ_NAMES: Final = (
    f"{', '.join(column.name for column in READ_COLUMNS)},"
    " first_worker_id, leased_at, failure_group, last_error"
)
_READ: Final = f"{select(_READ_NAMES, 'jobs', 'job_id')} FOR NO KEY UPDATE"
_READ_TAGS: Final = (
    "SELECT job_id, array_agg(key ORDER BY position) AS keys, array_agg(value ORDER BY position) AS values"
    f" FROM ({select('job_id, position, key, value', 'job_tags', 'job_id')}) AS tags GROUP BY job_id"
)
_OF_A_JOB: Final = frozenset({*JOB_EVENT_CLASSES, Purged})
_ADD_TAGS: Final = frozenset(cls for cls in JOB_EVENT_CLASSES if "tags" in cls.CHANGES)


async def read_jobs(
    connection: Connection, events: Iterable[Transition], live: Mapping[JobId, JobChange] | None
) -> dict[JobId, JobChange]:
    """The stored jobs that events name, as `Changes` needs them. It locks the rows that it reads.

    Jobs in `live` are read only for a purge. With `live`, jobs that the events enqueue are assumed to have no
    row. If one has, `write_jobs` raises `UniqueViolationError`.
    """
    named: list[Any] = [event for event in events if type(event) in _OF_A_JOB]
    job_ids = {event.job_id for event in named}
    stored: dict[JobId, JobChange] = {}
    if live is not None:
        purged = {event.job_id for event in named if type(event) is Purged}
        stored = {job_id: live[job_id] for job_id in job_ids - purged if job_id in live}
        new = {event.job_id for event in named if type(event) is Enqueued} - purged
        job_ids = job_ids - new - stored.keys()
    if job_ids:
        for row in await connection.fetch(_READ, list(job_ids)):
            record = read_changing(row)
            worker_id, leased_at, group, error = row[len(READ_COLUMNS) :]
            failure = None if group is None else JobFailure(group, error)
            stored[record.job_id] = JobChange(
                record, FirstTransitions(worker_id=worker_id), leased_at, failure
            )
    tagged = {event.job_id for event in named if type(event) in _ADD_TAGS and event.add_tags is not NO_TAGS}
    if tagged := tagged & stored.keys():
        for job_id, keys, values in await connection.fetch(_READ_TAGS, list(tagged)):
            stored[job_id].set_stored_tags(read_tags(keys, values))
    return stored


DELETIONS: Final = (("job_id", "text"), ("sequence", "bigint"), ("purged_at", "timestamptz"))
"""The columns of `Deletion`."""
# Tags, parents and recorded steps have no sequence. They are deleted with the row of their job, or if
# the job has no row.
_WITH_GONE: Final = f"""
WITH gone AS (
    SELECT job_id FROM {unnest(DELETIONS)}
    WHERE (({select("sequence", "jobs", "job_id", "ARRAY[new.job_id]")}) >= new.sequence) IS NOT TRUE
)"""
_GONE: Final = "ARRAY(TABLE gone)"
# Locking tags and parents would need the right to update them. So this returns a row if it has missed one
# that a user was changing. `_DELETE_MISSED` misses none, but its plan depends on the statistics.
_DELETE: Final = f"""{_WITH_GONE},
history AS (DELETE FROM {{history}} WHERE job_id = ANY($1)),
tag_rows AS ({select("ctid", "job_tags", "job_id", _GONE)}),
tags AS (DELETE FROM job_tags WHERE ctid = ANY(ARRAY(TABLE tag_rows)) RETURNING ctid),
recorded AS (DELETE FROM job_steps WHERE job_id = ANY({_GONE})),
notes AS (DELETE FROM step_notes WHERE job_id = ANY({_GONE})),
parent_rows AS ({select("ctid", "job_dependencies", "job_id", _GONE)}),
parents AS (DELETE FROM job_dependencies WHERE ctid = ANY(ARRAY(TABLE parent_rows)) RETURNING ctid),
purged AS (DELETE FROM jobs WHERE {rows_with("jobs", "job_id", _GONE)})
(TABLE tag_rows EXCEPT TABLE tags) UNION ALL (TABLE parent_rows EXCEPT TABLE parents)
"""
_DELETE_MISSED: Final = f"""{_WITH_GONE}, tags AS (DELETE FROM job_tags WHERE job_id = ANY({_GONE}))
DELETE FROM job_dependencies WHERE job_id = ANY({_GONE})
"""

_FIELDS: Final = tuple(column for column in JOB_COLUMNS if column.name != "output")
_DERIVED: Final = (("state_ordinal", "smallint"), ("last_error", "text"), ("failure_group", "text"))
_KEPT_IF_NULL: Final = (
    ("output", "json"),
    ("leased_at", "timestamptz"),
    ("is_follow_up", "boolean"),
    ("replaces", "boolean"),
    ("tagged_sequence", "bigint"),
    ("first_due_time", "timestamptz"),
    ("first_leased_at", "timestamptz"),
    ("first_lease_expiry", "timestamptz"),
    ("first_lease_sequence", "bigint"),
    ("first_success_sequence", "bigint"),
    ("first_worker_id", "text"),
)
"""An update leaves these as they are unless it has a value. They are attributes of `JobChange`."""
_GETTERS: Final = tuple(attrgetter(name.replace("first_", "first.")) for name, _ in _KEPT_IF_NULL)
_INSERTED: Final = (*((column.name, column.type) for column in _FIELDS), *_DERIVED, *_KEPT_IF_NULL)
_REPLACED: Final = (*((column.name, column.type) for column in CHANGING_COLUMNS), *_DERIVED)
_UPDATE: Final = f"""
UPDATE jobs SET {", ".join(f"{name} = new.{name}" for name, _ in _REPLACED if name != "job_id")},
    {", ".join(f"{name} = coalesce(new.{name}, jobs.{name})" for name, _ in _KEPT_IF_NULL)}
FROM {unnest((*_REPLACED, *_KEPT_IF_NULL))},
{row_of_new("jobs", "job_id", "jobs.sequence <= new.sequence")}
"""
_PURGED_KEYS: Final = (("queue", "text"), ("unique_key", "text"), ("enqueue_sequence", "bigint"))
# Jobs are mostly purged in the order of their enqueues, so this rarely finds a row.
# `ORDER BY` leaves the planner only the index `jobs_by_unique_key`. Until an upgrade has built that index,
# each purge would scan the table, so no job is marked.
_MARK_OLDER: Final = f"""
UPDATE jobs SET superseded_sequence = enqueue_sequence WHERE ctid = ANY(ARRAY(
    SELECT older.place FROM {unnest(_PURGED_KEYS)}, LATERAL (
        SELECT ctid AS place, superseded_sequence = enqueue_sequence AS is_marked FROM jobs
        WHERE queue = new.queue AND unique_key = new.unique_key AND enqueue_sequence < new.enqueue_sequence
        ORDER BY enqueue_sequence OFFSET 0
    ) AS older WHERE older.is_marked IS NOT TRUE
        AND (SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass('jobs_by_unique_key'))
))"""
_INSERT_TAGS: Final = insert(
    "job_tags",
    (("job_id", "text"), ("position", "integer"), ("key", "text"), ("value", "text")),
    "DO NOTHING",
)
_INSERT_PARENTS: Final = insert(
    "job_dependencies", (("job_id", "text"), ("parent_id", "text"), ("position", "integer")), "DO NOTHING"
)
_TRIM_STEPS: Final = (
    f"DELETE FROM {ALL_TRANSITIONS} t USING unnest($1::text[], $2::integer[]) AS newest (job_id, ordinal)"
    f" WHERE {joined('t.job_id', 'newest.job_id')} AND t.ordinal <= newest.ordinal - {MAX_HISTORY_ROWS}"
)


async def write_jobs(connection: Connection, changes: Changes) -> bool:
    """Write the changes of jobs, in the caller's transaction. Returns whether each update found its row."""
    if await execute_rows(connection, _DELETE.format(history=changes.history_table), changes.deletions):
        await execute_rows(connection, _DELETE_MISSED, changes.deletions)
    written = [change for change in changes.jobs.values() if change.record is not None]
    if new := [change for change in written if change.is_new]:
        await copy_columns(connection, "jobs", _INSERTED, _arrays(new, _FIELDS))
    changed = [change for change in written if change.is_changed and not change.is_new]
    updated = await execute_columns(connection, _UPDATE, _arrays(changed, CHANGING_COLUMNS)) if changed else 0
    await execute_rows(connection, _MARK_OLDER, ((*key, last) for key, last in changes.purged_keys.items()))
    await _write_tags_and_parents(connection, changes)
    await _write_steps(connection, changes)
    await changes.job_steps.write(connection)
    await changes.step_notes.write(connection)
    return updated == len(changed)


def _arrays(changes: list[JobChange], fields: tuple[JobColumn, ...]) -> list[list[object]]:
    """One array for each of the fields, of `_DERIVED` and of `_KEPT_IF_NULL`."""
    records = [change.record for change in changes if change.record is not None]
    return [
        *job_arrays(records, fields),
        [STATE_ORDINALS[record.state] for record in records],
        [None if change.failure is None else change.failure.error for change in changes],
        [None if change.failure is None else change.failure.group for change in changes],
        *(list(map(getter, changes)) for getter in _GETTERS),
    ]


async def _write_tags_and_parents(connection: Connection, changes: Changes) -> None:
    tags = (
        (job_id, position, *tag_parts(tag))
        for job_id, change in changes.jobs.items()
        if change.record is not None and change.record.tags is not NO_TAGS
        for position, tag in enumerate(change.record.tags[change.stored_tags :], change.stored_tags)
    )
    await execute_rows(connection, _INSERT_TAGS, tags)
    parents = (
        (job_id, parent, position)
        for job_id, change in changes.jobs.items()
        if change.parents
        for position, parent in enumerate(change.parents)
    )
    await execute_rows(connection, _INSERT_PARENTS, parents)


async def _write_steps(connection: Connection, changes: Changes) -> None:
    histories = [change.history[-MAX_HISTORY_ROWS:] for change in changes.jobs.values() if change.history]
    rows = map(transition_row, chain.from_iterable(histories))
    columns = [list(column) for column in zip(*rows, strict=True)]
    await copy_columns(connection, changes.history_table, TRANSITION_COLUMNS, columns, may_exist=True)
    newest = (history[-1] for history in histories)
    trimmed = ((event.job_id, event.ordinal) for event in newest if event.ordinal >= MAX_HISTORY_ROWS)
    await execute_rows(connection, _TRIM_STEPS, trimmed)
