"""Compacted topics: reading one from the start always returns the newest value of each key.

Not on Kafka, because a broker cannot be told to compact.
"""

import random

import pytest
from tests.log.conformance.cluster import ALL_LOGS, Cluster, append, fold, read_count, read_to_end, record

from tidelog.log.port import Cleanup, Log, TopicPartition

pytestmark = [
    pytest.mark.parametrize("cluster", [log for log in ALL_LOGS if log != "kafka"], indirect=True),
    pytest.mark.main_path,
]


async def test_a_reader_still_sees_a_recent_tombstone(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(1, Cleanup.COMPACT)
    tp = TopicPartition(topic, 0)
    await append(log, record(topic, "x", key="gone"), record(topic, "y", key="kept"))
    reader = await log.reader({tp: 0})
    found = await read_count(reader, 1)
    await append(log, record(topic, None, key="gone"))
    await cluster.compact()

    end = await log.end_offset(tp)
    while reader.position(tp) < end:
        found += await read_count(reader, 1)
    assert fold(found) == {b"kept": b"y"}


async def test_compaction_changes_neither_offsets_nor_the_start(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(1, Cleanup.COMPACT)
    tp = TopicPartition(topic, 0)
    await append(log, *(record(topic, str(number), key=str(number % 3)) for number in range(9)))
    end = await log.end_offset(tp)
    await cluster.compact()

    assert await log.end_offset(tp) == end
    assert await log.start_offset(tp) == 0
    found = await read_to_end(log, topic)
    assert [item.offset for item in found][-3:] == [6, 7, 8]
    reader = await log.reader({tp: 1})
    assert (await read_count(reader, 1))[0].offset >= 1


async def test_compaction_does_not_change_the_state(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2, Cleanup.COMPACT)
    choose = random.Random(7)  # noqa: S311 - the same history in every run
    written: list[dict[bytes | None, bytes]] = [{}, {}]
    for step in range(12):
        batch = []
        for number in range(400):
            partition, key = choose.randrange(2), f"key-{choose.randrange(50)}"
            value = None if choose.random() < 0.3 else f"{step}-{number}"
            batch.append(record(topic, value, partition=partition, key=key))
            if value is None:
                written[partition].pop(key.encode(), None)
            else:
                written[partition][key.encode()] = value.encode()
        await append(log, *batch)
        if step % 3 == 1:
            await cluster.compact()
        for partition in range(2):
            assert fold(await read_to_end(log, topic, partition)) == written[partition]
