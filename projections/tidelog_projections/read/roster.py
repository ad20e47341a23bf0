"""The live workers of each queue, as far as the tables know them."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Final

from asyncpg import InsufficientPrivilegeError

from tidelog_events.identity import Partition, QueueName, WorkerId
from tidelog_events.instants import Instant
from tidelog_projections.tables.roster import WorkerRest, read_rests

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveWorker:
    """A worker in the roster of one partition.

    Attributes:
        queues, rests: those in that partition.
        slots: how many jobs it runs at most. None if it has not said so.
        leases: how many jobs it holds in all partitions.
    """

    worker_id: WorkerId
    partition: Partition
    queues: tuple[QueueName, ...]
    slots: int | None = None
    leases: int = 0
    rests: tuple[WorkerRest, ...] = ()

    @property
    def is_busy(self) -> bool:
        """Whether it is known to have no free slot."""
        return self.slots is not None and self.leases >= self.slots


@dataclass(frozen=True)
class Roster:
    """The live workers of some partitions.

    Attributes:
        workers: those of the partitions that are not `unknown`, ordered by id.
        unknown: the partitions that may have other workers than the tables show.
        next_offsets: how far the tables have read each partition of the events.
    """

    workers: tuple[LiveWorker, ...] = ()
    unknown: frozenset[Partition] = frozenset()
    next_offsets: Mapping[Partition, int] = field(default_factory=dict)

    def serving(self, queue: QueueName, partition: Partition) -> list[LiveWorker] | None:
        """The workers of a queue. None if they are not known."""
        return None if partition in self.unknown else self._by_queue.get(queue, [])

    def doubting(self, partitions: Collection[Partition]) -> Roster:
        """This roster with further unknown partitions."""
        workers = tuple(worker for worker in self.workers if worker.partition not in partitions)
        return Roster(workers, self.unknown.union(partitions), self.next_offsets)

    @cached_property
    def _by_queue(self) -> dict[QueueName, list[LiveWorker]]:
        found: dict[QueueName, list[LiveWorker]] = {}
        for worker in self.workers:
            for queue in worker.queues:
                found.setdefault(queue, []).append(worker)
        return found


_IS_WHOLE: Final = "roster_sequence = sequence AND NOT row_security_active('tidelog.roster')"
_LIVE: Final = f"""
WITH live AS (
    SELECT * FROM tidelog.roster WHERE left_at IS NULL AND partition = coalesce($1, partition)
), loads AS (
    SELECT worker_id, leases FROM tidelog.workers WHERE worker_id = ANY(ARRAY(SELECT worker_id FROM live))
)
SELECT partition, next_offset, {_IS_WHOLE} AS is_whole, worker_id, queues, slots, leases, rests
FROM tidelog.projection_position LEFT JOIN live USING (partition) LEFT JOIN loads USING (worker_id)
WHERE partition = coalesce($1, partition) ORDER BY worker_id, partition
"""  # noqa: S608  our own names
# Only the newest stay of a worker is kept, so one that has returned since may have served the queue too.
_SLOTS_AT: Final = f"""
SELECT CASE WHEN bool_and(slots IS NOT NULL AND joined_at <= $3) THEN sum(slots)::bigint END
FROM tidelog.roster JOIN tidelog.projection_position USING (partition)
WHERE partition = $1 AND $2 = ANY(queues) AND first_joined_at <= $3 AND coalesce(left_at, 'infinity') > $3
    AND {_IS_WHOLE} AND coalesce(roster_since, '-infinity') <= $3
"""  # noqa: S608  our own names


async def live_workers(connection: Connection, partition: Partition | None = None) -> Roster | None:
    """The roster of one partition, or of all. None if the role may not read it.

    The tables cannot tell whether they are current: `inspection/roster.py` checks that in the log.
    """
    try:
        rows = await connection.fetch(_LIVE, partition)
    except InsufficientPrivilegeError:
        return None
    workers = tuple(
        LiveWorker(
            worker_id=row["worker_id"],
            partition=row["partition"],
            queues=tuple(row["queues"]),
            slots=row["slots"],
            leases=row["leases"] or 0,
            rests=read_rests(row["rests"]),
        )
        for row in rows
        if row["is_whole"] and row["worker_id"] is not None
    )
    unknown = frozenset(row["partition"] for row in rows if not row["is_whole"])
    return Roster(workers, unknown, {row["partition"]: row["next_offset"] for row in rows})


async def incomplete_partitions(connection: Connection) -> set[Partition]:
    """The partitions in which a projector has skipped events about workers and job types."""
    query = "SELECT partition FROM tidelog.projection_position WHERE roster_sequence <> sequence"
    return {partition for (partition,) in await connection.fetch(query)}


async def slots_at(connection: Connection, partition: Partition, queue: QueueName, at: Instant) -> int | None:
    """The total slots of the workers that served a queue at a time. None if it is unknown, or none did."""
    try:
        total: int | None = await connection.fetchval(_SLOTS_AT, partition, queue, at)
    except InsufficientPrivilegeError:
        return None
    return total
