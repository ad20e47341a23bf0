"""Connections are closed even if the task that closes them is cancelled."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
import httpx
import psutil
import pytest

from tidelog.log.address import open_log
from tidelog.log.port import TopicSpec
from tidelog.monitor.app import Access, monitor_app
from tidelog.settings import Settings
from tidelog_projections.projection import Projection

TURNS = 12
"""The turns of the event loop in which a cancellation is tried. Later ones would meet waits for a server."""


@asynccontextmanager
async def busy_log(settings):
    async with await open_log(settings.log) as log:
        await asyncio.gather(*(log.groups("") for _ in range(3)))
        yield


@asynccontextmanager
async def log_with_member(settings):
    async with await open_log(settings.log) as log:
        await log.create_topics([TopicSpec("events", 1)])
        await log.join("group", "events")
        yield


@asynccontextmanager
async def log_with_producer(settings):
    async with await open_log(settings.log) as log:
        await log.producer()
        yield


@asynccontextmanager
async def projection_after_wait(settings):
    async with await Projection.connect(settings.postgres) as projection:
        await projection.wait_for(0, 1, timeout=0)
        yield


@asynccontextmanager
async def monitor_after_page(settings):
    monitor = monitor_app(settings, authorize=lambda _: Access.of("ann", "view"))
    async with monitor.router.lifespan_context(monitor):
        transport = httpx.ASGITransport(monitor)
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as browser:
            (await browser.get("/jobs")).raise_for_status()
        yield


@pytest.fixture
async def settings(postgres_dsn, tmp_path):
    async with await open_log(postgres_dsn), await Projection.connect(postgres_dsn, migrate=True):
        return Settings(log=postgres_dsn, postgres=postgres_dsn, monitor_access=f"{tmp_path}/monitor.toml")


async def cancel_at_each_turn(opened, settings) -> AsyncIterator[int]:
    """Cancel a task that leaves `opened`, one turn later each time. No task of it may go on for long."""

    async def use(is_leaving: asyncio.Event) -> None:
        async with opened(settings):
            is_leaving.set()
            await asyncio.sleep(0)  # the first cancellation arrives in the block

    for turns in range(TURNS):
        is_leaving, before = asyncio.Event(), asyncio.all_tasks()
        task = asyncio.create_task(use(is_leaving))
        task.add_done_callback(lambda _, event=is_leaving: event.set())
        await is_leaving.wait()
        for _ in range(turns):
            await asyncio.sleep(0)
        was_running = task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() if was_running else task.result() is None
        async with asyncio.timeout(30):  # the tasks that it has cancelled close their own connections
            while others := asyncio.all_tasks() - before:
                await asyncio.wait(others)
        yield turns


@pytest.fixture
def asyncpg_connections(monkeypatch) -> list[asyncpg.Connection]:
    """The connections to Postgres that this process opens."""
    opened, init = [], asyncpg.Connection.__init__

    def remember(connection, *arguments, **options) -> None:
        init(connection, *arguments, **options)
        opened.append(connection)

    monkeypatch.setattr(asyncpg.Connection, "__init__", remember)
    return opened


@pytest.mark.parametrize("opened", [busy_log, log_with_member, projection_after_wait, monitor_after_page])
async def test_a_cancellation_leaves_no_connection_to_postgres(opened, settings, asyncpg_connections) -> None:
    async for turns in cancel_at_each_turn(opened, settings):
        assert [each for each in asyncpg_connections if not each.is_closed()] == [], f"after {turns} turns"


async def test_a_cancellation_leaves_no_connection_to_kafka(kafka) -> None:
    port = int(kafka.address.rpartition(":")[2])

    def sockets():
        connections = psutil.Process().net_connections()
        return {each.laddr for each in connections if each.raddr and each.raddr.port == port}

    before = sockets()
    async for turns in cancel_at_each_turn(log_with_producer, Settings(log=f"kafka://{kafka.address}")):
        await asyncio.sleep(0)  # a transport closes its socket in the next turn
        assert sockets() <= before, f"after {turns} turns"
