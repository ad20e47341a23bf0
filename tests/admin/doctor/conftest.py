"""An installation on a log in memory, and one on Kafka."""

import pytest
from tests.admin.doctor.local import LocalInstallation
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker


@pytest.fixture
def local(postgres_dsn: str) -> LocalInstallation:
    return LocalInstallation.in_memory(postgres_dsn)


@pytest.fixture
def on_kafka(kafka: Broker | GivenBroker, postgres_dsn: str) -> LocalInstallation:
    return LocalInstallation.on_kafka(kafka.address, postgres_dsn)
