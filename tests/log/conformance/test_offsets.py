"""Positions, start and end offsets, and offsets out of range."""

import asyncio
import time

import pytest
from tests.log.conformance.cluster import SECONDS, Cluster, append, read_count, read_to_end, record, values

from tidelog.log.port import Isolation, Log, LogError, OffsetOutOfRange, TopicPartition


async def test_the_position_reaches_the_end_offset(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    tp = TopicPartition(topic, 0)
    await append(log, *(record(topic, str(number)) for number in range(3)))
    reader = await log.reader({tp: 0})
    assert reader.position(tp) == 0
    await read_count(reader, 2)
    assert reader.position(tp) == 2
    await read_count(reader, 1)
    assert reader.position(tp) == await log.end_offset(tp) == await log.end_offset(tp, Isolation.UNCOMMITTED)


async def test_seek_changes_the_position(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2)
    tp, other = TopicPartition(topic, 0), TopicPartition(topic, 1)
    await append(log, *(record(topic, str(number)) for number in range(4)))
    reader = await log.reader({tp: 2})
    assert values(await read_count(reader, 1)) == ["2"]
    reader.seek(tp, 1)
    assert reader.position(tp) == 1
    assert values(await read_count(reader, 1)) == ["1"]
    with pytest.raises(LogError, match="not opened"):
        reader.position(other)
    with pytest.raises(LogError, match="not opened"):
        reader.seek(other, 0)


async def test_offset_at_is_exact_to_the_millisecond(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    tp = TopicPartition(topic, 0)
    assert await log.offset_at(tp, time.time()) == await log.end_offset(tp)
    await append(log, *(record(topic, str(number)) for number in range(9)))
    at = time.time() + 0.002
    while time.time() < at + 0.002:
        pass  # until the clock that counts milliseconds has advanced
    await append(log, *(record(topic, str(number)) for number in range(9)))
    for _ in range(2):
        assert await log.offset_at(tp, 0.0) == 0
        assert await log.offset_at(tp, at) == 9
        assert await log.offset_at(tp, at + 3_600) == await log.end_offset(tp)
        await cluster.compact()  # a log may store the records in another way then


async def test_a_paused_partition_is_not_read(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2)
    slow, other = TopicPartition(topic, 0), TopicPartition(topic, 1)
    await append(log, *(record(topic, str(number), partition=number % 2) for number in range(6)))
    reader = await log.reader({slow: 0, other: 0})
    await read_count(reader, 1)
    reader.pause(slow)
    reader.pause(slow)
    position = reader.position(slow)
    seen: list[str] = []
    async with asyncio.timeout(SECONDS):
        while reader.position(other) < await log.end_offset(other):
            seen += values(await reader.read(max_records=1, timeout=SECONDS))
    assert all(int(value) % 2 for value in seen)
    assert reader.position(slow) == position
    reader.pause(other)
    assert await reader.read(max_records=9, timeout=0.01) == []

    reader.resume(slow)
    reader.resume(other)
    reader.seek(slow, 0)
    assert values(await read_count(reader, 3)) == ["0", "2", "4"]


async def test_retention_raises_the_start_offset(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2, retention_seconds=3600)
    tp = TopicPartition(topic, 0)
    assert await log.start_offset(tp) == await log.end_offset(tp) == 0
    await append(log, *(record(topic, "old", partition=number % 2) for number in range(3_000)))
    end = await log.end_offset(tp)
    await cluster.expire(topic)

    assert await log.start_offset(tp) == await log.end_offset(tp) == end
    await append(log, record(topic, "new"))
    assert [(item.offset, item.value) for item in await read_to_end(log, topic)] == [(end, b"new")]
    reader = await log.reader({tp: 0})  # opened now, because readers may read ahead
    with pytest.raises(OffsetOutOfRange, match=topic):
        await reader.read(max_records=1, timeout=SECONDS)
    reader.seek(tp, await log.start_offset(tp))
    assert values(await read_count(reader, 1)) == ["new"]


async def test_a_topic_without_retention_keeps_all_records(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    await append(log, record(topic, "kept"))
    await cluster.expire(await cluster.new_topic(retention_seconds=1))
    assert values(await read_to_end(log, topic)) == ["kept"]


async def test_an_offset_out_of_range_loses_no_records_of_other_partitions(
    cluster: Cluster, log: Log
) -> None:
    topic = await cluster.new_topic(2)
    good, bad = TopicPartition(topic, 0), TopicPartition(topic, 1)
    await append(log, record(topic, "good"))
    reader = await log.reader({good: 0, bad: 77})
    with pytest.raises(OffsetOutOfRange, match=topic):
        await read_count(reader, 2)
    reader.seek(good, 0)
    reader.seek(bad, 0)
    assert values(await read_count(reader, 1)) == ["good"]


async def test_the_end_offset_includes_records_that_nobody_has_read(cluster: Cluster, log: Log) -> None:
    tp = TopicPartition(await cluster.new_topic(), 0)
    producer = await log.producer()
    for _ in range(5):
        await producer.append([record(tp.topic, "value")] * 5_000, timeout=SECONDS)
    assert await log.end_offset(tp) >= 25_000
