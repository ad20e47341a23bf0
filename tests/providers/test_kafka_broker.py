"""Which broker the tests get. A mock takes the place of testcontainers, so no Docker engine is involved."""

import subprocess
from unittest.mock import Mock

import pytest
from docker.errors import DockerException
from tests.providers import kafka_broker, kafka_jars
from tests.providers.kafka import running_own_kafka
from tests.providers.kafka_jars import KafkaMissing


@pytest.fixture
def container(monkeypatch):
    """The container on a machine that has Docker and no Java. Nothing listens at its port."""
    container = Mock(ports={})
    monkeypatch.setattr("testcontainers.core.container.DockerContainer", lambda _: container)
    monkeypatch.setattr(kafka_broker, "has_docker", lambda: True)
    monkeypatch.setattr(kafka_broker, "run", Mock())
    monkeypatch.setattr(kafka_broker, "JavaBroker", Mock(side_effect=KafkaMissing("There is no Java.")))
    monkeypatch.setattr(kafka_broker.DockerBroker, "refusal", None)
    return container


@pytest.mark.usefixtures("container")
def test_java_is_preferred(tmp_path):
    kafka_broker.JavaBroker.side_effect = None
    assert kafka_broker.own_broker(tmp_path) is kafka_broker.JavaBroker.return_value


def test_a_container_reaches_itself_at_its_advertised_address_which_is_on_loopback(container, tmp_path):
    port = int(kafka_broker.own_broker(tmp_path).address.removeprefix("127.0.0.1:"))
    variables = dict(call.args for call in container.with_env.call_args_list)
    assert variables["KAFKA_ADVERTISED_LISTENERS"] == f"PLAINTEXT://127.0.0.1:{port}"
    assert f"PLAINTEXT://0.0.0.0:{port}" in variables["KAFKA_LISTENERS"].split(",")
    assert container.ports == {f"{port}/tcp": ("127.0.0.1", port)}


@pytest.mark.parametrize(
    ("error", "reason"),
    [(None, "cannot commit a transaction.*remote"), (DockerException("no space"), "did not start: no space")],
)
def test_a_useless_container_is_removed_and_not_tried_again(container, tmp_path, monkeypatch, error, reason):
    monkeypatch.setattr(kafka_broker, "CONTAINER_SECONDS", 0.1)
    container.start.side_effect = error
    for _ in range(2):
        with pytest.raises(KafkaMissing, match=reason), running_own_kafka(tmp_path):
            pass
    assert (container.start.call_count, container.stop.call_count) == (1, 1)


def test_a_container_that_commits_is_accepted(kafka, container, tmp_path):
    broker = kafka_broker.own_broker(tmp_path)
    broker.address = kafka.address
    broker.start()
    container.stop.assert_not_called()


def test_java_accepts_the_archive_of_the_classes(java):  # noqa: ARG001
    """Without `-Xshare:on`, Java would only start more slowly."""
    options = ["-Xshare:on", f"-XX:SharedArchiveFile={kafka_broker.archived_classes()}", "-XX:+UseSerialGC"]
    subprocess.run([kafka_jars.java(), *options, "-cp", f"{kafka_jars.jars()}/*", "-version"], check=True)
