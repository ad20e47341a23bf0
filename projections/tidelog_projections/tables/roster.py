"""What the events of a partition's roster change in the tables `roster` and `job_types`, and writing it.

The newest event about a worker or a job type decides its row. So a rebuild may apply old events to newer
rows, and ends right.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

import msgspec

from tidelog_events.identity import Partition, QueueName, WorkerId
from tidelog_events.instants import Instant
from tidelog_events.transitions import (
    JobTypeDeclared,
    JobTypeEvent,
    RestEvent,
    RosterEvent,
    RosterReset,
    WorkerJoined,
    WorkerLeft,
    WorkerResting,
)
from tidelog_events.wire import encode
from tidelog_postgres.lookups import select
from tidelog_postgres.statements import Row, execute_rows, names, storable, unnest
from tidelog_projections.tables.job_types import JobTypeKey, write_job_types

if TYPE_CHECKING:
    from tidelog_events.declarations import JobTypeDeclaration
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters


@dataclass(frozen=True, slots=True)
class WorkerRest:
    """The jobs of a queue that a worker leaves to others: those of one type, or all."""

    queue: QueueName
    job_type: str | None

    def covers(self, queue: QueueName, job_type: str) -> bool:
        """Whether it keeps the worker from a job type of a queue."""
        return self.queue == queue and self.job_type in (job_type, None)


def read_rests(text: bytes) -> tuple[WorkerRest, ...]:
    """The value of the column `rests`."""
    return msgspec.json.decode(text, type=tuple[WorkerRest, ...])


@dataclass(frozen=True, slots=True, kw_only=True)
class _RosterRow:
    worker_id: WorkerId
    partition: Partition
    application: str | None
    digest: str | None
    queues: tuple[QueueName, ...]
    slots: int | None
    rests: tuple[WorkerRest, ...] = ()
    first_joined_at: Instant
    joined_at: Instant
    left_at: Instant | None = None
    left_because: str | None = None


_COLUMNS: Final = (
    ("worker_id", "text"),
    ("partition", "integer"),
    ("application", "text"),
    ("digest", "text"),
    ("queues", "json"),  # `unnest` would flatten an array of arrays
    ("slots", "bigint"),
    ("rests", "json"),
    ("first_joined_at", "timestamptz"),
    ("joined_at", "timestamptz"),
    ("left_at", "timestamptz"),
    ("left_because", "text"),
)
_READ: Final = select(names(_COLUMNS), "roster", "worker_id")
_PUT: Final = f"""
INSERT INTO roster ({names(_COLUMNS)})
SELECT {names(_COLUMNS).replace("queues", "ARRAY(SELECT json_array_elements_text(queues))")}
FROM {unnest(_COLUMNS)}
ON CONFLICT (worker_id, partition) DO UPDATE SET
{", ".join(f"{name} = excluded.{name}" for name, _ in _COLUMNS[2:])}
"""
_RESET: Final = """
WITH workers AS (DELETE FROM roster WHERE partition = $1 AND left_at IS NULL)
DELETE FROM job_types WHERE partition = $1
"""


class RosterChanges:
    """What consecutive events of one partition change. Call `read` before the first event.

    Attributes:
        reset: the newest `roster_reset` among the events.
    """

    def __init__(self) -> None:
        self.reset: RosterReset | None = None
        self._rows: dict[WorkerId, _RosterRow] = {}
        self._job_types: dict[JobTypeKey, JobTypeDeclaration | None] = {}

    async def read(self, connection: Connection, events: Collection[RosterEvent]) -> None:
        """Read the stored rows of the workers that the events name."""
        keys = {
            (storable(event.worker_id), event.partition)
            for event in events
            if isinstance(event, WorkerJoined | WorkerLeft | RestEvent)
        }
        for row in await connection.fetch(_READ, [worker_id for worker_id, _ in keys]) if keys else ():
            if (row["worker_id"], row["partition"]) in keys:
                stored = _RosterRow(**dict(row))
                decoded = replace(stored, queues=tuple(stored.queues), rests=read_rests(row["rests"]))
                self._rows[stored.worker_id] = decoded

    def add(self, event: RosterEvent) -> None:
        """Apply the next event."""
        match event:
            case RosterReset():
                self.reset = event
                self._rows = {key: row for key, row in self._rows.items() if row.left_at is not None}
                self._job_types.clear()
            case JobTypeEvent():
                key = JobTypeKey(storable(event.wire_name), storable(event.application), event.partition)
                self._job_types[key] = event.declaration if isinstance(event, JobTypeDeclared) else None
            case WorkerJoined():
                worker_id = WorkerId(storable(event.worker_id))
                self._rows[worker_id] = _joined(self._rows.get(worker_id), event)
            case WorkerLeft() | RestEvent():
                if (row := self._rows.get(WorkerId(storable(event.worker_id)))) is not None:
                    self._rows[row.worker_id] = _changed(row, event)

    async def write(self, connection: Connection) -> None:
        """Write the changes, in the caller's transaction."""
        if self.reset is not None:
            await connection.execute(_RESET, self.reset.partition)
        await execute_rows(connection, _PUT, map(_values, self._rows.values()))
        await write_job_types(connection, self._job_types)


def _joined(before: _RosterRow | None, event: WorkerJoined) -> _RosterRow:
    row = _RosterRow(
        worker_id=WorkerId(storable(event.worker_id)),
        partition=event.partition,
        application=storable(event.application),
        digest=storable(event.digest),
        queues=event.queues,
        slots=event.slots,
        first_joined_at=event.at if before is None else min(before.first_joined_at, event.at),
        joined_at=event.at,
    )
    if before is None or before.left_at is not None:
        return row
    rests = tuple(rest for rest in before.rests if rest.queue in event.queues)
    return replace(row, joined_at=min(before.joined_at, event.at), rests=rests)


def _changed(row: _RosterRow, event: WorkerLeft | RestEvent) -> _RosterRow:
    if isinstance(event, WorkerLeft):
        return replace(row, rests=(), left_at=event.at, left_because=event.reason.value)
    rest = WorkerRest(event.queue, storable(event.job_type))
    rests = {*row.rests, rest} if isinstance(event, WorkerResting) else {*row.rests} - {rest}
    return replace(row, rests=tuple(sorted(rests, key=lambda each: (each.queue, each.job_type or ""))))


def _values(row: _RosterRow) -> Row:
    return tuple(
        encode(getattr(row, name)) if kind == "json" else getattr(row, name) for name, kind in _COLUMNS
    )
