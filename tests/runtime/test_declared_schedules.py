"""Deploys with real workers and an engine: a schedule lives as long as some worker declares it."""

from contextlib import AsyncExitStack

import pytest
from tests.at_work import BOUND
from tests.one_process import OnRealLog
from tests.providers.waiting import until

from tidelog import App
from tidelog_events.identity import partition_of
from tidelog_events.roster_commands import Announce

PARTITIONS = 3
OLD = {"a/nightly", "b/hourly"}
"""Each of the queues `a`, `b` and `f` is in another partition."""


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
async def site(log_address, postgres_dsn):
    async with OnRealLog(log_address, postgres_dsn).running(PARTITIONS) as running, running.projector():
        yield running


def worker(site, schedule_ids, cron="0 0 1 1 *"):
    site.app = App(site.settings, name="shop")
    for queue in "abf":
        site.app.job(f"report-{queue}", queue=queue)(lambda: None)
    for each in schedule_ids:
        site.app.schedule(each, cron, f"report-{each[0]}")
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


async def test_a_deploy_changes_a_definition_once_and_so_does_its_rollback(site):
    async def until_cron(cron):
        async def has_it():
            return [each.cron for each in await site.client.schedules()] == [cron]

        await until(has_it, BOUND)

    async with worker(site, {"a/nightly"}):
        await until_cron("0 0 1 1 *")
        async with worker(site, {"a/nightly"}, "0 0 2 2 *"):
            await until_cron("0 0 2 2 *")
        await until_cron("0 0 1 1 *")
    assert len(await site.sql("SELECT 1 FROM tidelog.audit WHERE action = 'put_schedule'")) == 3


async def test_the_schedule_of_a_canary_ends_although_the_others_had_none_in_its_partition(site):
    async with worker(site, OLD):
        await until_schedules(site, OLD)
        async with worker(site, {*OLD, "f/new"}):
            await until_schedules(site, {*OLD, "f/new"})
        await until_schedules(site, OLD)


async def test_a_worker_that_was_taken_for_gone_puts_its_schedules_again(site):
    async with worker(site, OLD):
        await until_schedules(site, OLD)
        [(old,)] = await site.sql("SELECT DISTINCT worker_id FROM tidelog.roster")
        async with worker(site, {"b/hourly", "f/new"}):
            await until_schedules(site, {*OLD, "f/new"})
            gone = Announce(
                partition=partition_of("a", PARTITIONS),
                queues=("a",),
                worker_id=old,
                application="app shop",
                digest="-",
                leaves=True,
            )
            await site.client.execute(gone)
            await until_schedules(site, {"b/hourly", "f/new"})
            await site.client.enqueue("report-a", queue="a")  # its watch is answered, so it claims
            await until_schedules(site, {*OLD, "f/new"})
