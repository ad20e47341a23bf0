"""A database with an outbox, and the log that its jobs are forwarded to."""

from collections.abc import AsyncIterator
from uuid import uuid4

import pytest
from tests.providers.postgres import create_database, drop_database, template_with

from tidelog.log.address import open_log
from tidelog.log.port import Log
from tidelog.log.postgres.outbox import Outbox
from tidelog.log.topics import Topics


@pytest.fixture
def installed_schemas(request: pytest.FixtureRequest) -> list[str]:
    return ["log"] if "outbox_dsn" in request.fixturenames else []


@pytest.fixture
async def outbox_dsn(postgres_dsn: str, topics: Topics) -> str:
    """A database with an empty outbox."""
    async with await Outbox.open(postgres_dsn, topics.commands, create=True):
        return postgres_dsn


@pytest.fixture(params=["postgres", "kafka"])
async def log_address(request: pytest.FixtureRequest) -> AsyncIterator[str]:
    """The address of a log that is not in the database with the outbox."""
    if request.param == "kafka":
        yield f"kafka://{request.getfixturevalue('kafka').address}"
        return
    server = request.getfixturevalue("postgres_server")
    dsn = await create_database(server, await template_with(server, "log"))
    yield dsn
    await drop_database(server, dsn)


@pytest.fixture
async def log(log_address: str, topics: Topics) -> AsyncIterator[Log]:
    """That log, with the topics of an installation."""
    async with await open_log(log_address) as log:
        await log.create_topics(topics.specs(partitions=2, reply_partitions=1))
        yield log


@pytest.fixture
def topics() -> Topics:
    """The topics of an installation of its own, since all tests share a broker."""
    return Topics(f"outbox-{uuid4().hex}")
