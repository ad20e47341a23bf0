"""An installation on Kafka for each module, and foreign topics for each test."""

import asyncio
from contextlib import AsyncExitStack
from uuid import uuid4

import pytest
from tests.cli.running import Installation
from tests.providers.postgres import create_database, drop_database
from tests.topics.shop import Shop


@pytest.fixture(scope="module")
def site(kafka, postgres_server, tmp_path_factory):
    """An engine and a projector run on it."""
    dsn = asyncio.run(create_database(postgres_server))
    site = Installation(tmp_path_factory.mktemp("topics")).having(
        log=f"kafka://{kafka.address}", postgres=dsn, prefix=f"test-{uuid4().hex}", partitions="2"
    )
    with site.start("init") as init:
        assert init.end() == 0
    with site.start("engine") as engine, site.start("projector"):
        engine.expect("Serving partitions")
        yield site
    asyncio.run(drop_database(postgres_server, dsn))


@pytest.fixture
async def shop(site, kafka):
    async with AsyncExitStack() as stack:
        yield Shop(site, kafka.address, stack)
