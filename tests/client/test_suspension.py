"""A client wakes up after a suspension, during which Postgres has closed its connections unnoticed."""

import asyncio
import time

import pytest
from tests.at_work import at_work
from tests.log.conformance.cluster import SECONDS, read_to_end
from tests.providers.proxy import Proxy

from tidelog import App, Settings
from tidelog.log.postgres.log import PostgresLog
from tidelog.roles.engine import Engine
from tidelog_postgres import connector
from tidelog_projections.projection import Projection

TOPICS = Settings.model_construct().topics


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
async def log(postgres_dsn):
    async with await PostgresLog.open(postgres_dsn) as log:
        await log.create_topics(TOPICS.specs(1))
        yield log


@pytest.fixture
async def proxy(postgres_dsn):
    async with Proxy.running(postgres_dsn) as proxy:
        yield proxy


@pytest.fixture
def sleep_a_minute(monkeypatch):
    """As on a laptop, only the wall clock advances."""
    wall_clock = time.time
    return lambda: monkeypatch.setattr(time, "time", lambda: wall_clock() + 60)


@pytest.fixture(params=["reset", "silent"])
def suspend(request, proxy, sleep_a_minute, monkeypatch):
    """The old connections are silent if the host wakes up in another network."""

    def suspend():
        monkeypatch.setattr(connector, "_SLOW_SECONDS", 0.2)
        proxy.forget_connections(resets=request.param == "reset")
        sleep_a_minute()

    return suspend


def app_behind(proxy):
    return App(Settings(log=proxy.dsn, postgres=proxy.dsn))


async def test_a_command_that_is_never_repeated_takes_effect(log, proxy, suspend):
    async with at_work(Engine(log, TOPICS)), app_behind(proxy).client() as client:
        job_id = await client.enqueue("mail", timeout=SECONDS)
        suspend()
        await client.cancel(job_id, timeout=SECONDS)
    commands = await read_to_end(log, TOPICS.commands)
    assert sum(b'"cancel"' in command.value for command in commands) == 1


async def test_a_command_of_a_sync_client_takes_effect(log, proxy, suspend):
    async with at_work(Engine(log, TOPICS)):
        client = app_behind(proxy).sync_client()
        try:
            job_id = await asyncio.to_thread(client.enqueue, "mail", timeout=SECONDS)
            suspend()
            await asyncio.to_thread(client.cancel, job_id, timeout=SECONDS)
        finally:
            await asyncio.to_thread(client.close)


async def test_every_connection_to_the_log_is_replaced(proxy, suspend):
    async with await PostgresLog.open(proxy.dsn) as remote:
        await asyncio.gather(*(remote.session.fetch("SELECT pg_sleep(0.1)") for _ in range(4)))
        suspend()
        for _ in range(2):
            assert await asyncio.gather(*(remote.session.fetch("SELECT 1") for _ in range(4))) == [[(1,)]] * 4


async def test_a_read_of_the_tables_needs_no_retry(proxy, suspend):
    async with await Projection.connect(proxy.dsn, retry_seconds=0, statement_seconds=SECONDS) as tables:
        await asyncio.gather(
            *(tables.read(lambda each: each.execute("SELECT pg_sleep(0.1)")) for _ in range(3))
        )
        suspend()
        assert await tables.job("default/unknown") is None


async def test_a_connection_that_has_survived_is_kept_and_only_a_rested_one_is_tested(proxy, sleep_a_minute):
    async with await PostgresLog.open(proxy.dsn) as remote:

        async def round_trips():
            before = proxy.round_trips
            await remote.session.fetch("SELECT 1", is_short=True)
            return proxy.round_trips - before

        await round_trips()  # prepares the statement
        connections, counts = proxy.connections, [await round_trips()]
        sleep_a_minute()
        counts += [await round_trips(), await round_trips()]
        assert (counts, proxy.connections) == ([1, 2, 1], connections)
