"""Recognising a log by a record that was read from it."""

# ruff: noqa: F811
from tests.log.conformance.cluster import SECONDS, Cluster, append, own_id, read_to_end, record
from tests.log.conformance.conftest import cluster, log  # noqa: F401  every log, not only Kafka

from tidelog.inspection.mismatches import Mismatch, find_mismatches, mark_of
from tidelog.log.port import Log, TopicPartition
from tidelog_projections.tables.position import Mark


async def test_a_record_identifies_its_log(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(partitions=2)
    one, two = TopicPartition(topic, 0), TopicPartition(topic, 1)
    writer = await log.writer(own_id("origin"))
    for number in range(3):
        pair = [record(topic, f"{number}a"), record(topic, f"{number}b", partition=1)]
        await writer.append(pair, timeout=SECONDS)
    marks = {tp: [mark_of(read) for read in await read_to_end(log, *tp)] for tp in (one, two)}
    for number in range(3):
        assert await find_mismatches(log, {tp: marks[tp][number] for tp in marks}, timeout=SECONDS) == {}
    other = Mark(marks[two][1].offset, marks[one][1].digest)
    found = await find_mismatches(log, {one: marks[one][2], two: other}, timeout=SECONDS)
    assert found == {two: Mismatch.OTHER_RECORD}
    end = await log.end_offset(one)
    assert await find_mismatches(log, {one: Mark(end, b"")}, timeout=SECONDS) == {one: Mismatch.NO_RECORD}


async def test_deleted_records_are_ignored(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(retention_seconds=1)
    tp = TopicPartition(topic, 0)
    await append(log, *(record(topic, f"gone {number}") for number in range(3)))
    await cluster.expire(topic)
    assert await log.start_offset(tp) > 1
    assert await find_mismatches(log, {tp: Mark(1, b"another")}, timeout=SECONDS) == {}
