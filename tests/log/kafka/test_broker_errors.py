"""Errors of a broker that Tidelog cannot check for in advance."""

import secrets
import struct

import pytest
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.conn import AIOKafkaConnection, CloseReason
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.transaction import EndTxnRequest
from aiokafka.record.util import calc_crc32c
from tests.log.conformance.cluster import (
    SECONDS,
    KafkaCluster,
    append,
    poll_members_until,
    read_to_end,
    record,
    values,
)

from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.kafka.patches.requests import OffsetForLeaderEpochRequest
from tidelog.log.port import Isolation, Log, OutcomeUnknown, RecordTooLarge, TopicPartition, UnknownTopic

_TOO_LARGE = secrets.token_hex(2_500)  # also when it is compressed


async def until_applied(cluster: KafkaCluster) -> None:
    """Wait until the broker has applied the changes of topics that the controller has confirmed.

    It applies them in batches, in order. The first new topic may share their batch, but the second cannot.
    """
    log = await cluster.connect()
    for _ in range(2):
        await append(log, record(await cluster.new_topic(), "probe"))


@pytest.fixture
async def narrow_topic(cluster: KafkaCluster, kafka_admin: AIOKafkaAdminClient) -> str:
    """A topic that accepts at most 2,000 bytes."""
    topic = await cluster.new_topic()
    narrow = ConfigResource(ConfigResourceType.TOPIC, topic, {"max.message.bytes": "2000"})
    await kafka_admin.alter_configs([narrow])
    await until_applied(cluster)
    return topic


async def test_a_rejected_record_aborts_the_transaction(
    cluster: KafkaCluster, log: Log, narrow_topic: str
) -> None:
    wide_topic = await cluster.new_topic(2)
    writer = await log.writer(narrow_topic)
    await writer.append([record(narrow_topic, "before"), record(wide_topic, "before")], timeout=SECONDS)
    with pytest.raises(RecordTooLarge, match=r"max\.message\.bytes"):
        await writer.append(
            [
                record(wide_topic, "aborted"),
                record(narrow_topic, _TOO_LARGE),
                record(wide_topic, "aborted", partition=1),
            ],
            timeout=SECONDS,
        )

    # The transaction was aborted at once, so it does not block readers until its timeout.
    for topic, partition in ((wide_topic, 0), (wide_topic, 1), (narrow_topic, 0)):
        tp = TopicPartition(topic, partition)
        await read_to_end(log, topic, partition)
        assert await log.end_offset(tp) == await log.end_offset(tp, Isolation.UNCOMMITTED)
    assert values(await read_to_end(log, wide_topic)) == ["before"]

    # The rejected batch left a gap in the sequence numbers, so the broker would reject all later ones.
    with pytest.raises(OutcomeUnknown, match="Open a new writer"):
        await writer.append([record(wide_topic, "late")], timeout=SECONDS)
    follower = await log.writer(narrow_topic)
    await follower.append([record(narrow_topic, "after"), record(wide_topic, "after")], timeout=SECONDS)
    assert values(await read_to_end(log, narrow_topic)) == ["before", "after"]
    assert values(await read_to_end(log, wide_topic)) == ["before", "after"]


async def test_a_producer_continues_after_a_rejected_record(log: Log, narrow_topic: str) -> None:
    producer = await log.producer()
    for number in range(3):
        await producer.append([record(narrow_topic, f"small {number}")], timeout=SECONDS)
        with pytest.raises(RecordTooLarge, match=r"max\.message\.bytes"):
            await producer.append([record(narrow_topic, _TOO_LARGE)], timeout=SECONDS)
    assert values(await read_to_end(log, narrow_topic)) == ["small 0", "small 1", "small 2"]


async def test_a_deleted_topic_is_not_created_again(
    cluster: KafkaCluster, log: Log, kafka_admin: AIOKafkaAdminClient
) -> None:
    topic = await cluster.new_topic()
    await append(log, record(topic, "gone"))
    await kafka_admin.delete_topics([topic])
    await until_applied(cluster)
    with pytest.raises(OutcomeUnknown, match="did not confirm"):
        await (await log.producer()).append([record(topic, "late")], timeout=1)
    with pytest.raises(UnknownTopic, match=topic):
        await append(log, record(topic, "later"))


async def test_an_offset_is_committed_without_a_note_that_the_broker_rejects(
    cluster: KafkaCluster, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker's `offset.metadata.max.bytes` may be lower than `MAX_NOTE_BYTES`."""
    monkeypatch.setattr("tidelog.log.kafka.member.MAX_NOTE_BYTES", 2 * len(_TOO_LARGE))
    topic = await cluster.new_topic()
    member = await log.join(topic, topic)
    await poll_members_until(lambda: member.assignment == {0}, member)
    await member.commit({0: 3}, notes={0: _TOO_LARGE}, timeout=SECONDS)
    assert await member.committed(0) == 3
    [group] = await log.groups(topic)
    assert group.notes == {}


async def test_a_commit_without_a_response_ends_the_writer(
    cluster: KafkaCluster, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The request may arrive late, and would then commit a part of the writer's next transaction."""
    topic = await cluster.new_topic()
    writer = await log.writer(topic)
    send = AIOKafkaConnection.send

    def send_and_break(connection, request, **options):
        response = send(connection, request, **options)
        if isinstance(request, EndTxnRequest):
            monkeypatch.undo()
            connection.close(CloseReason.CONNECTION_BROKEN)
        return response

    monkeypatch.setattr(AIOKafkaConnection, "send", send_and_break)
    with pytest.raises(OutcomeUnknown, match="did not confirm a commit"):
        await writer.append([record(topic, "unconfirmed")], timeout=SECONDS)
    with pytest.raises(OutcomeUnknown, match="Open a new writer"):
        await writer.append([record(topic, "refused")], timeout=SECONDS)
    await (await log.writer(topic)).append([record(topic, "next")], timeout=SECONDS)
    assert values(await read_to_end(log, topic)) == ["unconfirmed", "next"]


def _empty_markers(batches: bytes) -> bytes:
    """Remove the record from each control batch, as compaction may."""
    is_control, header_bytes, result = 0x20, 61, b""
    while batches:
        offset, length = struct.unpack_from(">qi", batches)
        batch, batches = batches[: 12 + length], batches[12 + length :]
        if batch[22] & is_control:
            checked = batch[21 : header_bytes - 4] + bytes(4)  # ends with the number of records
            start = struct.pack(">qi5sI", offset, header_bytes - 12, batch[12:17], calc_crc32c(checked))
            batch = start + checked
        result += batch
    return result


async def test_a_transaction_marker_that_compaction_has_emptied_is_skipped(
    cluster: KafkaCluster, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await cluster.new_topic()
    writer = await log.writer(topic)
    for value in ("one", "two"):
        await writer.append([record(topic, value)], timeout=SECONDS)
    send = BrokerClient.send

    async def send_and_compact(client, node_id, request, **options):
        response = await send(client, node_id, request, **options)
        if isinstance(request, FetchRequest):
            for _, partitions in response.topics:
                partitions[:] = [(*fields, _empty_markers(batches)) for *fields, batches in partitions]
        return response

    monkeypatch.setattr(BrokerClient, "send", send_and_compact)
    assert values(await read_to_end(log, topic)) == ["one", "two"]


@pytest.mark.parametrize("versions", [{}, {23: (0, 1)}, {23: (3, 4)}])
async def test_a_broker_without_the_request_for_epochs_does_not_tell_their_end(
    cluster: KafkaCluster, log: Log, monkeypatch: pytest.MonkeyPatch, versions
) -> None:
    tp = TopicPartition(await cluster.new_topic(), 0)
    await append(log, record(tp.topic, "one"))
    assert await log.epoch_end(tp, 0) == 1
    prepare = OffsetForLeaderEpochRequest.prepare
    monkeypatch.setattr(OffsetForLeaderEpochRequest, "prepare", lambda request, _: prepare(request, versions))
    assert await log.epoch_end(tp, 0) is None
