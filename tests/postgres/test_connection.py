"""Lost connections and a full pool."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import asyncpg
import pytest
from tests.projections.log import BOUND

from tidelog_postgres.errors import ProjectionRefused, QueryTimeout
from tidelog_projections.errors import ProjectionUnavailable
from tidelog_projections.projection import Projection

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection


async def test_a_missing_database_is_reported_at_once(postgres_server: str) -> None:
    missing = urlsplit(postgres_server)._replace(path="/no_such_database").geturl()
    with pytest.raises(ProjectionUnavailable, match="no_such_database"):
        await Projection.connect(missing, retry_seconds=60)


async def test_a_missing_schema_may_be_on_its_way(postgres_dsn: str) -> None:
    async with await Projection.connect(postgres_dsn) as projection:
        with pytest.raises(ProjectionRefused, match="has just started, try again in a moment") as refused:
            await projection.positions()
    assert "run `tidelog init`" in str(refused.value)


async def end_connection(connection: Connection, dsn: str) -> None:
    """End a connection on the server, and wait until the client notices."""
    noticed = asyncio.Event()
    connection.add_termination_listener(lambda _: noticed.set())
    operator = await asyncpg.connect(dsn)
    try:
        assert await operator.fetchval("SELECT pg_terminate_backend($1)", connection.get_server_pid())
    finally:
        await operator.close()
    async with asyncio.timeout(BOUND):
        await noticed.wait()


async def test_work_is_repeated_on_another_connection(projection: Projection, dsn: str) -> None:
    """The pool takes a lost connection back at once, and then every call on it raises."""
    tries = 0

    async def work(connection: Connection) -> int:
        nonlocal tries
        tries += 1
        if tries == 1:
            await end_connection(connection, dsn)
        answer: int = await connection.fetchval("SELECT 42")
        return answer

    assert await projection.postgres.run(work) == 42
    assert tries == 2


async def test_a_session_does_not_repeat_its_work(projection: Projection, dsn: str) -> None:
    async def work() -> None:
        async with projection.postgres.session() as connection:
            await end_connection(connection, dsn)
            await connection.fetchval("SELECT 42")

    with pytest.raises(ProjectionUnavailable):
        await work()


async def test_an_error_says_that_all_connections_are_in_use(
    dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidelog_postgres.connection._CONNECT_SECONDS", 0.2)
    async with await Projection.connect(dsn, max_connections=1) as projection, projection.postgres.session():
        with pytest.raises(QueryTimeout, match=r"Every connection of this process .* was in use"):
            await projection.positions()
