"""One installation for all tests of this folder. Each test uses its own jobs, client ids and groups."""

from collections.abc import Iterator

import pytest
from tests.integration.foreign import CommandSender, TopicReader
from tests.integration.site import Site, running_site
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker


@pytest.fixture(scope="package")
def site(
    kafka: Broker | GivenBroker, postgres_server: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with running_site(kafka.address, postgres_server, tmp_path_factory.mktemp("site")) as site:
        yield site


@pytest.fixture
def sender(site: Site) -> Iterator[CommandSender]:
    """Places commands as Kafka's own clients do."""
    with CommandSender(site.brokers, site.prefix, partitioner="murmur2_random") as sender:
        yield sender


@pytest.fixture
def events(site: Site) -> Iterator[TopicReader]:
    """The transitions, from the first one."""
    events = TopicReader(site.brokers, f"{site.prefix}.transitions", "transitions")
    yield events
    events.close()
