"""Connecting to brokers that do not respond, or have just started, and closing connections."""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from uuid import uuid4

import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import TopicAuthorizationFailedError
from aiokafka.protocol.admin import CreateTopicsRequest
from aiokafka.protocol.api import Request, Response
from aiokafka.protocol.metadata import MetadataRequest
from tests.log.conformance.cluster import SECONDS, KafkaCluster, own_id, poll_members_until

from tidelog.log.kafka.connection import Connection
from tidelog.log.kafka.log import KafkaLog
from tidelog.log.kafka.member import KafkaMember
from tidelog.log.kafka.options import KafkaSecurity
from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.port import LogUnavailable, TopicPartition, TopicSpec

_API_VERSIONS = 18
_METADATA = 3
_HEADER = ">ihhi"
"""Of a request: length, API key, version, correlation id."""
_NO_BROKERS = struct.pack(">iihii", 0, 0, -1, -1, 0)
"""A metadata response of version 5 without brokers, cluster id, controller and topics."""


class FakeBroker:
    """Responds to metadata requests without any brokers, or not at all."""

    def __init__(self, *, sends_metadata: bool) -> None:
        self._sends_metadata = sends_metadata
        self.address = ""
        self.requested = asyncio.Event()
        self.disconnected = asyncio.Event()

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[FakeBroker]:
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        host, port = server.sockets[0].getsockname()
        self.address = f"{host}:{port}"
        async with server:
            yield self

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                length, api, _, number = struct.unpack(
                    _HEADER, await reader.readexactly(struct.calcsize(_HEADER))
                )
                await reader.readexactly(length + 4 - struct.calcsize(_HEADER))
                if api == _API_VERSIONS:
                    response = struct.pack(">hihhhhhh", 0, 2, _API_VERSIONS, 0, 0, _METADATA, 0, 5)
                elif self._sends_metadata:
                    response = _NO_BROKERS
                else:
                    self.requested.set()
                    continue
                writer.write(struct.pack(">ii", 4 + len(response), number) + response)
        except asyncio.IncompleteReadError:
            self.disconnected.set()
        finally:
            writer.close()


async def test_cancelling_open_closes_the_connection() -> None:
    async with FakeBroker(sends_metadata=False).listening() as broker:
        opening = asyncio.create_task(KafkaLog.open(broker.address))
        async with asyncio.timeout(SECONDS):
            await broker.requested.wait()
            opening.cancel()
            await asyncio.wait([opening])
            await broker.disconnected.wait()


async def test_every_client_connects_although_bootstrap_servers_are_silent(
    cluster: KafkaCluster, kafka_address: str
) -> None:
    topic = await cluster.new_topic()
    async with (
        FakeBroker(sends_metadata=False).listening() as one,
        FakeBroker(sends_metadata=False).listening() as two,
        await KafkaLog.open(f"{one.address},{two.address},{kafka_address}") as log,
    ):
        tp = TopicPartition(topic, 0)
        opening = [log.producer(), log.writer(topic), log.reader({tp: 0}), log.join(topic, topic)]
        *_, end = await asyncio.gather(*opening, log.end_offset(tp))
        assert end == 0


async def test_a_cluster_without_brokers_is_unavailable() -> None:
    async with (
        FakeBroker(sends_metadata=True).listening() as broker,
        await KafkaLog.open(broker.address) as log,
    ):
        with pytest.raises(LogUnavailable, match="Check that the brokers are running"):
            await log.writer(own_id("writer"))


@pytest.mark.parametrize("interruption", ["cancel", "close"])
@pytest.mark.parametrize("action", ["groups", "end_offset", "producer", "writer", "reader"])
async def test_an_interruption_at_any_request_leaves_no_connection(
    cluster: KafkaCluster, monkeypatch: pytest.MonkeyPatch, action: str, interruption: str
) -> None:
    tp = TopicPartition(f"topic-{uuid4().hex}", 0)
    async with await cluster.connect() as log:
        await log.create_topics([TopicSpec(tp.topic, 1)])
    arguments: dict[str, list[object]] = {
        "groups": ["none"],
        "end_offset": [tp],
        "writer": [tp.topic],
        "reader": [{tp: 0}],
    }
    used: list[AIOKafkaConnection] = []
    send, reached = AIOKafkaConnection.send, asyncio.Event()

    def send_and_count(connection: AIOKafkaConnection, request: Request, **options: bool) -> object:
        used.append(connection)
        if len(used) == requests:
            reached.set()
        return send(connection, request, **options)

    monkeypatch.setattr(AIOKafkaConnection, "send", send_and_count)
    for requests in count(1):
        log = await cluster.connect()
        used.clear()
        reached.clear()
        task = asyncio.create_task(getattr(log, action)(*arguments.get(action, [])))
        task.add_done_callback(lambda _: reached.set())
        await reached.wait()
        was_done = task.done()
        if interruption == "cancel":
            task.cancel()
        await log.close()
        await asyncio.wait([task], timeout=0.3)
        task.cancel()  # a look-up of offsets would continue until its timeout
        with suppress(LogUnavailable, asyncio.CancelledError):
            await task
        assert not any(connection.connected() for connection in used), f"at request {requests}"
        if was_done:
            break


async def test_closing_ends_a_request(kafka_address: str, monkeypatch) -> None:
    monkeypatch.setattr("tidelog.log.kafka.admin.REQUEST_SECONDS", 2 * SECONDS)
    log = await KafkaLog.open(kafka_address)
    request = asyncio.create_task(log.groups("none"))
    await asyncio.sleep(0)  # it starts to connect
    await log.close()
    async with asyncio.timeout(SECONDS):
        with pytest.raises(LogUnavailable, match="closed"):
            await request


async def test_a_group_gets_partitions_of_a_topic_that_was_created_after_it_joined(
    cluster: KafkaCluster, kafka_address: str
) -> None:
    """A broker that has just started may report no topics. aiokafka's default is to retry after 5 minutes."""
    log, topic = await cluster.connect(), f"topic-{uuid4().hex}"
    member = await KafkaMember.join(Connection(kafka_address, KafkaSecurity()), topic, topic)
    try:
        assert await member.changed(timeout=SECONDS)
        assert member.assignment == frozenset()
        await log.create_topics([TopicSpec(topic, 2)])
        await poll_members_until(lambda: member.assignment == {0, 1}, member)
    finally:
        await member.close()


async def test_topics_are_created_only_once_the_cluster_has_brokers(
    cluster: KafkaCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker that has just started may report none, and the replication factor depends on their number."""
    seen = []
    send = BrokerClient.send

    async def send_without_brokers(
        client: BrokerClient, node_id: int, request: Request, **options: int
    ) -> Response:
        response = await send(client, node_id, request, **options)
        if isinstance(request, CreateTopicsRequest):
            seen.append("create")
        elif isinstance(request, MetadataRequest) and not response.topics:
            if not seen:
                response.brokers = []
            seen.append("brokers" if response.brokers else "no brokers")
        return response

    log, topic = await cluster.connect(), f"topic-{uuid4().hex}"
    monkeypatch.setattr(BrokerClient, "send", send_without_brokers)
    assert await log.create_topics([TopicSpec(topic, 2)]) == [topic]
    # Clients also refresh their metadata by themselves.
    assert list(dict.fromkeys(seen)) == ["no brokers", "brokers", "create"]


def test_missing_rights_are_reported_as_such() -> None:
    error = Connection("b:9092", KafkaSecurity()).unavailable(
        "reading records", TopicAuthorizationFailedError("t")
    )
    assert "kafka://b:9092 denied access while reading records" in str(error)
    assert "ACLs" in str(error)
