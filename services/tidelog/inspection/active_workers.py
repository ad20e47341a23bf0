"""Which workers are active, according to the end of the topic `commands`."""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import aclosing, suppress
from dataclasses import asdict, dataclass, field
from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Final

from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.log.port import Record, TopicPartition
from tidelog.log.scan import scan
from tidelog.log.tail import read_spans
from tidelog.log.topics import SLOTS_BUSY, Topics
from tidelog.util.clock import Clock, gather, wall_clock
from tidelog_events.codec import values_in
from tidelog_events.identity import Partition, QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.jsontext import Json, NotJson, loads
from tidelog_projections.tables.workers import WorkerRow

if TYPE_CHECKING:
    from tidelog.log.port import Log

CLAIM_SECONDS: Final = 20
"""A worker has a free slot if it claimed jobs this recently: it repeats its watches every 15 seconds."""
ACTIVE_SECONDS: Final = 60
"""A worker is active if it sent commands this recently: it renews leases every 20 seconds by default."""
_MAX_COMMANDS: Final = 20_000
_MAX_OF_EACH: Final = 5_000
"""The most commands to read from each partition when all are read. That takes at most a second or two."""


@dataclass(frozen=True, slots=True)
class ActiveWorkers:
    """The workers that recently sent commands to a partition.

    Attributes:
        claiming: by queue, workers that have a free slot: they claimed jobs within `CLAIM_SECONDS`, or their
            claim may still be parked.
        running: by queue, workers that renewed or reported jobs within `ACTIVE_SECONDS`, or watched the
            queue without a free slot.
        is_complete: False if not all commands could be read. Then a missing worker may be active.
        slots: how many jobs each of them runs at most, if it said so.
    """

    claiming: Mapping[QueueName, frozenset[WorkerId]]
    running: Mapping[QueueName, frozenset[WorkerId]]
    is_complete: bool
    slots: Mapping[WorkerId, int] = field(default_factory=dict)

    def serve(self, queue: QueueName) -> bool:
        """Whether any of these workers serves the queue."""
        return bool(self.claiming.get(queue) or self.running.get(queue))

    @property
    def all(self) -> frozenset[WorkerId]:
        """The workers of all queues."""
        return frozenset().union(*self.claiming.values(), *self.running.values())

    def join(self, known: Iterable[WorkerRow], now: Instant) -> list[WorkerStatus]:
        """All workers, the most recently seen first. Adds those that Postgres has not seen run a job."""
        queues: defaultdict[WorkerId, set[QueueName]] = defaultdict(set)
        for queue, workers in chain(self.claiming.items(), self.running.items()):
            for worker_id in workers:
                queues[worker_id].add(queue)
        rows = {row.worker_id: asdict(row) for row in known}
        for worker_id in queues.keys() - rows:
            rows[worker_id] = {"worker_id": worker_id, "first_seen": now, "last_seen": now, **_NO_JOBS}
        free = frozenset().union(*self.claiming.values())
        for worker_id, row in rows.items():
            row["slots"], row["queues"] = self.slots.get(worker_id), sorted(queues.get(worker_id, ()))
            if worker_id in free and not row["leases"]:  # Postgres has only seen it run jobs
                row["last_seen"] = now
        found = [WorkerStatus(**row) for row in rows.values()]
        return sorted(found, key=lambda worker: (-worker.last_seen, worker.worker_id))


NO_WORKERS: Final = ActiveWorkers({}, {}, is_complete=False)
_NO_JOBS: Final = {"leases": 0, "succeeded": 0, "failed": 0, "expired": 0, "lease_expiry": None}


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerStatus(WorkerRow):
    """A worker, with what it does now.

    Attributes:
        slots: how many jobs it runs at most. None if it has not said so in the last minute.
        queues: the queues that it serves. Empty if it was not active in the last minute.
    """

    slots: int | None
    queues: list[QueueName]


async def all_active_workers(log: Log, topics: Topics) -> ActiveWorkers:
    """The active workers of all partitions. Raises as `active_workers`."""
    claiming: dict[QueueName, frozenset[WorkerId]] = {}
    running: dict[QueueName, frozenset[WorkerId]] = {}
    slots: dict[WorkerId, int] = {}
    is_complete = True
    partitions = list(map(Partition, range(await log.partitions(topics.commands))))
    by_partition = await active_workers_of(log, topics, partitions, most=_MAX_OF_EACH)
    for found in by_partition.values():
        claiming |= found.claiming  # a queue belongs to one partition
        running |= found.running
        slots |= found.slots
        is_complete = is_complete and found.is_complete
    return ActiveWorkers(claiming, running, is_complete, slots)


async def active_workers_of(
    log: Log,
    topics: Topics,
    partitions: Collection[Partition],
    *,
    most: int = _MAX_COMMANDS,
    clock: Clock = wall_clock,
) -> dict[Partition, ActiveWorkers]:
    """The active workers of some partitions. Arguments and errors are those of `active_workers`."""
    sources = [TopicPartition(topics.commands, partition) for partition in partitions]
    return dict(zip(partitions, await _find(log, sources, most, clock(), is_past=False), strict=True))


async def active_workers(
    log: Log,
    commands: TopicPartition,
    *,
    most: int = _MAX_COMMANDS,
    clock: Clock = wall_clock,
    until: Instant | None = None,
) -> ActiveWorkers:
    """Find the active workers in the newest commands of a partition; workers do not register anywhere.

    Reads at most `most` commands. With `until`, it finds the workers that were active at that time.

    Raises:
        LogUnavailable: the log does not answer.
        UnknownTopic: there is no such partition.
    """
    [found] = await _find(log, [commands], most, until or clock(), is_past=until is not None)
    return found


class _Search:
    """Collects the workers in the commands of a partition, from the offset `first` to `end`."""

    def __init__(self, end: int, start: int, recent: int, most: int) -> None:
        self.first, self.end, self._start, self._recent = max(start, end - most), end, start, recent
        self._slots: dict[WorkerId, int] = {}
        self._claiming: defaultdict[QueueName, set[WorkerId]] = defaultdict(set)
        self._running: defaultdict[QueueName, set[WorkerId]] = defaultdict(set)

    def take(self, record: Record) -> None:
        if b'"worker_id"' in (record.value or b""):  # parsing every command would be slow
            for value in values_in(record.value):
                with suppress(NotJson):
                    self._add(record, loads(value or b""))

    def _add(self, record: Record, command: Json) -> None:
        match command:
            case {"worker_id": str(worker), "slots": int(number)}:
                self._slots[WorkerId(worker)] = number
        match command:
            case {"type": "claim", "worker_id": str(worker), "queue": str(queue), **others}:
                if SLOTS_BUSY in record.headers:
                    self._running[QueueName(queue)].add(WorkerId(worker))
                elif record.offset >= self._recent or _is_long(others.get("wait_seconds")):
                    self._claiming[QueueName(queue)].add(WorkerId(worker))
            case {"type": "heartbeat", "worker_id": str(worker), "leases": list(rows)} | {
                "type": "report",
                "worker_id": str(worker),
                "outcomes": list(rows),
            }:
                for name in set(_queues_of(rows)):
                    self._running[name].add(WorkerId(worker))

    def result(self, *, is_read: bool) -> ActiveWorkers:
        return ActiveWorkers(
            {queue: frozenset(workers) for queue, workers in self._claiming.items()},
            {queue: frozenset(workers) for queue, workers in self._running.items()},
            # Recent commands after the end are behind an open transaction.
            is_read and self.first == self._start and self._recent <= self.end,
            self._slots,
        )


async def _find(
    log: Log, sources: list[TopicPartition], most: int, at: Instant, *, is_past: bool
) -> list[ActiveWorkers]:
    """Search all partitions with one reader."""

    async def begin(tp: TopicPartition) -> _Search:
        last = log.offset_at(tp, at / SECOND) if is_past else log.end_offset(tp)
        earlier = [log.offset_at(tp, at / SECOND - seconds) for seconds in (ACTIVE_SECONDS, CLAIM_SECONDS)]
        end, start, recent = await gather([last, *earlier])
        return _Search(end, start, recent, most)

    searches = dict(zip(sources, await gather(map(begin, sources)), strict=True))
    spans = {tp: (search.first, search.end) for tp, search in searches.items()}
    unread = {tp for tp, (first, end) in spans.items() if first < end}
    with suppress(TimeoutError):
        async with asyncio.timeout(LOG_TIMEOUT):
            await read_spans(
                log, spans, lambda tp, record: searches[tp].take(record), timeout=inf, on_end=unread.remove
            )
    return [search.result(is_read=tp not in unread) for tp, search in searches.items()]


async def are_parked(log: Log, commands: TopicPartition, begin: int, end: int, now: Instant) -> bool:
    """Whether all commands between two offsets are claims whose wait has not ended. Raises `LogUnavailable`.

    An engine commits the offset of such a claim only with its reply.
    """
    firsts: dict[float, int] = {}  # the first offset with each wait
    async with aclosing(scan(log, commands, end, begin=begin)) as parts:
        async for records, _ in parts:
            for record in records:
                for value in values_in(record.value):
                    wait = _wait_of(value)
                    if wait <= 0:
                        return False
                    firsts.setdefault(wait, record.offset)
    for wait, first in firsts.items():
        if await log.offset_at(commands, now / SECOND - wait) > first:
            return False
    return bool(firsts)


def _wait_of(command: bytes | None) -> float:
    """How many seconds a command may be parked without a commit."""
    with suppress(NotJson):
        match loads(command or b""):
            case {"type": "claim", "wait_seconds": int(wait) | float(wait)}:
                return min(wait, ACTIVE_SECONDS)
    return 0


def _is_long(wait_seconds: object) -> bool:
    return isinstance(wait_seconds, int | float) and wait_seconds >= CLAIM_SECONDS


def _queues_of(rows: list[Json]) -> Iterator[QueueName]:
    for row in rows:
        match row:
            case {"job_id": str(job_id)} if "/" in job_id:
                yield QueueName(job_id.partition("/")[0])
