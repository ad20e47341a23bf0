"""In the process of the engine, commands skip the log, and no result changes."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, closing

import asyncpg
import orjson
import pytest
from tests.cli.running import SECONDS
from tests.log.conformance.cluster import read_to_end

from tidelog import App, NewJob, Settings, StrictContext, running
from tidelog.inspection.active_workers import all_active_workers
from tidelog.log.postgres.session import Session
from tidelog.runtime.connections import open_log
from tidelog_events.codec import values_in


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
def start(postgres_dsn, tmp_path, monkeypatch):
    """Runs an application. Its senders are patient, so a busy machine sends no command to the log."""
    monkeypatch.setattr("tidelog.log.shortcut.offers._PATIENCE_SECONDS", SECONDS)

    @asynccontextmanager
    async def start(**settings):
        given = Settings(
            log=postgres_dsn, postgres=postgres_dsn, store=str(tmp_path), partitions=1, **settings
        )
        app, ran = App(given), []

        async def note(number: int) -> None:
            ran.append(number)

        @app.job("steps")
        async def steps(ctx: StrictContext, numbers: list[int]) -> None:
            for number in numbers:
                await ctx.step(f"step-{number}", note, number)

        async with asyncio.timeout(SECONDS), running(app) as client:
            await client.call(steps.job([]))
            yield app, client, steps, ran

    return start


async def logged_commands(app):
    async with open_log(app.settings) as log:
        records = await read_to_end(log, app.settings.topics.commands)
    return Counter(orjson.loads(value)["type"] for record in records for value in values_in(record.value))


@pytest.mark.parametrize(
    ("settings", "logged"), [({"shortcut": True}, (1, 0)), ({"shortcut": False}, (3, 5)), ({}, (3, 5))]
)
async def test_only_a_send_needs_the_log_and_the_worker_stays_visible(start, settings, logged):
    async with start(**settings) as (app, client, steps, ran):
        before = await logged_commands(app)
        await client.call(steps.job([0, 1, 2]))
        with closing(app.sync_client()) as blocking:
            await asyncio.to_thread(blocking.call, steps.job([3, 4]))
        await client.send(steps.job([]))
        added = await logged_commands(app) - before
        assert (added["enqueue"], added["record_step"]) == logged
        assert ran == [0, 1, 2, 3, 4]
        async with open_log(app.settings) as log:
            workers = await all_active_workers(log, app.settings.topics)
        assert workers.claiming["default"] == workers.running["default"] == workers.slots.keys()


async def test_no_enqueue_overtakes_the_log_even_without_notifications(start, postgres_dsn, monkeypatch):
    enqueue = """SELECT tidelog.enqueue('steps', '{"numbers": []}')"""
    async with (
        start(shortcut=True) as (_, client, steps, ran),
        asyncpg.create_pool(postgres_dsn, min_size=1) as pool,
    ):
        with monkeypatch.context() as patch:
            patch.setattr(Session, "_call", lambda *_: None)
            for number in (0, 2, 4):
                await client.enqueue(steps.job([]), parents=[await pool.fetchval(enqueue)])
                async with pool.acquire() as connection, connection.transaction():
                    late = await connection.fetchval(enqueue)  # the next record gets its offset first
                    await client.send(NewJob(steps.job([number]), order_key="line"))
                    await client.enqueue(steps.job([number + 1]), order_key="line")
                await client.enqueue(steps.job([]), parents=[late])
        await client.call(steps.job([6]), order_key="line")
        assert ran == list(range(7))


async def test_a_rate_limit_holds_back_the_worker_of_the_same_process(start):
    async with start(shortcut=True) as (_, client, steps, ran):
        await client.set_rate_limit("default", 1, per=3_600)
        await client.call(steps.job([0]))
        held = await client.enqueue(steps.job([1]))
        assert ((await client.get(held)).attempt, ran) == (0, [0])
