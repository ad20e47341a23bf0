"""Delivers the events of one partition to an observer, one after the other."""

import asyncio
import logging
import time
from collections import deque
from typing import Final, NamedTuple

from tidelog.log.port import Record
from tidelog.roles.observer.delivery import Deliveries
from tidelog.roles.observer.job_lookup import PartitionJobs
from tidelog.topics.groups import Halt
from tidelog_events.codec import Undecodable, UnknownVersion, decode_transition
from tidelog_events.errors import TidelogError
from tidelog_events.instants import Instant

_logger: Final = logging.getLogger("tidelog.observer")

MAX_WAITING: Final = 1_000
"""With this many records waiting, the reader pauses the partition. The others continue."""
MAX_WAITING_BYTES: Final = 8 * 1024 * 1024
_YIELD_INTERVAL: Final = 100
"""After this many events the event loop gets a turn, even if the handler was not called."""


class DeliveryPosition(NamedTuple):
    """The progress in a partition, as it is committed.

    Attributes:
        offset: the first record that is not resolved.
        error: why that record has failed so far. This is committed as a note, for `tidelog observers`.
    """

    offset: int
    error: str | None = None


class PartitionConsumer:
    """Delivers the events of one partition, from its assignment to this process until it is revoked.

    Attributes:
        partition: its number.
        progress: what to commit.
        committed: the progress that was committed last. None before the first commit.
        read_to: the offset of the next record to read.
        stopped: why it cannot continue without an operator. None if it can.
        is_paused: whether its reader has paused it.
    """

    def __init__(self, deliveries: Deliveries, partition: int, offset: int) -> None:
        self.partition = partition
        self.progress = DeliveryPosition(offset)
        self.committed: DeliveryPosition | None = None
        self.read_to = offset
        self.stopped: TidelogError | None = None
        self.is_paused = False
        self._deliveries = deliveries
        self._filter = deliveries.definition.filter
        self._jobs = PartitionJobs(deliveries.log, deliveries.topics, partition)
        self._waiting: deque[Record] = deque()
        self._read_at: deque[float] = deque()  # for each waiting record
        self._waiting_bytes = 0
        self._arrived = asyncio.Event()
        self._stop = asyncio.Event()
        self._task = asyncio.create_task(self._run(), name=f"tidelog observer partition {partition}")

    @property
    def is_full(self) -> bool:
        """Whether reading should pause."""
        return len(self._waiting) >= MAX_WAITING or self._waiting_bytes >= MAX_WAITING_BYTES

    @property
    def has_room(self) -> bool:
        """Whether reading should resume."""
        return len(self._waiting) < MAX_WAITING // 2 and self._waiting_bytes < MAX_WAITING_BYTES // 2

    @property
    def oldest_waiting(self) -> Instant | None:
        """The time of the first event that is not resolved. Thread-safe."""
        try:
            event = decode_transition(self._waiting[0].value)
        except IndexError, Undecodable, UnknownVersion:
            return None
        return None if event is None else event.at

    @property
    def is_done(self) -> bool:
        """Whether it has ended."""
        return self._task.done()

    def put(self, records: list[Record], read_to: int) -> None:
        """Add the next records. `read_to` is the reader's position after them."""
        self._waiting.extend(records)
        self._read_at.extend([time.monotonic()] * len(records))
        self._waiting_bytes += sum(len(record.value or b"") for record in records)
        self.read_to = read_to
        if not self._waiting:
            self.progress = DeliveryPosition(read_to)
        self._arrived.set()

    def request_stop(self) -> None:
        """Start no more deliveries. A running try may finish."""
        self._stop.set()
        self._arrived.set()

    def halt(self, error: TidelogError, kind: Halt | None = None) -> None:
        """Stop at the next record, until an operator has solved the problem. Other partitions continue."""
        self.stopped = error
        self._note_failure(str(error) if kind is None else kind.note(str(error)))
        self.request_stop()
        _logger.critical(
            "Observer %s stops at partition %d, offset %d: %s",
            self._deliveries.definition.observer_id,
            self.partition,
            self.progress.offset,
            error,
        )

    async def end(self, *, timeout: float) -> None:
        """Stop, and cancel what still runs after `timeout` seconds."""
        self.request_stop()
        await asyncio.wait([self._task], timeout=timeout)
        self._task.cancel()
        await asyncio.wait([self._task])
        await self._jobs.close()

    def failure(self) -> BaseException | None:
        """The exception that ended it, if any."""
        if not self._task.done() or self._task.cancelled():
            return None
        return self._task.exception()

    async def _run(self) -> None:
        count = 0
        while not self._stop.is_set():
            if not self._waiting:
                self._arrived.clear()
                await self._arrived.wait()
                continue
            record = self._waiting[0]
            if not await self._resolve(record):
                return
            self._waiting.popleft()
            self._read_at.popleft()
            self._waiting_bytes -= len(record.value or b"")
            self.progress = DeliveryPosition(record.offset + 1 if self._waiting else self.read_to)
            count += 1
            if count % _YIELD_INTERVAL == 0:
                await asyncio.sleep(0)

    async def _resolve(self, record: Record) -> bool:
        """Whether the record is resolved. False if a stop came first."""
        try:
            event = decode_transition(record.value)
        except Undecodable as error:
            return await self._deliveries.reject(record, str(error), self._stop)
        except UnknownVersion as error:
            self.halt(error)
            return False
        if event is None:
            return True
        self._jobs.apply(event, record.offset)
        if not self._filter.matches(event):
            self._deliveries.counters.skipped += 1
            return True
        return await self._deliveries.deliver(
            event,
            record,
            self._stop,
            find_job=lambda: self._jobs.find(event, record.offset),
            read_at=self._read_at[0],
            on_failure=self._note_failure,
        )

    def _note_failure(self, error: str) -> None:
        self.progress = self.progress._replace(error=error)
