"""Ends a hanging transaction with the outcome that its coordinator has recorded.

A transaction hangs in a partition that never got its marker. Its other partitions may have got theirs, so
any other outcome than the coordinator's would tear it in two. Kafka's own tool can only abort.

No request tells that outcome, since the coordinator describes only the newest transaction of an id. But its
topic has a record for each decision, with the partitions. Every later transaction in the same partition
would have ended the hanging one, so the last decision that names the partition is the one that was lost.
Compaction may have deleted that decision, but then it has deleted all earlier ones too. It may do so
during the search, so a decision counts only if its record still exists afterwards.
"""

import struct
from contextlib import aclosing
from io import BytesIO
from typing import Final, NamedTuple

from tidelog.log.kafka.admin import KafkaAdmin, raise_for
from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.kafka.patches.requests import TRANSACTION_RECORDS, WriteTxnMarkersRequest
from tidelog.log.kafka.transactions import ProducerState, producer_at
from tidelog.log.port import Log, OpenTransaction, TopicPartition, TransactionEnd
from tidelog.log.scan import scan
from tidelog.log.topics import TRANSACTION_STATE

_DECISIONS: Final = {2: TransactionEnd.COMMITTED, 3: TransactionEnd.ABORTED}
"""The states PrepareCommit and PrepareAbort."""


class _Decision(NamedTuple):
    end: TransactionEnd
    producer_id: int
    epoch: int
    offset: int

    def is_about(self, producer: ProducerState) -> bool:
        """A fence raises the epoch with its decision, and so does every decision since KIP-890."""
        return self.producer_id == producer.id and self.epoch in {producer.epoch, producer.epoch + 1}


async def end_as_decided(
    log: Log, admin: KafkaAdmin, client: BrokerClient, found: OpenTransaction
) -> TransactionEnd:
    """As `Log.end_transaction`."""
    action = f"ending a transaction in {found.tp.topic}[{found.tp.partition}]"
    producer = await admin.retry(action, lambda: producer_at(client, found))
    if producer is None:
        return TransactionEnd.CHANGED
    decision = await _last_decision(log, found)
    if decision is None or not decision.is_about(producer):
        return TransactionEnd.UNKNOWN

    async def write_marker() -> TransactionEnd:
        # The search takes time, and the marker must not end records of a newer transaction.
        if await producer_at(client, found) != producer:
            return TransactionEnd.CHANGED
        await _write_marker(client, found.tp, producer, decision.end)
        return decision.end

    return await admin.retry(action, write_marker)


async def _last_decision(log: Log, found: OpenTransaction) -> _Decision | None:
    """The coordinator's last decision about this producer's records in this partition, if that is certain."""
    topic = (await log.describe_topics([TRANSACTION_STATE])).get(TRANSACTION_STATE)
    if topic is None or found.transactional_id is None:
        return None
    if topic.is_unflushed:  # after a power failure, its last decision may be that of an earlier transaction
        return None
    source = TopicPartition(topic.name, _coordinator_partition(found.transactional_id, topic.partitions))
    name = found.transactional_id.encode()
    key = struct.pack(">hh", 0, len(name)) + name
    last = None
    async with aclosing(scan(log, source, await log.end_offset(source))) as parts:
        async for records, _ in parts:
            for record in records:
                if record.key == key and record.value is not None:
                    last = _decision_after(last, record.value, record.offset, found.tp)
    if last is None or not await _has_record(log, source, last.offset):
        return None
    return last


async def _has_record(log: Log, source: TopicPartition, offset: int) -> bool:
    async with aclosing(scan(log, source, offset + 1, begin=offset)) as parts:
        async for records, _ in parts:
            if any(record.offset == offset for record in records):
                return True
    return False


def _decision_after(
    last: _Decision | None, value: bytes, offset: int, tp: TopicPartition
) -> _Decision | None:
    """The last decision about a partition, once the coordinator has written one more record."""
    data = BytesIO(value)
    schema = TRANSACTION_RECORDS.get(int.from_bytes(data.read(2)))
    if schema is None:
        return None  # a later Kafka has written it, and it may be a decision
    producer_id, epoch, _, state, topics = schema.decode(data)
    if tp.partition not in dict(topics or ()).get(tp.topic, ()):
        return last
    if state not in _DECISIONS:
        return None  # a newer transaction has begun in the partition
    return _Decision(_DECISIONS[state], producer_id, epoch, offset)


def _coordinator_partition(transactional_id: str, partitions: int) -> int:
    """Kafka takes the magnitude of Java's hash of the string."""
    code = 0
    for (unit,) in struct.iter_unpack(">H", transactional_id.encode("utf-16-be")):
        code = (31 * code + unit) % 2**32
    magnitude = min(code, 2**32 - code) % 2**31
    return magnitude % partitions


async def _write_marker(
    client: BrokerClient, tp: TopicPartition, producer: ProducerState, end: TransactionEnd
) -> None:
    coordinator_epoch = max(producer.coordinator_epoch, 0)  # it is -1 until the producer's first marker here
    commit = end is TransactionEnd.COMMITTED
    request = WriteTxnMarkersRequest(*tp, (producer.id, producer.epoch), coordinator_epoch, commit=commit)
    response = await client.send(client.cluster.leader_for_partition(tp), request)
    ((_, ((_, ((_, code),)),)),) = response.markers
    raise_for(code, tp.topic)
