"""Converts records, transitions, queue settings and positions to rows of Postgres, and back."""

from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from enum import StrEnum
from functools import partial
from operator import attrgetter
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, get_args, get_type_hints

from msgspec import Struct

from tidelog_events.instants import Instant
from tidelog_events.jsontext import NULL
from tidelog_events.record import RECORD_FIELDS, JobRecord
from tidelog_events.transitions import CHANGING_FIELDS, JobTransition
from tidelog_events.wire import NO_TAGS, Tag, Tags, decode, encode
from tidelog_postgres.statements import Row, storable
from tidelog_projections.tables.fold import QueueRow
from tidelog_projections.tables.position import Mark, ProjectionPosition

if TYPE_CHECKING:
    import asyncpg

# The columns of `jobs` follow from the fields of `JobRecord`. A new field needs a migration that adds its
# column to `jobs` and `jobs_archive`. It is updated if it is in the `CHANGES` of an event.


class JobColumn(NamedTuple):
    """A column of `jobs`: the field of `JobRecord` with the same name.

    `write` converts a value for the column, and leaves an empty one as it is. `read` converts it back. None
    means no conversion.
    """

    name: str
    type: str
    write: Callable[[Any], object] | None = None
    read: Callable[[Any], object] | None = None


def _write_object(value: Struct | None) -> bytes | None:
    return None if value is None else encode(value)


def _read_object(cls: type[Struct], text: bytes | None) -> Struct | None:
    return None if text is None else decode(cls, text)


def _job_column(name: str, hint: Any) -> JobColumn:
    if NoneType in get_args(hint):
        hint = next(option for option in get_args(hint) if option is not NoneType)
    if hint is Instant:
        return JobColumn(name, "timestamptz")
    kind = getattr(hint, "__supertype__", hint)  # of a NewType
    if kind is bool:
        return JobColumn(name, "boolean")
    if kind is int:
        return JobColumn(name, "bigint")  # Postgres casts it to the type of the column
    if kind is str:
        return JobColumn(name, "text", storable)
    if issubclass(kind, StrEnum):
        return JobColumn(name, "text", None, {member.value: member for member in kind}.__getitem__)
    if issubclass(kind, Struct):
        return JobColumn(name, "json", _write_object, partial(_read_object, kind))
    return JobColumn(name, "json", None, lambda text: NULL if text is None else text)


_HINTS: Final = get_type_hints(JobRecord)
JOB_COLUMNS: Final = tuple(_job_column(name, _HINTS[name]) for name in RECORD_FIELDS if name != "tags")
"""All fields except the tags, which have their own table."""
JOB_COLUMN_NAMES: Final = tuple(column.name for column in JOB_COLUMNS)

CHANGING_COLUMNS: Final = tuple(
    column for column in JOB_COLUMNS if column.name in {"job_id", *CHANGING_FIELDS} - {"output"}
)
"""The key, and the columns that an update writes. The output is written only if it changed."""
_NEEDED: Final = frozenset(
    {"queue", "wire_name", "schedule_id", "workflow_id", "unique_key", "enqueue_sequence"}
)
READ_COLUMNS: Final = (*CHANGING_COLUMNS, *(column for column in JOB_COLUMNS if column.name in _NEEDED))
"""The columns to read before events are applied."""
_BLANK_FIELDS: Final[dict[str, Any]] = dict.fromkeys(RECORD_FIELDS) | {"output": NULL, "tags": NO_TAGS}
_BLANK: Final = JobRecord(**_BLANK_FIELDS)


def job_arrays(records: Sequence[JobRecord], columns: Sequence[JobColumn]) -> list[list[object]]:
    """One array of values for each column, for `unnest`."""
    arrays: list[list[object]] = []
    for column in columns:
        values = list(map(attrgetter(column.name), records))
        write = column.write
        if write is storable and "\0" not in "".join(filter(None, values)):
            write = None
        arrays.append(list(map(write, values)) if write and any(values) else values)
    return arrays


TRANSITION_COLUMNS: Final = (
    ("job_id", "text"),
    ("ordinal", "integer"),
    ("at", "timestamptz"),
    ("type", "text"),
    ("state", "text"),
    ("attempt", "integer"),
    ("worker_id", "text"),
    ("actor", "text"),
    ("due_time", "timestamptz"),
    ("lease_expiry", "timestamptz"),
    ("error", "text"),
    ("failure_detail", "text"),
    ("terminal_cause", "text"),
    ("partition", "integer"),
    ("sequence", "bigint"),
)
"""The columns of `job_transitions`."""


def transition_row(event: JobTransition) -> Row:
    """A transition as a row of `TRANSITION_COLUMNS`. Fields that its type does not have are null.

    So is the worker of a release before the handler began, since no worker has run that attempt.
    """
    worker_id = None if getattr(event, "unstarted", False) else getattr(event, "worker_id", None)
    return (
        event.job_id,
        event.ordinal,
        event.at,
        event.TYPE,
        event.state,
        event.attempt,
        storable(worker_id),
        storable(event.actor),
        getattr(event, "due_time", None),
        getattr(event, "lease_expiry", None),
        storable(getattr(event, "error", None) or getattr(event, "reason", None)),
        storable(getattr(event, "failure_detail", None)),
        storable(getattr(event, "terminal_cause", None)),
        event.partition,
        event.sequence,
    )


def tag_parts(tag: Tag) -> tuple[str, str | None]:
    """The key and value of a tag. A label has no value."""
    return (tag, None) if isinstance(tag, str) else tag


def read_tags(keys: Sequence[str], values: Sequence[str | None]) -> Tags:
    """The tags with these keys and values."""
    return Tags(key if value is None else (key, value) for key, value in zip(keys, values, strict=True))


def read_record(row: asyncpg.Record) -> JobRecord:
    """A record from a row of `JOB_COLUMNS`, `tag_keys` and `tag_values`."""
    return read_job(row, read_tags(row["tag_keys"], row["tag_values"]))


def read_job(row: asyncpg.Record, tags: Tags) -> JobRecord:
    """A record from a row of `JOB_COLUMNS`, and its tags."""
    return JobRecord(**_read_fields(row, JOB_COLUMNS), tags=tags)


def read_changing(row: asyncpg.Record) -> JobRecord:
    """A record to apply events to, from a row that begins with `READ_COLUMNS`. The other fields are blank."""
    record = copy(_BLANK)
    for (name, _, _, read), value in zip(READ_COLUMNS, row, strict=False):
        if value is not None:
            setattr(record, name, value if read is None else read(value))
    return record


def _read_fields(row: asyncpg.Record, columns: Sequence[JobColumn]) -> dict[str, Any]:
    return {name: row[name] if read is None else read(row[name]) for name, _, _, read in columns}


QUEUE_COLUMNS: Final = (
    ("queue", "text"),
    ("partition", "integer"),
    ("paused", "boolean"),
    ("paused_at", "timestamptz"),
    ("paused_by", "text"),
    ("paused_until", "timestamptz"),
    ("concurrency_limit", "bigint"),
    ("key_limit", "bigint"),
    ("rate_limit", "integer"),
    ("rate_window", "double precision"),
    ("rate_burst", "integer"),
    ("key_rate_limit", "integer"),
    ("key_rate_window", "double precision"),
    ("key_rate_burst", "integer"),
    ("fair", "boolean"),
    ("declared_limits", "json"),
    ("overrides", "json"),
    ("updated_at", "timestamptz"),
    ("sequence", "bigint"),
)


def queue_row(settings: QueueRow) -> Row:
    """Settings as a row of `QUEUE_COLUMNS`."""
    stored = replace(settings, paused_by=storable(settings.paused_by))
    return tuple(getattr(stored, name) for name, _ in QUEUE_COLUMNS)


POSITION_COLUMNS: Final = "partition, sequence, next_offset, unread, last_offset, last_digest, last_event_at"


def position_row(position: ProjectionPosition) -> Row:
    """A position as a row of `POSITION_COLUMNS`."""
    last = (None, None) if position.last is None else (position.last.offset, position.last.digest)
    return (
        position.partition,
        position.sequence,
        position.next_offset,
        position.unread,
        *last,
        position.last_event_at,
    )


def read_position(row: asyncpg.Record) -> ProjectionPosition:
    """A position from a row that begins with `POSITION_COLUMNS`."""
    partition, sequence, next_offset, unread, last_offset, last_digest, last_event_at, *_ = row
    last = None if last_offset is None or last_digest is None else Mark(last_offset, last_digest)
    return ProjectionPosition(partition, sequence, next_offset, unread, last, last_event_at)
