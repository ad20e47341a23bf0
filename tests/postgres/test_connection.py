"""Lost connections and a full pool."""

import asyncio
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import asyncpg
import pytest
from tests.projections.log import BOUND
from tests.projections.tables import Tables
from tests.providers.proxy import Proxy
from tests.providers.waiting import until

from tidelog_postgres.errors import ProjectionError, ProjectionRefused, QueryTimeout
from tidelog_postgres.exclusive import exclusive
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


async def test_a_pool_grows_for_stuck_statements_and_not_for_a_burst(postgres_dsn, monkeypatch):
    waiters = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
    async with await Projection.connect(postgres_dsn) as projection, Tables.of(postgres_dsn) as other:
        stuck = []

        async def select(columns):
            return await projection.read(lambda connection: connection.fetchval(f"SELECT {columns}"))

        async def all_wait():
            return len(await other.rows(waiters)) == len(stuck)

        async def get_stuck(count):
            stuck.extend(asyncio.create_task(select("pg_advisory_xact_lock_shared(1)")) for _ in range(count))
            await until(all_wait)

        async def connections_of_a_burst():
            with monkeypatch.context() as patch:  # a busy host must not make a quick read look stuck
                patch.setattr("tidelog_postgres.small_pools._STUCK_SECONDS", 300)
                reads = (select("pg_backend_pid(), pg_sleep(0.1)") for _ in range(20))
                return len(set(await asyncio.gather(*reads)))

        await other.rows("SELECT pg_advisory_lock(1)")
        await get_stuck(3)
        assert await connections_of_a_burst() == 1
        await get_stuck(2)
        with monkeypatch.context() as patch:
            patch.setattr("tidelog_postgres.connection._CONNECT_SECONDS", 3)
            with pytest.raises(QueryTimeout, match=r"was in use for 3 s \(there are 5\)"):
                await projection.positions()
        stuck[0].cancel()
        await asyncio.wait(stuck[:1])
        await other.rows("SELECT pg_advisory_unlock(1)")
        await asyncio.gather(*stuck[1:])
        assert await connections_of_a_burst() == 3


async def test_a_queue_of_reads_is_not_taken_for_an_outage(dsn, monkeypatch):
    """The pool could still grow, but none of its statements is stuck."""
    monkeypatch.setattr("tidelog_postgres.small_pools._STUCK_SECONDS", 300)
    async with await Projection.connect(dsn) as projection, AsyncExitStack() as sessions:
        for _ in range(3):
            await sessions.enter_async_context(projection.postgres.session())
        monkeypatch.setattr("tidelog_postgres.connection._CONNECT_SECONDS", 0.2)
        with pytest.raises(QueryTimeout, match=r"was in use for 0.2 s \(there are 3\)"):
            await projection.positions()


async def test_an_outage_is_not_taken_for_a_queue_of_reads(dsn, monkeypatch):
    async with (
        Proxy.running(dsn) as proxy,
        await Projection.connect(proxy.dsn, retry_seconds=0) as projection,
    ):
        async with projection.postgres.session() as connection:
            connection.terminate()
        proxy.delay = 300
        monkeypatch.setattr("tidelog_postgres.connection._CONNECT_SECONDS", 1)

        async def read():
            with pytest.raises(ProjectionUnavailable, match=r"is not available \(no response in time\)"):
                await projection.positions()

        await asyncio.gather(*(read() for _ in range(10)))


async def test_held_locks_leave_the_pool_to_the_statements(postgres_dsn):
    """A restore holds three at once."""
    async with await Projection.connect(postgres_dsn) as projection, AsyncExitStack() as locks:
        for key in range(1, 4):
            await locks.enter_async_context(exclusive(projection.postgres, key, ProjectionError("busy")))
        assert await projection.postgres.run(lambda connection: connection.fetchval("SELECT 1")) == 1
