"""Creating topics, and errors for those that are unknown or different."""

from base64 import b64encode
from dataclasses import replace
from hashlib import shake_128

import pytest
from tests.log.conformance.cluster import Cluster, append, own_id, record

from tidelog.log.port import (
    Cleanup,
    InvalidRecord,
    Log,
    LogError,
    TopicMismatch,
    TopicPartition,
    TopicSpec,
    UnknownTopic,
)


async def test_only_missing_topics_are_created(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2)
    await append(log, record(topic, "kept", partition=1))
    missing = f"{topic}-missing"
    with pytest.raises(UnknownTopic):
        await log.partitions(missing)
    assert await (await cluster.connect()).create_topics([TopicSpec(topic, 2), TopicSpec(missing, 5)]) == [
        missing
    ]
    assert [await log.partitions(name) for name in (topic, missing)] == [2, 5]
    assert await log.end_offset(TopicPartition(topic, 1)) == 1
    with pytest.raises(LogError, match="at least one partition"):
        await log.create_topics([TopicSpec("nothing", 0)])


@pytest.mark.parametrize("asked", [(4, Cleanup.DELETE), (2, Cleanup.COMPACT)], ids=["partitions", "cleanup"])
async def test_nothing_is_created_if_a_topic_differs(
    cluster: Cluster, log: Log, asked: tuple[int, Cleanup]
) -> None:
    topic = await cluster.new_topic(2)
    new = f"{topic}-new"

    with pytest.raises(TopicMismatch, match=topic):
        await log.create_topics([TopicSpec(new, 1), TopicSpec(topic, *asked)])
    with pytest.raises(UnknownTopic):
        await log.partitions(new)


async def test_unknown_topics_and_partitions_are_rejected(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2)
    for missing in (TopicPartition("no-such-topic", 0), TopicPartition(topic, -1), TopicPartition(topic, 2)):
        for request in (
            log.end_offset(missing),
            log.start_offset(missing),
            log.reader({missing: 0}),
            append(log, record(topic, "first"), record(missing.topic, "lost", partition=missing.partition)),
        ):
            with pytest.raises(UnknownTopic, match=missing.topic):
                await request
    with pytest.raises(UnknownTopic):
        await log.join(own_id("group"), "no-such-topic")
    assert await log.end_offset(TopicPartition(topic, 0)) == 0


async def test_records_for_compacted_topics_need_a_key(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(1, Cleanup.COMPACT)
    with pytest.raises(InvalidRecord, match=topic):
        await append(log, record(topic, "v", key=None))
    assert await log.end_offset(TopicPartition(topic, 0)) == 0


async def test_the_retention_of_a_topic_can_be_changed(cluster, log):
    topic, other = await cluster.new_topic(2), await cluster.new_topic(1)
    before = await log.describe_topics([topic, other])
    for seconds in (90 * 86_400, None):
        await log.set_retention(topic, seconds)
        changed = replace(before[topic], retention_seconds=seconds)
        assert await log.describe_topics([topic, other]) == before | {topic: changed}
    with pytest.raises(UnknownTopic):
        await log.set_retention(f"{topic}-missing", None)


async def test_partitions_have_about_the_size_of_their_records(cluster, log):
    topic = await cluster.new_topic(2)
    values = [b64encode(shake_128(b"%d" % number).digest(750)).decode() for number in range(100)]
    await append(log, *(record(topic, value, partition=1) for value in values))
    empty, filled = await log.partition_bytes(topic)
    assert empty == 0
    assert 70_000 < filled < 130_000  # it may be compressed, and each record has a header
