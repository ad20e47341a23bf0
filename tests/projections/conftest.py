"""A projection of each test's own, and its tables."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from tests.projections.tables import Tables
from tests.providers.postgres import create_database, drop_database, template_with

from tidelog_projections.projection import Projection


@pytest.fixture
async def dsn(postgres_server: str) -> AsyncIterator[str]:
    """The DSN of a database with the schema, dropped after the test. That of `postgres_dsn` is empty."""
    dsn = await create_database(postgres_server, await template_with(postgres_server, "tables"))
    yield dsn
    await drop_database(postgres_server, dsn)


@pytest.fixture
async def projection(dsn: str) -> AsyncIterator[Projection]:
    async with await Projection.connect(dsn) as projection:
        yield projection


@pytest.fixture
async def tables(dsn: str) -> AsyncIterator[Tables]:
    async with Tables.of(dsn) as tables:
        yield tables


@pytest.fixture
def folder(own_postgres) -> Iterator[Path]:
    """An empty folder for an embedded server."""
    with own_postgres() as folder:
        yield folder
