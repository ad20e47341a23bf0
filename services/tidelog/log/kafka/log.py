"""The log on Kafka."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar, cast

from tidelog.log.epochs import EpochLog
from tidelog.log.kafka.admin import KafkaAdmin, is_lasting
from tidelog.log.kafka.clock import read_clock
from tidelog.log.kafka.connection import Connection, logger, stop
from tidelog.log.kafka.durability import make_durable
from tidelog.log.kafka.lost_markers import end_as_decided
from tidelog.log.kafka.member import KafkaMember
from tidelog.log.kafka.options import KafkaOptions, KafkaReplication
from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.kafka.producer import KafkaProducer
from tidelog.log.kafka.reader import KafkaOffsets, KafkaReader
from tidelog.log.kafka.transactions import find_open, with_producer
from tidelog.log.kafka.writer import KafkaWriter
from tidelog.log.port import (
    TRANSACTION_SECONDS,
    Copies,
    GroupDescription,
    GroupOffsets,
    Isolation,
    Log,
    LogDescription,
    LogError,
    Member,
    OpenTransaction,
    Producer,
    Reader,
    TopicDescription,
    TopicPartition,
    TopicSpec,
    TransactionEnd,
    Writer,
)
from tidelog.log.topics import INPUT_RETENTIONS
from tidelog.util.clock import Reminder, gather
from tidelog_events.instants import Instant

_Child = TypeVar("_Child", KafkaProducer, KafkaWriter, KafkaReader, KafkaMember)


class KafkaLog(Log, EpochLog):
    """A log on a Kafka cluster, 3.7 or later. Use `open`."""

    is_shared = True

    def __init__(self, connection: Connection, client: BrokerClient, replication: KafkaReplication) -> None:
        self._connection = connection
        self.traffic = connection.traffic
        self._client = client
        self._admin = KafkaAdmin(connection, client, replication)
        self._offsets = KafkaOffsets(connection)
        # Strong references: a client that is only garbage collected leaves its tasks and connections behind.
        self._children: list[KafkaProducer | KafkaWriter | KafkaReader | KafkaMember] = []
        self._clock_reminder = Reminder()
        self._closed = False

    @classmethod
    async def open(cls, bootstrap: str, options: KafkaOptions | None = None) -> KafkaLog:
        """Connect to a cluster.

        Args:
            bootstrap: some of the brokers, `host:port[,host:port]`.
            options: TLS and SASL, compression, and the replication of new topics.

        Raises:
            LogUnavailable: none of these brokers responds.
            WrongKafkaOptions: a file of the security settings cannot be used.
        """
        options = options or KafkaOptions()
        connection = Connection(
            bootstrap, options.security, options.compression, options.session_seconds, options.client_id
        )
        client = BrokerClient(**connection.options())
        await connection.start(client, "connecting")
        return cls(connection, client, options.replication)

    @property
    def address(self) -> str:
        return self._connection.address

    async def create_topics(self, topics: Sequence[TopicSpec]) -> list[str]:
        self._check_open()
        created = await self._admin.create_topics(topics)
        # Brokers learn of a new topic a moment later, and of its leaders later still.
        await self._offsets.wait_for_leaders(
            [TopicPartition(spec.name, number) for spec in topics for number in range(spec.partitions)]
        )
        await make_durable(self._admin, topics)
        return created

    async def partitions(self, topic: str) -> int:
        self._check_open()
        return await self._admin.partitions(topic)

    async def server_time(self, transactional_id: str) -> Instant | None:
        self._check_open()
        cause = "It does not tell when a transaction began."
        try:
            read = partial(read_clock, self._client, transactional_id)
            if (now := await self._admin.retry("reading the clock", read)) is not None:
                return now
        except LogError as error:
            if not is_lasting(error):
                raise
            cause = str(error)
        message = "This engine cannot compare its clock with that of %s, so a wrong clock would move jobs. %s"
        logger.log(self._clock_reminder.log_level, message, self.address, cause)
        return None

    async def fingerprint(self, topic: str) -> str | None:
        return (await self.topic_ids([topic])).get(topic) or None

    async def topic_ids(self, names: Sequence[str]) -> dict[str, str]:
        self._check_open()
        return await self._admin.topic_ids(names)

    async def describe(self) -> LogDescription:
        self._check_open()
        return await self._admin.describe()

    async def describe_topics(self, names: Sequence[str]) -> dict[str, TopicDescription]:
        self._check_open()
        return await self._admin.describe_topics(names)

    async def set_retention(self, topic: str, seconds: float | None) -> None:
        self._check_open()
        await self._admin.set_retention(topic, seconds)

    async def trim(self, tp: TopicPartition, offset: int, at: float) -> None:
        end = min(offset, await self.offset_at(tp, at))
        if end > await self.start_offset(tp):
            topic = (await self.describe_topics([tp.topic])).get(tp.topic)
            if topic is not None and topic.retention_seconds in INPUT_RETENTIONS:
                await self._admin.delete_records(tp, end)

    async def partition_bytes(self, topic: str) -> list[int] | None:
        self._check_open()
        return await self._admin.partition_bytes(topic)

    async def groups(self, prefix: str) -> list[GroupDescription]:
        self._check_open()
        return await self._admin.groups(prefix)

    async def committed(self, group: str, topic: str) -> GroupOffsets:
        self._check_open()
        return await self._admin.committed(group, topic)

    async def delete_group(self, name: str) -> None:
        self._check_open()
        await self._admin.delete_group(name)

    async def start_offset(self, tp: TopicPartition) -> int:
        self._check_open()
        await self._admin.check_partitions([tp])
        return await self._offsets.start(tp)

    async def end_offset(self, tp: TopicPartition, isolation: Isolation = Isolation.COMMITTED) -> int:
        self._check_open()
        await self._admin.check_partitions([tp])
        return await self._offsets.end(tp, isolation)

    async def offset_at(self, tp: TopicPartition, at: float) -> int:
        self._check_open()
        await self._admin.check_partitions([tp])
        found = await self._offsets.at(tp, at)
        return await self._offsets.end(tp, Isolation.COMMITTED) if found is None else found

    async def open_transactions(
        self, topics: Sequence[str], seconds: float, where: Callable[[TopicPartition], bool] | None = None
    ) -> list[OpenTransaction]:
        self._check_open()
        tps = list(filter(where, await self._admin.led_partitions(topics)))
        found = await find_open(self._offsets, tps, seconds) if tps else []
        return await gather(with_producer(self._client, each) for each in found)

    async def end_transaction(self, found: OpenTransaction) -> TransactionEnd:
        self._check_open()
        return await end_as_decided(self, self._admin, self._client, found)

    async def epoch_end(self, tp: TopicPartition, epoch: int) -> int | None:
        self._check_open()
        return await self._offsets.epoch_end(tp, epoch)

    def follow_epochs(self, reader: Reader, epochs: dict[str, int]) -> None:
        cast("KafkaReader", reader).follow_epochs(epochs)

    async def producer(self) -> Producer:
        self._check_open()
        return await self._register(await KafkaProducer.open(self._connection, self._admin))

    async def fenced_producer(self, transactional_id: str) -> Producer:
        self._check_open()
        return await self._register(await KafkaProducer.open(self._connection, self._admin, transactional_id))

    async def writer(
        self, transactional_id: str, *, transaction_seconds: float = TRANSACTION_SECONDS
    ) -> Writer:
        self._check_open()
        return await self._register(
            await KafkaWriter.open(self._connection, self._admin, transactional_id, transaction_seconds)
        )

    async def reader(
        self, offsets: Mapping[TopicPartition, int], isolation: Isolation = Isolation.COMMITTED
    ) -> Reader:
        self._check_open()
        await self._admin.check_partitions(offsets.keys())
        return await self._register(
            await KafkaReader.open(self._connection, self._offsets, offsets, isolation)
        )

    async def join(self, group: str, topic: str) -> Member:
        return await self.join_with_copies(group, topic, None)

    async def join_with_copies(self, group: str, topic: str, copies: Copies | None) -> Member:
        self._check_open()
        await self._admin.partitions(topic)
        scope = None if copies is None else await self.fingerprint(topic)  # leases wait only for engines
        member = await self._register(await KafkaMember.join(self._connection, group, topic, copies))
        if scope is not None:
            member.watch_neighbours(f"{scope} {group}", partial(self._admin.remove_members, group))
        return member

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        try:
            # The children close concurrently, so that their timeouts do not add up if no broker responds.
            # They are shielded, because a task that is cancelled before it has begun would close nothing.
            await asyncio.shield(asyncio.gather(*(child.close() for child in self._children)))
        finally:
            self._children.clear()
            await asyncio.shield(asyncio.gather(self._offsets.close(), stop(self._client)))

    def _check_open(self) -> None:
        if self._closed:
            raise self._connection.closed()

    async def _register(self, child: _Child) -> _Child:
        if self._closed:  # while the child was connecting
            await child.close()
            raise self._connection.closed()
        self._children = [other for other in self._children if not other.closed]
        self._children.append(child)
        return child
