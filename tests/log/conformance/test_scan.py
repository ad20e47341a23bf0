"""`scan` reads a partition up to an end offset, past markers, aborted transactions and deleted records."""

from collections.abc import Mapping
from contextlib import aclosing

import pytest
from tests.log.conformance.cluster import SECONDS, Cluster, append, own_id, record, values

from tidelog.log.port import Isolation, Log, NewRecord, Reader, TopicPartition
from tidelog.log.scan import scan, scan_events
from tidelog_events.codec import encode_transition
from tidelog_events.identity import Partition, QueueName, Sequence
from tidelog_events.instants import Instant
from tidelog_events.transitions import QueueResumed

QUEUE = QueueName("q")


async def scanned(log: Log, tp: TopicPartition, end: int) -> list[str]:
    found: list[str] = []
    async with aclosing(scan(log, tp, end)) as parts:
        async for records, next_offset in parts:
            assert records[-1].offset < next_offset <= end
            found += values(records)
    return found


async def test_events_are_found_by_their_sequence(
    cluster: Cluster, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await cluster.new_topic()
    tp = TopicPartition(topic, 0)

    async def found(wanted: range) -> list[int]:
        async with aclosing(scan_events(log, tp, wanted)) as parts:
            return [event.sequence async for events in parts for event in events]

    assert await found(range(3)) == []
    writer = await log.writer(own_id("events"))
    sequences = iter(range(300))
    for size in (1, 2, 1, 200, *[1] * 96):
        events = [
            QueueResumed(
                at=Instant(0), partition=Partition(0), sequence=Sequence(next(sequences)), queue=QUEUE
            )
            for _ in range(size)
        ]
        await writer.append(
            [NewRecord(topic, 0, b"q", encode_transition(event)) for event in events], timeout=SECONDS
        )
    await append(log, *(record(topic, "no event") for _ in range(50)))
    readers: list[object] = []
    reader = log.reader

    async def counted(offsets: Mapping[TopicPartition, int], isolation: Isolation) -> Reader:
        readers.append(offsets)
        return await reader(offsets, isolation)

    monkeypatch.setattr(log, "reader", counted)
    for wanted in (range(300), range(3, 4), range(150, 260), range(299, 300), range(290, 310)):
        assert await found(wanted) == [number for number in wanted if number < 300]
        assert len(readers) < 15, "it searches in large steps"
        readers.clear()


async def test_scan_stops_at_the_end_offset(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(retention_seconds=1)
    tp = TopicPartition(topic, 0)
    assert await scanned(log, tp, await log.end_offset(tp)) == []
    await append(log, *(record(topic, f"gone {number}") for number in range(3)))
    await cluster.expire(topic)
    writer = await log.writer(own_id("scan"))
    for number in range(3):
        await writer.append([record(topic, f"{number}a"), record(topic, f"{number}b")], timeout=SECONDS)
    end = await log.end_offset(tp, Isolation.UNCOMMITTED)  # a broker shows a transaction a moment later
    await writer.append([record(topic, "later")], timeout=SECONDS)
    assert await scanned(log, tp, end) == ["0a", "0b", "1a", "1b", "2a", "2b"]
