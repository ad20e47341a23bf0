"""Appending and reading: order, timeouts and cancellation."""

import asyncio
from contextlib import suppress

import pytest
from tests.log.conformance.cluster import (
    SECONDS,
    Cluster,
    append,
    own_id,
    read_count,
    read_to_end,
    record,
    values,
)

from tidelog.log.port import (
    MAX_RECORD_BYTES,
    Log,
    LogUnavailable,
    NewRecord,
    Record,
    RecordTooLarge,
    TopicPartition,
)


async def test_records_keep_their_order_within_a_partition(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2)
    await append(log, *(record(topic, str(number), partition=number % 2) for number in range(700)))
    await append(await cluster.connect(), record(topic, "700"))
    for partition in range(2):
        found = await read_to_end(log, topic, partition)
        assert values(found) == [str(number) for number in range(partition, 701, 2)]
        assert [item.offset for item in found] == list(range(351 - partition))


async def test_records_are_read_unchanged(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    every_byte = bytes(range(256))
    sent = [
        NewRecord(
            topic, 0, every_byte, every_byte * 3, (("reason", every_byte), ("reason", b""), ("Grüße", b"x"))
        ),
        NewRecord(topic, 0, None, b"no key"),
        NewRecord(topic, 0, b"no value", None, (("header", b"alone"),)),
        NewRecord(topic, 0, None, None),
        NewRecord(topic, 0, b"", b""),
        NewRecord(topic, 0, "schlüssel".encode(), b"\0text\0"),
    ]
    await append(log, *sent)

    found = await read_to_end(await cluster.connect(), topic)
    assert [NewRecord(r.topic, r.partition, r.key, r.value, r.headers) for r in found] == sent


async def test_reading_again_at_once_after_an_error_lets_other_tasks_run(cluster: Cluster, log: Log) -> None:
    reader = await log.reader({TopicPartition(await cluster.new_topic(), 0): 0})
    await reader.close()

    async def keep_reading() -> None:
        while True:
            with suppress(LogUnavailable):
                await reader.read(max_records=1, timeout=SECONDS)

    reading = asyncio.create_task(keep_reading())
    await asyncio.sleep(0.01)
    assert not reading.done(), "it ran into the test's timeout"
    reading.cancel()
    await asyncio.wait([reading])


async def test_an_append_without_records_does_nothing(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    await append(log)
    await (await log.writer(own_id("writer"))).append([], timeout=SECONDS)
    assert await log.end_offset(TopicPartition(topic, 0)) == 0


async def test_an_append_with_a_record_over_the_limit_is_rejected(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    headers = (("name", b"1234"),)
    most = NewRecord(topic, 0, b"12", b"x" * (MAX_RECORD_BYTES - 10), headers)
    await append(log, most)
    with pytest.raises(RecordTooLarge, match=str(MAX_RECORD_BYTES)):
        await append(log, record(topic, "small"), NewRecord(topic, 0, b"123", most.value, headers))

    assert [item.value for item in await read_to_end(log, topic)] == [most.value]


async def test_a_read_returns_at_most_max_records(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2)
    await append(log, *(record(topic, str(number), partition=number % 2) for number in range(10)))
    reader = await log.reader({TopicPartition(topic, 0): 0, TopicPartition(topic, 1): 0})
    assert 1 <= len(await reader.read(max_records=3, timeout=SECONDS)) <= 3
    with pytest.raises(ValueError, match="max_records"):
        await reader.read(max_records=0, timeout=0)


async def test_a_read_waits_for_a_record(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2)
    reader = await log.reader({TopicPartition(topic, 0): 0, TopicPartition(topic, 1): 0})
    other = await cluster.connect()
    for number in range(50):
        reading = asyncio.create_task(reader.read(max_records=10, timeout=SECONDS))
        await asyncio.sleep(0)
        assert not reading.done()
        await append(other, record(topic, str(number), partition=number % 2))
        assert values(await asyncio.wait_for(reading, SECONDS)) == [str(number)]


async def test_a_read_without_records_returns_after_its_timeout(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    reader = await log.reader({TopicPartition(topic, 0): 0})
    assert await reader.read(max_records=1, timeout=0) == []
    assert await reader.read(max_records=1, timeout=0.02) == []
    await append(log, record(topic, "later"))
    assert values(await read_count(reader, 1)) == ["later"]


async def test_a_cancelled_read_loses_no_records(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    reader = await log.reader({TopicPartition(topic, 0): 0})
    producer = await log.producer()
    seen: list[str] = []
    for number in range(60):
        reading = asyncio.create_task(reader.read(max_records=2, timeout=SECONDS))
        appending = asyncio.create_task(producer.append([record(topic, str(number))], timeout=SECONDS))
        for _ in range(number % 6):
            await asyncio.sleep(0)
        if number % 2:
            await appending
        reading.cancel()
        (outcome,) = await asyncio.gather(reading, return_exceptions=True)
        if isinstance(outcome, list):
            seen += values(outcome)
        await appending
    seen += values(await read_count(reader, 60 - len(seen)))
    assert seen == [str(number) for number in range(60)]


async def test_a_long_backlog_does_not_delay_other_partitions(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(3)
    await append(log, *(record(topic, f"much {number}") for number in range(500)))
    await append(log, record(topic, "little", partition=1), record(topic, "little", partition=2))
    reader = await log.reader({TopicPartition(topic, partition): 0 for partition in range(3)})

    found: list[Record] = []
    for _ in range(3):
        found += await reader.read(max_records=10, timeout=SECONDS)
    assert {item.partition for item in found} == {0, 1, 2}
    found += await read_count(reader, 502 - len(found))
    assert values([item for item in found if item.partition == 0]) == [
        f"much {number}" for number in range(500)
    ]


async def test_concurrent_appends_are_all_written_once(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    producers = [await (await cluster.connect()).producer() for _ in range(3)]
    await asyncio.gather(
        *(
            producers[number % 3].append([record(topic, str(number))], timeout=SECONDS)
            for number in range(150)
        )
    )
    found = values(await read_to_end(log, topic))
    assert sorted(found, key=int) == [str(number) for number in range(150)]


async def test_large_records_are_all_read(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic()
    large = "x" * 700_000
    for number in range(8):
        await append(log, record(topic, f"{number}{large}"))
    assert [value[0] for value in values(await read_to_end(log, topic))] == list("01234567")


async def test_closed_objects_raise_log_unavailable(cluster: Cluster) -> None:
    topic = await cluster.new_topic()
    log = await cluster.connect()
    producer, writer = await log.producer(), await log.writer(own_id("writer"))
    reader, member = await log.reader({TopicPartition(topic, 0): 0}), await log.join(own_id("group"), topic)
    await log.close()
    await log.close()

    with pytest.raises(LogUnavailable, match="closed"):
        await producer.append([record(topic, "late")], timeout=SECONDS)
    with pytest.raises(LogUnavailable, match="closed"):
        await writer.append([record(topic, "late")], timeout=SECONDS)
    with pytest.raises(LogUnavailable, match="closed"):
        await reader.read(max_records=1, timeout=0)
    with pytest.raises(LogUnavailable):
        await member.commit({0: 1}, timeout=SECONDS)
    with pytest.raises(LogUnavailable, match="closed"):
        await log.partitions(topic)
