"""One broker of several goes silent. `make outages` does this to a real cluster, which takes minutes."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import KafkaConnectionError
from aiokafka.protocol.coordination import FindCoordinatorRequest
from aiokafka.protocol.metadata import MetadataRequest
from tests.conformance.cluster import SECONDS, KafkaCluster, read_count, record, until, values
from tests.providers.kafka_broker import free_ports

from tidelog.log.kafka.log import KafkaLog
from tidelog.log.port import LogUnavailable, TopicPartition

_NODE = 99


class SecondBroker:
    """A proxy of the real broker. While it is listed, responses name it as every leader and coordinator."""

    def __init__(self, real: str) -> None:
        self._real = real.split(":")
        self._tasks = set()
        self.is_listed = self.is_silent = False
        self.port = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.add(asyncio.current_task())
        from_broker, to_broker = await asyncio.open_connection(*self._real)
        await asyncio.gather(self._copy(reader, to_broker), self._copy(from_broker, writer))

    async def until_disconnected(self) -> None:
        await asyncio.wait_for(asyncio.gather(*self._tasks), SECONDS)

    async def _copy(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await source.read(65_536):
                if not self.is_silent:
                    sink.write(data)
        sink.close()

    async def rewrite(self, request, responding):
        response = await responding
        if isinstance(request, FindCoordinatorRequest) and self.is_listed:
            response.coordinator_id = _NODE
        elif isinstance(request, MetadataRequest) and self.is_listed:
            response.brokers.append((_NODE, "127.0.0.1", self.port, None))
            for *_, partitions in response.topics:
                partitions[:] = [(code, number, _NODE, *rest) for code, number, _, *rest in partitions]
        return response


@pytest.fixture
async def second_broker(kafka_address: str, monkeypatch: pytest.MonkeyPatch):
    broker, send = SecondBroker(kafka_address), AIOKafkaConnection.send
    async with await asyncio.start_server(broker.serve, "127.0.0.1", 0) as server:
        broker.port = server.sockets[0].getsockname()[1]
        monkeypatch.setattr(
            AIOKafkaConnection, "send", lambda to, what, **how: broker.rewrite(what, send(to, what, **how))
        )
        yield broker
        await broker.until_disconnected()


async def test_every_client_follows_to_the_new_leader(
    second_broker: SecondBroker, cluster: KafkaCluster
) -> None:
    topic = await cluster.new_topic()
    second_broker.is_listed = True
    log = await cluster.connect()
    tp = TopicPartition(topic, 0)
    producer, writer, reader = await log.producer(), await log.writer(topic), await log.reader({tp: 0})
    member = await log.join(topic, topic)
    await until(lambda: member.assignment == {0}, member)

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
