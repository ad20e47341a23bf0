"""Certificates are renewed, and connections are dropped, while clients run."""

import asyncio
import os
import time
from contextlib import suppress
from types import SimpleNamespace
from uuid import uuid4

import pytest
import truststore
from aiokafka.conn import create_conn
from tests.log.conformance.cluster import SECONDS, read_to_end, record, values
from tests.providers.certificates import issue, make_certificate
from tests.providers.kafka_broker import JavaBroker, single_broker
from tests.providers.ports import free_ports

from tidelog import Settings
from tidelog.log.address import open_log
from tidelog.log.port import LogError, LogUnavailable, TopicSpec
from tidelog.observer.faust import faust_app

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def broker(java, tmp_path_factory):  # noqa: ARG001
    """A broker that demands a client certificate, and advertises the port of a load balancer."""
    folder = tmp_path_factory.mktemp("mutual-tls")
    authority = make_certificate(folder)
    assert authority is not None, "these tests need openssl"
    own = issue(authority, folder / "broker")
    (folder / "keystore.pem").write_text(own.key_file.read_text() + own.file.read_text())
    plain, controller, port, front = free_ports(4)
    properties = single_broker(plain, controller) | {
        "ssl.client.auth": "required",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(folder / "keystore.pem"),
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(authority.file),
    }
    properties["listeners"] += f",SSL://127.0.0.1:{port}"
    properties["advertised.listeners"] += f",SSL://127.0.0.1:{front}"
    properties["listener.security.protocol.map"] += ",SSL:SSL"
    process = JavaBroker(folder, properties)
    process.address = f"127.0.0.1:{plain}"
    process.start()
    yield SimpleNamespace(authority=authority, port=port, front=front)
    process.stop()


class Balancer:
    """Forwards connections to a port."""

    def __init__(self, port):
        self.port, self.open, self.forgotten = port, {}, set()

    async def serve(self, from_client, to_client):
        async def pass_on(source, target):
            with suppress(OSError):
                while data := await source.read(65_536):
                    if to_client not in self.forgotten:
                        target.write(data)
            target.close()

        self.open[to_client] = asyncio.current_task()
        from_broker, to_broker = await asyncio.open_connection("127.0.0.1", self.port)
        await asyncio.gather(pass_on(from_client, to_broker), pass_on(from_broker, to_client))
        del self.open[to_client]

    async def disconnect(self):
        for client in self.open:
            client.transport.abort()
        await asyncio.gather(*self.open.values())


@pytest.fixture
async def balancer(broker):
    balancer = Balancer(broker.port)
    async with await asyncio.start_server(balancer.serve, "127.0.0.1", broker.front) as server:
        yield balancer
        server.close()
        await balancer.disconnect()


@pytest.fixture
def mount(broker, tmp_path):
    """Replaces all files as Kubernetes does, by swapping a link. Their times never change."""

    def swap(*, is_expired=False, trusted=broker.authority):
        folder = tmp_path / uuid4().hex
        issue(broker.authority, folder, is_expired=is_expired)
        (folder / "ca.pem").write_text(trusted.file.read_text())
        for file in folder.iterdir():
            os.utime(file, (0, 0))
        (tmp_path / "next").symlink_to(folder)
        (tmp_path / "next").replace(tmp_path / "tls")

    return swap


@pytest.fixture
def settings(broker, mount, tmp_path):
    mount()
    return Settings(
        log=f"kafka://127.0.0.1:{broker.front}",
        kafka_security_protocol="SSL",
        kafka_ca_file=str(tmp_path / "tls/ca.pem"),
        kafka_certificate_file=str(tmp_path / "tls/certificate.pem"),
        kafka_key_file=str(tmp_path / "tls/key.pem"),
    )


@pytest.fixture
async def running(settings, balancer):  # noqa: ARG001 - it must listen
    """An open log, and a producer that has appended a record."""
    topic = f"topic-{uuid4().hex}"
    async with await open_log(settings.log, kafka=settings.kafka) as log:
        await log.create_topics([TopicSpec(topic, 1)])
        producer = await log.producer()

        async def append(value, seconds=SECONDS):
            await producer.append([record(topic, value)], timeout=seconds)

        await append("first")
        yield SimpleNamespace(log=log, topic=topic, append=append)


async def test_an_expired_certificate_is_named_and_its_successor_is_used(running, balancer, mount, caplog):
    mount(is_expired=True)
    await balancer.disconnect()
    expired = r"the client certificate \S+/tls/certificate.pem expired on"
    with pytest.raises(LogUnavailable, match=expired):
        await running.log.writer(running.topic)
    with pytest.raises(LogError, match=expired):
        await running.append("unknown", 1)
    assert sum(line.levelname == "ERROR" and "expired on" in line.message for line in caplog.records) == 1
    mount()
    await running.append("renewed")
    assert "renewed" in values(await read_to_end(running.log, running.topic))


async def test_an_authority_that_was_removed_is_no_longer_trusted(running, mount, tmp_path):
    mount(trusted=make_certificate(tmp_path))
    with pytest.raises(LogUnavailable, match=r"not verified.*TIDELOG_KAFKA_CA_FILE"):
        await running.log.writer(running.topic)


async def test_a_renewal_that_is_half_done_interrupts_nothing(running, broker, balancer, tmp_path, caplog):
    new, key = issue(broker.authority, tmp_path / "new"), tmp_path / "tls/key.pem"
    for change in (
        lambda: new.file.replace(tmp_path / "tls/certificate.pem"),
        key.unlink,
        key.touch,
        lambda: new.key_file.replace(key),
    ):
        change()
        await balancer.disconnect()
        await running.append("next")
    assert caplog.text.count("use their earlier contents") == 3


async def test_an_outage_is_not_blamed_on_the_certificate(settings, mount):
    mount(is_expired=True)
    with pytest.raises(LogUnavailable, match="cannot be reached"):
        await open_log(settings.log, kafka=settings.kafka)


async def test_an_application_may_replace_the_tls_of_python_with_truststore(request, settings, balancer):  # noqa: ARG001 - it must listen
    truststore.inject_into_ssl()
    request.addfinalizer(truststore.extract_from_ssl)
    await (await open_log(settings.log, kafka=settings.kafka)).close()


async def test_faust_uses_the_current_files(settings, broker, mount):
    mount(is_expired=True)
    conf = faust_app(settings, "alarms").conf
    mount()
    context = conf.broker_credentials.context
    connection = await create_conn("127.0.0.1", broker.port, security_protocol="SSL", ssl_context=context)
    await connection.close()
    assert conf.consumer_connections_max_idle_ms == conf.producer_connections_max_idle_ms == 180_000


async def test_connections_that_a_load_balancer_has_forgotten_are_not_used(running, balancer, monkeypatch):
    def later():
        return time.monotonic() + 239

    balancer.forgotten.update(balancer.open)
    monkeypatch.setattr("aiokafka.conn.time", SimpleNamespace(monotonic=later))
    asyncio.get_running_loop().time = later  # the loop ends with this test
    await asyncio.sleep(0.001)  # the timers that are now overdue run first
    await running.append("after a quiet time", 10)
