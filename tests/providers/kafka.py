"""Kafka for the tests: the broker in `TIDELOG_TEST_KAFKA`, else Java (`kafka_jars`), else a container."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.providers.kafka_broker import Broker, own_broker

ADDRESS_VARIABLE = "TIDELOG_TEST_KAFKA"
"""`host:port` of a broker for the tests. They create topics there and do not delete them."""


class GivenBroker:
    """A broker that the tests did not start and must not stop."""

    def __init__(self, address: str) -> None:
        self.address = address


@contextmanager
def running_kafka(folder: Path) -> Iterator[Broker | GivenBroker]:
    """A broker for the tests. If it has to be started, its files are in `folder`."""
    address = os.environ.get(ADDRESS_VARIABLE)
    if address:
        yield GivenBroker(address)
        return
    with running_own_kafka(folder) as broker:
        yield broker


@contextmanager
def running_own_kafka(folder: Path) -> Iterator[Broker]:
    """Start a broker that tests can kill, with its files in `folder`."""
    broker = own_broker(folder)
    try:
        broker.start()
        yield broker
    finally:
        broker.stop()
