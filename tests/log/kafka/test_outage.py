"""A broker that does not respond: every call ends within its bound."""

import asyncio
import gc
from collections.abc import Iterator
from contextlib import contextmanager
from uuid import uuid4

import pytest
from tests.log.conformance.cluster import (
    SECONDS,
    KafkaCluster,
    poll_members_until,
    read_count,
    read_to_end,
    record,
    values,
)
from tests.providers.kafka_broker import Broker

from tidelog.log.kafka.log import KafkaLog
from tidelog.log.port import LogUnavailable, OutcomeUnknown, TopicPartition

_GIVE_UP = 0.5
_REQUEST_SECONDS = 2.0
_BOUND = 10.0
"""Longer than the adapter's bounds."""


@contextmanager
def silent(broker: Broker) -> Iterator[None]:
    """Pause the broker. Connections stay open, as if its host had lost power."""
    broker.pause()
    try:
        yield
    finally:
        broker.resume()


async def test_every_call_ends_while_the_broker_does_not_respond(
    shaky_cluster: KafkaCluster, own_kafka: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await shaky_cluster.new_topic()
    tp = TopicPartition(topic, 0)
    log = await shaky_cluster.connect()
    writer, producer, reader = await log.writer(topic), await log.producer(), await log.reader({tp: 0})
    member = await log.join(topic, topic)
    await poll_members_until(lambda: member.assignment == {0}, member)
    await writer.append([record(topic, "one")], timeout=SECONDS)
    await producer.append([record(topic, "two")], timeout=SECONDS)
    assert values(await read_count(reader, 2)) == ["one", "two"]

    for module in ("connection", "admin"):
        monkeypatch.setattr(f"tidelog.log.kafka.{module}.REQUEST_SECONDS", _REQUEST_SECONDS)
    monkeypatch.setattr("tidelog.log.kafka.reader._END_SECONDS", _REQUEST_SECONDS)
    with silent(own_kafka):
        async with asyncio.timeout(_BOUND):
            outcomes = await asyncio.gather(
                writer.append([record(topic, "unknown")], timeout=_GIVE_UP),
                producer.append([record(topic, "unknown")], timeout=_GIVE_UP),
                member.commit({0: 1}, timeout=_GIVE_UP),
                member.committed(0),
                log.partitions(topic),
                log.end_offset(tp),
                log.writer(f"{topic}-other"),
                log.reader({tp: 0}),
                KafkaLog.open(own_kafka.address),
                reader.read(max_records=1, timeout=_GIVE_UP),
                return_exceptions=True,
            )
        assert [type(outcome) for outcome in outcomes] == [
            OutcomeUnknown,
            OutcomeUnknown,
            *[LogUnavailable] * 7,
            list,
        ]
        for outcome in outcomes[:-1]:
            assert own_kafka.address in str(outcome)
        async with asyncio.timeout(_BOUND):
            await log.close()


async def test_a_log_continues_after_an_outage(shaky_cluster: KafkaCluster, own_kafka: Broker) -> None:
    topic = await shaky_cluster.new_topic()
    log = await shaky_cluster.connect()
    producer, reader = await log.producer(), await log.reader({TopicPartition(topic, 0): 0})
    await producer.append([record(topic, "before")], timeout=SECONDS)
    with silent(own_kafka):
        lost = asyncio.create_task(producer.append([record(topic, "unknown")], timeout=_GIVE_UP))
        await asyncio.wait([lost])
        assert isinstance(lost.exception(), OutcomeUnknown)

    await producer.append([record(topic, "after")], timeout=SECONDS)
    found = values(await read_to_end(log, topic))
    assert found[0] == "before"
    assert found.count("after") == 1
    assert set(found) <= {"before", "unknown", "after"}
    assert values(await read_count(reader, len(found))) == found


async def test_a_transaction_during_an_outage_is_written_completely_or_not_at_all(
    shaky_cluster: KafkaCluster, own_kafka: Broker
) -> None:
    topic = await shaky_cluster.new_topic(2)
    log = await shaky_cluster.connect()
    name = uuid4().hex
    for number in range(3):
        writer = await log.writer(name)
        await writer.append(
            [record(topic, "x", partition=partition) for partition in range(2)], timeout=SECONDS
        )
        pair = [record(topic, str(number), partition=partition) for partition in range(2)]
        with silent(own_kafka):
            appending = asyncio.create_task(writer.append(pair, timeout=_GIVE_UP))
            await asyncio.wait([appending])
            assert isinstance(appending.exception(), OutcomeUnknown)
            async with asyncio.timeout(_BOUND):
                await writer.close()
    await (await log.writer(name)).append([record(topic, "end")], timeout=SECONDS)
    assert values(await read_to_end(log, topic, 0)) == [*values(await read_to_end(log, topic, 1)), "end"]


async def test_a_writer_that_learns_of_its_fence_after_a_timeout_logs_no_traceback(
    shaky_cluster: KafkaCluster, own_kafka: Broker
) -> None:
    topic = await shaky_cluster.new_topic()
    log = await shaky_cluster.connect()
    writer = await log.writer(topic)
    await writer.append([record(topic, "one")], timeout=SECONDS)
    await log.writer(topic)
    with silent(own_kafka), pytest.raises(OutcomeUnknown):
        await writer.append([record(topic, "two")], timeout=_GIVE_UP)
    await asyncio.wait([writer._client._sender.sender_task], timeout=SECONDS)  # noqa: SLF001  until the response

    await writer.close()

    # asyncio logs these once they are collected, whenever that is.
    loop, futures = asyncio.get_running_loop(), (o for o in gc.get_objects() if type(o) is asyncio.Future)
    assert [future for future in futures if future._log_traceback and future.get_loop() is loop] == []  # noqa: SLF001
