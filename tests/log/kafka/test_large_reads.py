"""A fetch is limited in compressed bytes, so records that compress well must not all be decoded at once."""

import tracemalloc

import pytest
from confluent_kafka import Producer
from tests.log.conformance.cluster import SECONDS, append

from tidelog.log.port import NewRecord, TopicPartition

_MB = 1024 * 1024
_LARGE = b"x" * (_MB // 2)
_SOME = b"x" * 100
"""The producer compresses only batches that have some bytes of values."""
_COUNT = 120


async def peak_of_reading(log, topic: str, count: int) -> int:
    """The most bytes that Python has allocated while it read the records of both partitions."""
    reader = await log.reader({TopicPartition(topic, number): 0 for number in range(2)})
    offsets = {0: [], 1: []}
    tracemalloc.start()
    try:
        while sum(map(len, offsets.values())) < count:
            for partition, offset in [
                each[1:3] for each in await reader.read(max_records=5_000, timeout=SECONDS)
            ]:
                offsets[partition].append(offset)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert all(found == list(range(len(found))) for found in offsets.values())
    return peak


@pytest.mark.parametrize(
    "content",
    [(None, _LARGE), (_LARGE, _SOME), (None, _SOME, (("note", _LARGE),))],
    ids=["value", "key", "header"],
)
async def test_large_records_after_small_ones_are_read_in_parts(cluster, log, content):
    topic = await cluster.new_topic(2)
    await append(log, *(NewRecord(topic, number % 2, None, b"small") for number in range(200)))
    await append(log, *(NewRecord(topic, number % 2, *content) for number in range(_COUNT)))
    assert await peak_of_reading(log, topic, 200 + _COUNT) < 20 * _MB


async def test_a_fetch_with_a_broken_header_name_is_mended_in_parts(cluster, log, kafka_address):
    topic = await cluster.new_topic(2)
    producer = Producer({"bootstrap.servers": kafka_address})
    producer.produce(topic, b"", partition=0, headers=[(b"\xff", b"")])
    assert producer.flush(SECONDS) == 0
    await append(log, *(NewRecord(topic, 0, None, _LARGE) for _ in range(_COUNT)))
    assert await peak_of_reading(log, topic, 1 + _COUNT) < 30 * _MB


async def test_small_records_of_one_fetch_are_read_at_once(cluster, log):
    topic = await cluster.new_topic()
    await append(log, *(NewRecord(topic, 0, None, b"small") for _ in range(3_000)))
    reader = await log.reader({TopicPartition(topic, 0): 0})
    assert len(await reader.read(max_records=2_000, timeout=SECONDS)) == 2_000
    assert len(await reader.read(max_records=2_000, timeout=0)) == 1_000
