"""Separate workers and clients after a failover of the log in Postgres."""

import asyncio
from contextlib import ExitStack, suppress

import pytest
from tests.cli.running import SECONDS, Installation
from tests.providers.postgres_pair import running_pair
from tests.providers.waiting import wait_until

from tidelog import App, ReplyTimeout, Settings

HEARTBEATS = """SELECT count(*) FROM tidelog_log.records WHERE position('"heartbeat"' IN value) > 0"""
APP = """
from pathlib import Path


def note(text):
    with open("ledger", "a") as file:
        print(text, file=file)


async def work():
    note("began")
    try:
        while not Path("go").exists():
            await asyncio.sleep(0.02)
    except asyncio.CancelledError:
        note("stopped")
        raise


async def read(ctx):
    await ctx.client.get(ctx.job_id)


@app.job("export", queue="exports")
async def export(ctx: StrictContext) -> None:
    await ctx.step("before", read, ctx)
    await ctx.step("work", work)
    await ctx.step("after", read, ctx)
"""


@pytest.fixture
def pair(own_postgres):  # noqa: ARG001
    with running_pair() as pair:
        yield pair


@pytest.fixture
def site(pair, tmp_path):
    site = Installation.at(tmp_path).having(log=pair.dsn, postgres=pair.dsn, partitions="1")
    with (tmp_path / "shop.py").open("a") as file:
        file.write(APP)
    (tmp_path / "ledger").touch()
    assert site.run("init").exit_code == 0
    return site


def ledger(site):
    return (site.folder / "ledger").read_text().split()


def wait_for_standby(pair):
    ((position,),) = pair.primary.sql("SELECT pg_current_wal_insert_lsn()::text")
    pair.primary.sql("SELECT pg_switch_wal()")
    wait_until(lambda: pair.standby.sql(f"SELECT pg_last_wal_replay_lsn() >= '{position}'") == [(True,)])


def switch_by_hand(pair):
    """The standby has everything, and the old primary keeps running."""
    wait_for_standby(pair)
    pair.fail_over()
    pair.point_to_primary()


def test_a_worker_leaves_the_old_primary_and_finishes_its_job_once(pair, site):
    with ExitStack() as stack:
        with site.start("engine"), site.start("projector"):
            stack.enter_context(site.start("worker", "shop:app", "--queues=exports", "--lease-seconds=12"))
            site.enqueue("export", "exports/a")
            wait_until(lambda: ledger(site))
        switch_by_hand(pair)
        before = pair.primary.sql(HEARTBEATS)
        stack.enter_context(site.start("engine"))
        stack.enter_context(site.start("projector"))
        wait_until(lambda: pair.primary.sql(HEARTBEATS) > before)
        (site.folder / "go").touch()
        assert site.ended("exports/a")["state"] == "Succeeded"
        assert ledger(site) == ["began"]


async def test_a_client_leaves_the_old_primary(pair, site):
    async with App(Settings(log=pair.dsn, postgres=pair.dsn, partitions=1)).client() as client:
        await client.send("greet")
        await asyncio.to_thread(switch_by_hand, pair)
        with site.start("engine"):
            job_id = None
            async with asyncio.timeout(SECONDS):
                while job_id is None:
                    with suppress(ReplyTimeout):
                        job_id = await client.enqueue("greet", key="a", timeout=2)


def test_a_handler_whose_grant_was_lost_stops_long_before_its_next_heartbeat(pair, site):
    with site.start("engine"), site.start("projector"):
        site.enqueue("greet", "greetings/a", {"name": "x"})
        wait_for_standby(pair)
        pair.standby.stop()
        with site.start("worker", "shop:app", "--queues=exports", "--lease-seconds=3600"):
            site.enqueue("export", "exports/a")
            wait_until(lambda: ledger(site))
            pair.primary.kill()
            pair.standby.start()
            pair.fail_over()
            pair.point_to_primary()
            wait_until(lambda: ledger(site) == ["began", "stopped"])
