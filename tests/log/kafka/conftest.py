"""Connections to Kafka, and a new topic prefix for each test."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from uuid import uuid4

import pytest
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.conn import AIOKafkaConnection
from tests.log.conformance.cluster import KafkaCluster
from tests.log.kafka.refuser import Refuser
from tests.log.kafka.second_broker import SecondBroker
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker, JavaBroker
from tests.providers.kafka_cluster import Cluster, running_cluster

from tidelog.log.port import Log
from tidelog.log.topics import Topics


@pytest.fixture
async def cluster(kafka: Broker | GivenBroker) -> AsyncIterator[KafkaCluster]:
    """Connections to the shared broker."""
    cluster = KafkaCluster(kafka.address)
    yield cluster
    await cluster.close()


@pytest.fixture
async def shaky_cluster(own_kafka: Broker) -> AsyncIterator[KafkaCluster]:
    """Connections to a broker that the test can pause or kill."""
    cluster = KafkaCluster(own_kafka.address)
    yield cluster
    await cluster.close()


@pytest.fixture
def broker(java, tmp_path):  # noqa: ARG001
    """A broker whose files the test can damage."""
    broker = JavaBroker(tmp_path)
    broker.start()
    yield broker
    broker.stop()


@pytest.fixture
def three_brokers(java, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:  # noqa: ARG001
    with running_cluster(tmp_path_factory.mktemp("brokers")) as cluster:
        yield cluster


@pytest.fixture
async def log(cluster: KafkaCluster) -> Log:
    return await cluster.connect()


@pytest.fixture
def topics() -> Topics:
    """Topics with a unique prefix. They do not exist yet."""
    return Topics(f"test-{uuid4().hex}")


@pytest.fixture
async def kafka_admin(kafka: Broker | GivenBroker) -> AsyncIterator[AIOKafkaAdminClient]:
    """An admin client, for requests that Tidelog never sends."""
    admin = AIOKafkaAdminClient(bootstrap_servers=kafka.address)
    await admin.start()
    yield admin
    await admin.close()


@pytest.fixture
def kafka_address(kafka: Broker | GivenBroker) -> str:
    """`host:port` of the shared broker."""
    return kafka.address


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


@pytest.fixture
def refuser(monkeypatch: pytest.MonkeyPatch) -> Refuser:
    return Refuser(monkeypatch)
