"""Reading partitions from given offsets, and looking up offsets."""

import asyncio
import math
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress

import aiokafka
from aiokafka import AIOKafkaConsumer
from aiokafka.errors import ConsumerStoppedError, KafkaError, KafkaTimeoutError, OffsetOutOfRangeError
from aiokafka.structs import ConsumerRecord

from tidelog.log.adapter import not_opened_for, out_of_range
from tidelog.log.kafka.connection import Connection, stop
from tidelog.log.kafka.patches.consumer import fetch_after_metadata, fetch_from_leaders, take_fetched
from tidelog.log.kafka.patches.lifecycle import broker_client
from tidelog.log.port import (
    Isolation,
    LogError,
    LogUnavailable,
    OffsetOutOfRange,
    Reader,
    Record,
    TopicPartition,
)

_OFFSETS_BACKOFF_MS = 20
"""The first request for a partition's offsets waits this long for its metadata. The default is 100 ms."""
_END_SECONDS = 15.0
"""The longest wait for an end offset: longer than Kafka takes to replace a silent leader. An engine that gave
up earlier would abort its transaction, whose marker would then wait 30 s for that leader."""
_FETCH_BYTES = 4 * 1024 * 1024
"""The most that one fetch returns for a partition."""
_FETCH_ALL_BYTES = 16 * 1024 * 1024
_READ_BYTES = 8 * 1024 * 1024
"""A read takes no more records once it has reached this size, after decompression."""
_FETCH_WAIT_MS = 500
"""The wait of a fetch that leaves out partitions, and so delays them. `BrokerClient` extends other waits."""
_WAKE_MS = 5_000
"""How often aiokafka looks for something to fetch if nothing wakes it. Its default is every 200 ms."""
_LEADERS_SECONDS = 60.0
"""How long busy brokers may take to open new partitions."""
_POSITION_SECONDS = 0.05
"""How often a reader checks whether its position has advanced without records."""
_SILENT_SECONDS = 20.0
"""A broker responds to a fetch within a few seconds. After this long without a response it counts as
unavailable; aiokafka retries without an error."""


class KafkaOffsets:
    """Looks up offsets, with a consumer for each isolation level that connects when it is first needed."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._consumers: dict[Isolation, AIOKafkaConsumer] = {}
        self._connecting = asyncio.Lock()
        self._is_closed = False

    async def start(self, tp: TopicPartition) -> int:
        """The lowest offset of the partition. Raises `LogUnavailable`, as all methods here."""
        consumer = await self._consumer(Isolation.UNCOMMITTED)
        async with self._connection.request(f"looking up the start of {tp.topic}[{tp.partition}]"):
            return _only(await consumer.beginning_offsets([aiokafka.TopicPartition(*tp)]))

    async def end(self, tp: TopicPartition, isolation: Isolation) -> int:
        """The last stable offset, or the high watermark for `UNCOMMITTED`."""
        consumer = await self._consumer(isolation)
        async with self._connection.request(
            f"looking up the end of {tp.topic}[{tp.partition}]", _END_SECONDS
        ):
            return _only(await consumer.end_offsets([aiokafka.TopicPartition(*tp)]))

    async def ends(self, tps: Collection[TopicPartition], isolation: Isolation) -> dict[TopicPartition, int]:
        """As `end`, with one request to each leader."""
        consumer = await self._consumer(isolation)
        async with self._connection.request(f"looking up the ends of {len(tps)} partitions"):
            found = await consumer.end_offsets([aiokafka.TopicPartition(*tp) for tp in tps])
        return {TopicPartition(*tp): offset for tp, offset in found.items()}

    async def at(self, tp: TopicPartition, at: float) -> int | None:
        """The offset of the first record written at or after a time, in seconds since 1970."""
        consumer = await self._consumer(Isolation.UNCOMMITTED)
        async with self._connection.request(f"looking up a time in {tp.topic}[{tp.partition}]"):
            times = {aiokafka.TopicPartition(*tp): max(0, round(at * 1_000))}
            (found,) = (await consumer.offsets_for_times(times)).values()
        offset: int | None = None if found is None else found.offset
        return offset

    async def epoch_end(self, tp: TopicPartition, epoch: int) -> int | None:
        """As `EpochLog.epoch_end`."""
        await self.end(tp, Isolation.UNCOMMITTED)  # waits until the leader is known
        client = broker_client(await self._consumer(Isolation.UNCOMMITTED))
        async with self._connection.request(f"looking up an epoch of {tp.topic}[{tp.partition}]"):
            return await client.epoch_end(client.cluster.leader_for_partition(tp), tp, epoch)

    async def wait_for_leaders(self, tps: Collection[TopicPartition]) -> None:
        """Wait until new partitions can be read."""
        consumer = await self._consumer(Isolation.UNCOMMITTED)
        with (
            self._connection.explain_errors(f"waiting for {len(tps)} new partitions"),
            suppress(TimeoutError),
        ):
            async with asyncio.timeout(_LEADERS_SECONDS):
                while True:
                    with suppress(KafkaTimeoutError):  # aiokafka gives up sooner
                        await consumer.end_offsets([aiokafka.TopicPartition(*tp) for tp in tps])
                        return
        raise LogUnavailable(
            f"{self._connection.address} has the topics, but not all of their {len(tps)} partitions could be"
            f" read within {_LEADERS_SECONDS:g} s. Check that all brokers are running, and try again."
            f" {self._connection.sign_ins.failure or ''}".rstrip()
        )

    async def close(self) -> None:
        """Disconnect."""
        self._is_closed = True
        consumers, self._consumers = self._consumers, {}
        await asyncio.gather(*(stop(consumer) for consumer in consumers.values()))

    async def _consumer(self, isolation: Isolation) -> AIOKafkaConsumer:
        async with self._connecting:
            consumer = self._consumers.get(isolation)
            if consumer is None:
                consumer = AIOKafkaConsumer(
                    **self._connection.options(),
                    isolation_level=isolation.value,
                    enable_auto_commit=False,
                    retry_backoff_ms=_OFFSETS_BACKOFF_MS,
                )
                await self._connection.start(consumer, "connecting to look up offsets")
                if self._is_closed:  # while it was connecting
                    await stop(consumer, seconds=0)
                    raise self._connection.closed()
                self._consumers[isolation] = consumer
            return consumer


def _only(offsets: dict[aiokafka.TopicPartition, int]) -> int:
    (offset,) = offsets.values()
    return offset


class KafkaReader(Reader):
    """A consumer with manually assigned partitions. It never resets an offset that is out of range."""

    def __init__(
        self,
        connection: Connection,
        lookup: KafkaOffsets,
        client: AIOKafkaConsumer,
        offsets: Mapping[TopicPartition, int],
        isolation: Isolation,
    ) -> None:
        super().__init__()
        self._connection = connection
        self._lookup = lookup
        self._client = client
        is_committed = isolation is Isolation.COMMITTED
        self._end_of: Callable[[aiokafka.TopicPartition], int | None] = (
            client.last_stable_offset if is_committed else client.highwater
        )
        self._partitions = {tp: aiokafka.TopicPartition(*tp) for tp in offsets}
        self._positions = dict(offsets)
        self._paused: set[TopicPartition] = set()
        self._last_fetch = 0
        self._responded_at = time.monotonic()
        self.closed = False

    @classmethod
    async def open(
        cls,
        connection: Connection,
        lookup: KafkaOffsets,
        offsets: Mapping[TopicPartition, int],
        isolation: Isolation,
    ) -> KafkaReader:
        """Connect and start to fetch. Raises `LogUnavailable`."""
        client = AIOKafkaConsumer(
            **connection.options(),
            isolation_level=isolation.value,
            auto_offset_reset="none",
            enable_auto_commit=False,
            max_partition_fetch_bytes=_FETCH_BYTES,
            fetch_max_bytes=_FETCH_ALL_BYTES,
            fetch_max_wait_ms=_FETCH_WAIT_MS,
            consumer_timeout_ms=_WAKE_MS,
        )
        await connection.start(client, "opening a reader")
        fetch_after_metadata(client)
        fetch_from_leaders(client)
        reader = cls(connection, lookup, client, offsets, isolation)
        client.assign(list(reader._partitions.values()))
        for tp, offset in offsets.items():
            reader.seek(tp, offset)
        return reader

    async def read(self, *, max_records: int, timeout: float) -> list[Record]:
        if max_records < 1:
            raise ValueError(f"max_records must be at least 1, not {max_records}")
        await asyncio.sleep(0)  # lets other tasks run while there is a backlog, or it fails at once
        if self.closed:
            raise self._connection.closed()
        if (lost := broker_client(self._client).lost_end) is not None:
            raise OffsetOutOfRange(f"{lost.topic}[{lost.partition}] has lost its end.")
        before = dict(self._positions)
        try:
            found = self._take(max_records, [])
            if not found and timeout > 0:
                found = await self._wait(max_records, timeout)
            await self._update_positions()
        except UnicodeDecodeError:
            broker_client(self._client).mends_headers = True
            for tp, offset in before.items():  # drops what was fetched
                self.seek(tp, offset)
            return []
        except OffsetOutOfRangeError as error:
            raise await self._out_of_range(error) from error
        except ConsumerStoppedError:  # closed while reading; it is not a KafkaError
            raise self._connection.closed() from None
        except KafkaError as error:
            raise self._connection.unavailable("reading records", error) from error
        self._check_responses(has_advanced=self._positions != before)
        return [
            Record(r.topic, r.partition, r.offset, r.key, r.value, tuple(r.headers), r.timestamp)
            for r in found
        ]

    def progressed_at(self) -> float:
        return max(broker_client(self._client).progress.values(), default=-math.inf)

    def position(self, tp: TopicPartition) -> int:
        self._check(tp)
        return self._positions[tp]

    def seek(self, tp: TopicPartition, offset: int) -> None:
        self._check(tp)
        self._client.seek(self._partitions[tp], offset)
        self._positions[tp] = offset
        broker_client(self._client).follow(self._positions)

    def follow_epochs(self, epochs: dict[str, int]) -> None:
        """As `EpochLog.follow_epochs`."""
        broker_client(self._client).epochs = epochs

    def pause(self, tp: TopicPartition) -> None:
        self._check(tp)
        self._client.pause(self._partitions[tp])
        self._paused.add(tp)

    def resume(self, tp: TopicPartition) -> None:
        self._check(tp)
        if tp in self._paused:
            self._client.resume(self._partitions[tp])
            if len(self._paused) == len(self._partitions):
                # Restart the timer for silent brokers, since no broker was asked during the pause.
                self._responded_at = time.monotonic()
            self._paused.remove(tp)

    async def close(self) -> None:
        if not self.closed:
            self.closed = True
            await stop(self._client)

    def _take(self, max_records: int, found: list[ConsumerRecord]) -> list[ConsumerRecord]:
        """Add records that were fetched already to `found`, and return that list.

        Takes the partitions in turn. aiokafka returns all it has of one partition before it continues with
        another.
        """
        room = _READ_BYTES
        for tp in self._active():
            if room <= 0 or (wanted := max_records - len(found)) == 0:
                break
            try:
                records, size = take_fetched(self._client, self._partitions[tp], wanted, room)
            except KafkaError:
                if found:  # return these first: the next call gets the same error
                    break
                raise
            if records:
                self._partitions[tp] = self._partitions.pop(tp)
                found += records
                room -= size
        return found

    async def _wait(self, max_records: int, timeout: float) -> list[ConsumerRecord]:
        """Wait for the next records.

        Returns early, without records, when a position has passed an aborted transaction. Someone who reads
        up to an end offset would otherwise wait for a record that may never come. aiokafka does not wake up
        for it.
        """
        deadline = time.monotonic() + timeout
        active = self._active()
        if not active:  # aiokafka would take an empty list for all partitions
            await asyncio.sleep(timeout)
            return []
        while True:
            before = dict(self._positions)
            began, is_at_end = time.monotonic(), self._is_at_end()
            remaining = max(0.0, deadline - began)
            seconds = remaining if is_at_end else min(remaining, _POSITION_SECONDS)
            fetched = await self._client.getmany(
                *(self._partitions[tp] for tp in active), timeout_ms=math.ceil(seconds * 1_000), max_records=1
            )
            if is_at_end:
                self._note_wait(began, seconds)
            for first in fetched.values():
                return self._take(max_records, first)
            await self._update_positions()
            if seconds == remaining or self._positions != before:
                return []

    def _active(self) -> list[TopicPartition]:
        return [tp for tp in self._partitions if tp not in self._paused]

    def _is_at_end(self) -> bool:
        """Whether everything was read that was in the log at the last fetch."""
        for tp in self._active():
            end = self._end_of(self._partitions[tp])
            if end is None or self._positions[tp] < end:
                return False
        return True

    async def _update_positions(self) -> None:
        """Take over aiokafka's positions, which also pass the markers of transactions.

        This does not wait, since every partition has an offset. So a cancellation cannot lose records here.
        """
        for tp, partition in self._partitions.items():
            self._positions[tp] = await self._client.position(partition)

    def _check_responses(self, *, has_advanced: bool) -> None:
        """Raise `LogUnavailable` if the brokers have not responded for `_SILENT_SECONDS`."""
        last_fetch = max(self._client.last_poll_timestamp(tp) or 0 for tp in self._partitions.values())
        now = time.monotonic()
        if has_advanced or last_fetch != self._last_fetch or len(self._paused) == len(self._partitions):
            self._last_fetch = last_fetch
            self._responded_at = now
        elif (
            self._connection.traffic.seconds_left(
                _SILENT_SECONDS, max(self._responded_at, self.progressed_at())
            )
            < 0
        ):
            raise self._connection.unavailable("reading records", client=self._client)

    async def _out_of_range(self, error: OffsetOutOfRangeError) -> LogError:
        (offsets,) = error.args
        partition, offset = next(iter(offsets.items()))
        tp = TopicPartition(*partition)
        start = await self._lookup.start(tp)
        return out_of_range(tp, offset, start, await self._lookup.end(tp, Isolation.UNCOMMITTED))

    def _check(self, tp: TopicPartition) -> None:
        if tp not in self._partitions:
            raise not_opened_for(tp)
