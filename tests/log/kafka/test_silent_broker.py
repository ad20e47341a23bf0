"""One broker of several goes silent. `make outages` does this to a real cluster, which takes minutes."""

import asyncio
import logging

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.errors import KafkaConnectionError
from tests.log.conformance.cluster import KafkaCluster, poll_members_until, read_count, record, values
from tests.log.kafka.second_broker import SecondBroker
from tests.providers.ports import free_ports

from tidelog.log.kafka.log import KafkaLog
from tidelog.log.port import LogUnavailable, TopicPartition


async def test_every_client_follows_to_the_new_leader(
    second_broker: SecondBroker, cluster: KafkaCluster
) -> None:
    topic = await cluster.new_topic()
    second_broker.is_listed = True
    log = await cluster.connect()
    tp = TopicPartition(topic, 0)
    producer, writer, reader = await log.producer(), await log.writer(topic), await log.reader({tp: 0})
    member = await log.join(topic, topic)
    await poll_members_until(lambda: member.assignment == {0}, member)

    async def use_every_client(offset: int) -> None:
        # Shorter than the request timeout, as callers' timeouts are.
        *_, found = await asyncio.gather(
            producer.append([record(topic, "produced")], timeout=10),
            writer.append([record(topic, "written")], timeout=10),
            member.commit({0: offset}, timeout=10),
            log.end_offset(tp),
            log.groups(topic),
            *(log.partitions(topic) for _ in range(10)),
            read_count(reader, 2),
        )
        assert sorted(values(found)) == ["produced", "written"]
        assert await member.committed(0) == offset

    await use_every_client(1)
    second_broker.is_silent, second_broker.is_listed = True, False
    await use_every_client(2)


async def test_aiokafka_logs_one_warning_a_minute_except_for_the_clients_of_others(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As in an application. Commands that other tests have run in this process have set up their own logging.
    monkeypatch.setattr(logging.getLogger(), "handlers", [caplog.handler])
    caplog.set_level(logging.WARNING, "aiokafka")
    caplog.set_level(logging.WARNING)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    for _ in range(5):
        with pytest.raises(LogUnavailable):
            await KafkaLog.open(address)
    assert len(caplog.records) <= 1  # an earlier test may have had the warning of this minute
    caplog.clear()
    for _ in range(5):
        other = AIOKafkaConsumer(bootstrap_servers=address)
        with pytest.raises(KafkaConnectionError):
            await other.start()
        await other.stop()
    assert [line.levelname for line in caplog.records] == ["ERROR"] * 5
