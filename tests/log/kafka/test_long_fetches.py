"""An idle reader's fetch waits long, and nothing else waits for that fetch."""

import asyncio

import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.consumer.fetcher import Fetcher
from aiokafka.protocol.fetch import FetchRequest
from tests.client.core_engine import until
from tests.log.conformance.cluster import SECONDS, next_values, record, values

from tidelog.log.kafka.patches import client
from tidelog.log.port import TopicPartition

_LONG_MS = 200_000
"""A test that waits for such a fetch fails."""


@pytest.fixture
def waits(monkeypatch):
    """The wait of each fetch that was sent."""
    found, send = [], AIOKafkaConnection.send

    def sending(connection, request, **options):
        if isinstance(request, FetchRequest):
            found.append(request._max_wait_ms)  # noqa: SLF001
        return send(connection, request, **options)

    monkeypatch.setattr(AIOKafkaConnection, "send", sending)
    monkeypatch.setattr(client, "_LONG_FETCH_MS", _LONG_MS)
    monkeypatch.setattr("tidelog.log.kafka.connection._REQUEST_TIMEOUT_MS", 2 * _LONG_MS)
    monkeypatch.setattr("tidelog.log.kafka.reader._SILENT_SECONDS", 2 * SECONDS)
    return found


async def test_a_record_a_seek_and_a_resumed_partition_do_not_wait_for_it(cluster, log, waits, caplog):
    topic = await cluster.new_topic(2)
    first, second = TopicPartition(topic, 0), TopicPartition(topic, 1)
    producer, reader = await log.producer(), await log.reader({first: 0, second: 0})
    await until(lambda: waits[-1:] == [_LONG_MS], SECONDS)
    assert len(waits) == 2

    await producer.append([record(topic, "a")], timeout=SECONDS)
    assert await next_values(reader) == ["a"]
    await until(lambda: waits[2:] and waits[-1] == _LONG_MS, SECONDS)
    reader.seek(first, 0)
    assert await next_values(reader) == ["a"]

    reader.pause(second)
    await producer.append([record(topic, "b")], timeout=SECONDS)
    assert await next_values(reader) == ["b"]
    await until(lambda: waits[-1] == 500, SECONDS)
    reader.resume(second)
    await producer.append([record(topic, "c", partition=1)], timeout=SECONDS)
    assert await next_values(reader) == ["c"]
    assert [each for each in caplog.records if each.name.startswith("aiokafka")] == []


async def test_a_partition_whose_records_were_taken_late_does_not_wait_for_it(cluster, log, waits):
    topic = await cluster.new_topic(2)
    producer = await log.producer()
    await producer.append([record(topic, "a")], timeout=SECONDS)
    reader = await log.reader({TopicPartition(topic, 0): 0, TopicPartition(topic, 1): 0})
    await until(lambda: len(waits) == 2, SECONDS)  # for the other partition alone
    assert await next_values(reader) == ["a"]
    await producer.append([record(topic, "b")], timeout=SECONDS)
    assert await next_values(reader) == ["b"]


async def test_a_partition_that_moves_to_its_broker_does_not_wait_for_it(cluster, log, waits, second_broker):
    topic = await cluster.new_topic(2)
    second_broker.is_listed, second_broker.leads = True, {1}
    moved = await cluster.connect()
    reader = await moved.reader({TopicPartition(topic, 0): 0, TopicPartition(topic, 1): 0})
    await until(lambda: waits.count(_LONG_MS) == 2, SECONDS)
    second_broker.is_listed = False
    producer = await log.producer()
    await second_broker.disconnect()
    await producer.append([record(topic, "a", partition=1)], timeout=SECONDS)
    assert await next_values(reader) == ["a"]
    await asyncio.gather(moved.close(), log.close())


async def test_fetches_that_end_almost_at_once_are_both_repeated(cluster, waits, second_broker, monkeypatch):
    fetch, ended, both = Fetcher._proc_fetch_request, [], asyncio.Event()  # noqa: SLF001

    async def end_together(*arguments):
        result = await fetch(*arguments)
        ended.append(result)
        if len(ended) == 1:
            await both.wait()
        elif not both.is_set():
            both.set()
            for _ in range(2):
                await asyncio.sleep(0)
        return result

    monkeypatch.setattr(Fetcher, "_proc_fetch_request", end_together)
    monkeypatch.setattr("tidelog.log.kafka.reader._WAKE_MS", _LONG_MS)
    topic = await cluster.new_topic(2)
    second_broker.is_listed, second_broker.leads = True, {1}
    async with await cluster.connect() as log:
        await log.reader({TopicPartition(topic, 0): 0, TopicPartition(topic, 1): 0})
        try:
            await until(lambda: waits.count(_LONG_MS) == 2, SECONDS)
        finally:
            await second_broker.disconnect()


async def test_a_marker_that_was_fetched_long_ago_is_no_sign_of_a_silent_broker(cluster, log, monkeypatch):
    tp = TopicPartition(await cluster.new_topic(1), 0)
    await (await log.writer(tp.topic)).append([record(tp.topic, "a")], timeout=SECONDS)
    while await log.end_offset(tp) < 2:
        pass
    reader = await log.reader({tp: 0})
    assert values(await reader.read(max_records=1, timeout=SECONDS)) == ["a"]
    monkeypatch.setattr("tidelog.log.kafka.reader._SILENT_SECONDS", 0.0)  # as if its owner was busy for long
    assert await reader.read(max_records=1, timeout=0) == []
    assert reader.position(tp) == 2
