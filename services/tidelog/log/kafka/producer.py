"""Appending without a transaction. The writer uses its batches of records and its error messages, too."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias

from aiokafka import AIOKafkaProducer
from aiokafka.errors import (
    InvalidProducerEpoch,
    InvalidTimestampError,
    KafkaError,
    MessageSizeTooLargeError,
    ProducerFenced,
    RecordListTooLargeError,
)
from aiokafka.producer.message_accumulator import BatchBuilder
from aiokafka.structs import RecordMetadata

from tidelog.log.adapter import check_sizes, value_bytes
from tidelog.log.kafka.admin import KafkaAdmin
from tidelog.log.kafka.connection import ACCESS_DENIED, GRANT_ACCESS, Connection, stop
from tidelog.log.kafka.options import Compression
from tidelog.log.kafka.patches.producer import FastBatchBuilder, end_transactions
from tidelog.log.kafka.refusals import known_answer
from tidelog.log.kafka.topic_configs import MAX_MESSAGE_BYTES
from tidelog.log.port import (
    Fenced,
    LogError,
    NewRecord,
    OutcomeUnknown,
    Producer,
    RecordTooLarge,
    TimestampRefused,
    record_size,
)
from tidelog.log.traffic import SilenceTimeout

MAX_BATCH_BYTES = 1_000_000
"""A batch of this size takes no more records. A single record may be larger."""
MAX_REQUEST_BYTES = 16 * 1024 * 1024
_COMPRESSED_BYTES = 4_096
"""Smaller batches are not compressed: that would delay single commands, and save only a quarter."""
_NO_CODEC = 0

Batches: TypeAlias = "list[asyncio.Future[RecordMetadata]]"
"""Batches that were handed to aiokafka."""


class KafkaProducer(Producer):
    """An idempotent producer: records that aiokafka resends are written once.

    After an error the next append connects a new client. The old one would still send records that were
    reported as failed, and after a rejected batch brokers reject the following ones as out of order.

    With a transactional id it connects only once, because a new client would fence its own successor.
    """

    def __init__(self, connection: Connection, admin: KafkaAdmin, transactional_id: str | None) -> None:
        self._transactional_id = transactional_id
        self._connection = connection
        self._admin = admin
        self._client: AIOKafkaProducer | None = None
        # One append at a time connects and hands over its records, so that all of them use one client.
        self._turn = asyncio.Lock()
        self._stopping: set[asyncio.Task[None]] = set()
        self.closed = False

    @classmethod
    async def open(
        cls, connection: Connection, admin: KafkaAdmin, transactional_id: str | None = None
    ) -> KafkaProducer:
        """Connect. Raises `LogUnavailable`."""
        producer = cls(connection, admin, transactional_id)
        await producer._connect()
        return producer

    async def append(
        self,
        records: Sequence[NewRecord],
        *,
        timeout: float,
        is_durable: bool = True,  # noqa: ARG002  readers wait for all replicas in any case
    ) -> None:
        self._check_open()
        if not records:
            return
        check_sizes(records)
        client: AIOKafkaProducer | None = None
        try:
            async with SilenceTimeout(self._connection.traffic, timeout, size=value_bytes(records)) as limit:
                await self._admin.check_records(records)
                async with self._turn:
                    self._check_open()
                    client = await self._connect()
                    sent = await send(
                        client,
                        records,
                        self._connection.compression,
                        is_transactional=False,
                        on_done=limit.restart,
                    )
                await confirm(sent)
        except (TimeoutError, KafkaError) as error:
            if client is None:
                raise self._connection.unavailable("appending records", error) from error
            self._replace(client, records)
            if isinstance(error, KafkaError):
                raise append_error(self._connection.address, "a producer", error, records) from error
            raise OutcomeUnknown(
                f"{self._connection.address} did not confirm {len(records)} records within {timeout:g} s."
                " They may have been written."
                f" {self._connection.timeout_cause(client) or ''}".rstrip()
            ) from error

    async def close(self) -> None:
        was_closed, self.closed = self.closed, True
        if self._client is not None and not was_closed:
            await stop(self._client)
        await asyncio.gather(*self._stopping)

    def _check_open(self) -> None:
        if self.closed:
            raise self._connection.closed()

    async def _connect(self) -> AIOKafkaProducer:
        if self._client is None:
            client = AIOKafkaProducer(
                **self._connection.options(),
                enable_idempotence=True,
                transactional_id=self._transactional_id,
                acks="all",
                compression_type=self._connection.codec,
                max_batch_size=MAX_BATCH_BYTES,
                max_request_size=MAX_REQUEST_BYTES,
            )
            await self._connection.start(client, "opening a producer")
            if self.closed:  # while it was connecting
                await stop(client, seconds=0)
                raise self._connection.closed()
            if self._transactional_id is not None:
                end_transactions(client)
            self._client = client
        return self._client

    def _replace(self, client: AIOKafkaProducer, records: Sequence[NewRecord]) -> None:
        self._admin.forget_topics(records)
        if self._client is client:
            self._client = None
            self.closed |= self._transactional_id is not None
            stopping = asyncio.create_task(stop(client))
            self._stopping.add(stopping)
            stopping.add_done_callback(self._stopping.discard)


async def send(
    producer: AIOKafkaProducer,
    records: Sequence[NewRecord],
    compression: Compression,
    *,
    is_transactional: bool,
    on_done: Callable[[object], None] | None = None,
) -> Batches:
    """Hand records to a producer in batches, which is 2.5 times faster than one by one. `confirm` them."""
    by_partition: defaultdict[tuple[str, int], list[NewRecord]] = defaultdict(list)
    for record in records:
        by_partition[record.topic, record.partition].append(record)
    # Load the metadata first, so that nothing waits between the batches and they go out in one request.
    for topic, highest in dict(sorted(by_partition)).items():
        if highest not in await producer.partitions_for(topic):  # the topic of a sink may have grown
            await producer.client.force_metadata_update()
    batches: Batches = []

    async def hand_over(builder: BatchBuilder, topic: str, partition: int) -> None:
        batches.append(await producer.send_batch(builder, topic, partition=partition))
        if on_done is not None:
            batches[-1].add_done_callback(on_done)

    try:
        for (topic, partition), of_partition in by_partition.items():
            is_small = sum(len(record.value or b"") for record in of_partition) < _COMPRESSED_BYTES
            new_batch = partial(_new_batch, producer, "none" if is_small else compression, is_transactional)
            builder = new_batch()
            for record in of_partition:
                if not _append(builder, record):
                    await hand_over(builder, topic, partition)
                    builder = new_batch()
                    _append(builder, record)
            builder.close()
            await hand_over(builder, topic, partition)
    except KafkaError:
        # This error only says that the producer has failed. An earlier batch may have the cause.
        await confirm(batches)
        raise
    return batches


def _new_batch(producer: AIOKafkaProducer, compression: Compression, is_transactional: bool) -> BatchBuilder:
    if compression == "snappy":  # it has no levels
        return producer.create_batch()
    if compression == "none":
        return BatchBuilder(MAX_BATCH_BYTES, _NO_CODEC, is_transactional=is_transactional)
    builder = FastBatchBuilder(MAX_BATCH_BYTES, _NO_CODEC, is_transactional=is_transactional)
    builder.codec = compression
    return builder


async def confirm(batches: Batches) -> None:
    """Wait until the brokers have answered for every batch, then raise the first error."""
    for result in await asyncio.gather(*batches, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


def _append(builder: BatchBuilder, record: NewRecord) -> bool:
    """Add a record to a batch. False if the batch is full."""
    _, _, key, value, headers, written_at = record
    return builder.append(timestamp=written_at, key=key, value=value, headers=[*headers]) is not None


def append_error(address: str, client: str, error: KafkaError, records: Sequence[NewRecord]) -> LogError:
    """Translate aiokafka's error for an append.

    Args:
        address: the log's address.
        client: who appended, for the message.
        error: what aiokafka raised.
        records: what was appended.
    """
    match error:
        case ProducerFenced() | InvalidProducerEpoch():
            return Fenced(
                f"{address} no longer accepts records from {client}: a newer writer was opened, or its"
                " transaction timed out."
            )
        case MessageSizeTooLargeError() | RecordListTooLargeError():
            largest = max((record_size(each.key, each.value, each.headers) for each in records), default=0)
            needed = MAX_MESSAGE_BYTES + max(0, largest - MAX_BATCH_BYTES)  # with the same room for framing
            return RecordTooLarge(
                f"{address} rejected records from {client} as too large. Set max.message.bytes of the"
                f" topics to {needed} or more."
            )
        case InvalidTimestampError():
            return TimestampRefused(f"{address} refused records from {client}. {known_answer(error)}")
        case _ if isinstance(error, ACCESS_DENIED):
            denied = OutcomeUnknown(f"{address} denied access to {client}: {error}. {GRANT_ACCESS}")
            denied.is_denied = True
            return denied
        case _:
            return OutcomeUnknown(
                f"{address} did not confirm records from {client}: {error}. They may be written."
                f" {known_answer(error) or ''}".rstrip()
            )
