"""Counts events for the view `workers` (docs/postgres.md), in the table behind it."""

from collections.abc import Iterator
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Final

from msgspec import Struct, structs

from tidelog_events.identity import Partition, WorkerId
from tidelog_events.instants import Instant
from tidelog_events.record import JobRecord
from tidelog_events.transitions import (
    DeadLettered,
    JobEvent,
    LeaseExpired,
    Quarantined,
    RetryScheduled,
    Succeeded,
)
from tidelog_postgres.lookups import joined
from tidelog_postgres.statements import Row, names, storable, unnest

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection


class _Counts(Struct):
    """What to add for one worker. `last_seen` is None if no event came from the worker itself."""

    first_seen: Instant | None = None
    last_seen: Instant | None = None
    leases: int = 0
    succeeded: int = 0
    failed: int = 0
    expired: int = 0
    lease_expiry: Instant | None = None


_FAILURES: Final = frozenset({RetryScheduled, DeadLettered, Quarantined})


class WorkerChanges:
    """What consecutive events of one partition add to the statistics of workers."""

    def __init__(self) -> None:
        self._counts: dict[tuple[WorkerId, Partition], _Counts] = {}

    def add(self, event: JobEvent) -> None:
        """Count the next event, if it names a worker."""
        worker_id: WorkerId | None = getattr(event, "worker_id", None)
        if worker_id is None:
            return
        counts = self._counts.get((worker_id, event.partition)) or self._counts_of(worker_id, event.partition)
        counts.first_seen = counts.first_seen or event.at
        kind = type(event)
        if kind is LeaseExpired:
            # Comes from the engine, not from the worker.
            counts.expired += 1
            return
        counts.last_seen = event.at
        lease_expiry: Instant | None = getattr(event, "lease_expiry", None)
        if lease_expiry is not None:
            counts.lease_expiry = max(lease_expiry, counts.lease_expiry or lease_expiry)
        counts.succeeded += kind is Succeeded
        counts.failed += kind in _FAILURES

    def restore(self, record: JobRecord) -> None:
        """Add the worker of a running job, for a rebuild: the log may no longer have its events."""
        if record.lease_owner is not None:
            counts = self._counts_of(record.lease_owner, record.partition)
            counts.first_seen = min(record.updated_at, counts.first_seen or record.updated_at)
            counts.last_seen = max(record.updated_at, counts.last_seen or record.updated_at)
            counts.lease_expiry = record.lease_expiry

    def count_leases(self, worker_id: WorkerId, partition: Partition, number: int) -> None:
        """Add leases of a worker, or remove them if the number is negative."""
        self._counts_of(worker_id, partition).leases += number

    def _counts_of(self, worker_id: WorkerId, partition: Partition) -> _Counts:
        # As Postgres stores it, so that ids from rows and from events match.
        key = WorkerId(storable(worker_id)), partition
        counts = self._counts.get(key)
        if counts is None:
            counts = self._counts[key] = _Counts()
        return counts

    def rows(self) -> Iterator[Row]:
        """A row of `_COLUMNS` for each worker."""
        for key, counts in self._counts.items():
            yield (*key, *structs.astuple(counts))


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerRow:
    """A row of the view `workers` (docs/postgres.md).

    Attributes:
        first_seen, last_seen: when it first and last joined, stopped, got a job, or sent a heartbeat or
            report that changed something.
        leases: jobs that it runs now.
        succeeded, failed: attempts that it reported. Unroutable ones count as failed.
        expired: attempts whose lease expired.
        lease_expiry: when other workers can get its jobs, if it renews no lease. None if it runs nothing.
        application: `app NAME`, or `app` if its application has no name. None if it has not said so.
        digest: workers with the same digest declare the same job types, limits and schedules.
        left_at, left_because: when it left its last partition, and why: `Stopped`, `Died` or `Silent`.
    """

    worker_id: WorkerId
    first_seen: Instant
    last_seen: Instant
    leases: int
    succeeded: int
    failed: int
    expired: int
    lease_expiry: Instant | None
    application: str | None = None
    digest: str | None = None
    left_at: Instant | None = None
    left_because: str | None = None


_COLUMNS: Final = (
    ("worker_id", "text"),
    ("partition", "integer"),
    ("first_seen", "timestamptz"),
    ("last_seen", "timestamptz"),
    ("leases", "integer"),
    ("succeeded", "bigint"),
    ("failed", "bigint"),
    ("expired", "bigint"),
    ("lease_expiry", "timestamptz"),
)
# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

# The lock on the partition's position prevents concurrent inserts of the same row.
PUT_WORKERS: Final = f"""
WITH given AS (SELECT * FROM {unnest(_COLUMNS)}),
known AS (
    UPDATE worker_shares w SET
        first_seen = least(w.first_seen, given.first_seen),
        last_seen = greatest(w.last_seen, given.last_seen),
        leases = w.leases + given.leases,
        succeeded = w.succeeded + given.succeeded,
        failed = w.failed + given.failed,
        expired = w.expired + given.expired,
        lease_expiry = greatest(w.lease_expiry, given.lease_expiry)
    FROM given WHERE {joined("w.worker_id", "given.worker_id")} AND w.partition = given.partition
    RETURNING w.worker_id, w.partition
)
INSERT INTO worker_shares ({names(_COLUMNS)})
SELECT worker_id, partition, first_seen, coalesce(last_seen, first_seen), leases, succeeded, failed, expired,
    lease_expiry
FROM given
WHERE first_seen IS NOT NULL
    AND NOT EXISTS (SELECT FROM known k WHERE k.worker_id = given.worker_id AND k.partition = given.partition)
"""
"""Adds the rows of `WorkerChanges` to `worker_shares` of the schema in the search path."""

_READ: Final = f"SELECT {', '.join(field.name for field in fields(WorkerRow))} FROM tidelog.workers"


async def workers(connection: Connection) -> list[WorkerRow]:
    """All known workers, most recently seen first."""
    rows = await connection.fetch(f"{_READ} ORDER BY last_seen DESC, worker_id")
    return [WorkerRow(**dict(row)) for row in rows]


async def worker(connection: Connection, worker_id: WorkerId) -> WorkerRow | None:
    """One worker. None if it is not known."""
    row = await connection.fetchrow(f"{_READ} WHERE worker_id = $1", worker_id)
    return None if row is None else WorkerRow(**dict(row))
