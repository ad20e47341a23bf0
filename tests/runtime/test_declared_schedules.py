"""Deploys with real workers and an engine: a schedule lives as long as some worker declares it."""

from contextlib import AsyncExitStack

import pytest
from tests.at_work import BOUND
from tests.one_process import OnRealLog
from tests.providers.waiting import until

from tidelog import App
from tidelog.roles.worker import declarations

PARTITIONS = 3
OLD = {"a/nightly", "b/hourly"}
"""Each of the queues `a`, `b` and `f` is in another partition."""


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture(autouse=True)
def _short_rounds(monkeypatch):
    monkeypatch.setattr(declarations, "_INTERVAL", 0.1)
    monkeypatch.setattr(declarations, "_QUIET_ROUNDS", 5)


@pytest.fixture
async def site(log_address, postgres_dsn):
    async with OnRealLog(log_address, postgres_dsn).running(PARTITIONS) as running, running.projector():
        yield running


def worker(site, schedule_ids):
    site.app = App(site.settings, name="shop")
    for queue in "abf":
        site.app.job(f"report-{queue}", queue=queue)(lambda: None)
    for each in schedule_ids:
        site.app.schedule(each, "0 0 1 1 *", f"report-{each[0]}")
    return site.worker()


async def until_schedules(site, expected):
    async def are_these():
        return {each.schedule_id for each in await site.client.schedules()} == expected

    await until(are_these, BOUND)


async def test_a_rolling_deploy_and_its_rollback(site):
    new = {"a/renamed", "b/hourly"}
    async with AsyncExitStack() as later:
        async with worker(site, OLD):
            await until_schedules(site, OLD)
            await later.enter_async_context(worker(site, new))
            await until_schedules(site, OLD | new)
        await until_schedules(site, new)
        async with worker(site, OLD):
            await until_schedules(site, OLD | new)
            await later.aclose()
            await until_schedules(site, OLD)


async def test_the_schedule_of_a_canary_ends_although_the_others_had_none_in_its_partition(site):
    async with worker(site, OLD):
        await until_schedules(site, OLD)
        async with worker(site, {*OLD, "f/new"}):
            await until_schedules(site, {*OLD, "f/new"})
        await until_schedules(site, OLD)


async def test_a_worker_that_was_taken_for_gone_puts_its_schedules_again(site, monkeypatch):
    send, silenced = declarations._send, []  # noqa: SLF001

    async def unless_silenced(producer, records, seconds):
        await send(
            producer, [each for each in records if not silenced or b"nightly" not in each.value], seconds
        )

    monkeypatch.setattr(declarations, "_send", unless_silenced)
    async with worker(site, OLD):
        await until(lambda: site.sql("SELECT FROM tidelog.schedules WHERE queue = 'a'"), BOUND)
        async with worker(site, {"b/hourly", "f/new"}):
            await until_schedules(site, {*OLD, "f/new"})
            silenced.append(True)
            await until_schedules(site, {"b/hourly", "f/new"})
            silenced.clear()
            await until_schedules(site, {*OLD, "f/new"})
