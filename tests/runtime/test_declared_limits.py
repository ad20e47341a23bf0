"""Real workers and an engine: declared limits hold from the first job, and restarts do not touch them."""

import json
from contextlib import AsyncExitStack

import pytest
from tests.at_work import BOUND
from tests.one_process import OnRealLog
from tests.providers.waiting import until

from tidelog import App
from tidelog.log.address import open_log
from tidelog_events.limits import Limits
from tidelog_events.roster_commands import DeclareLimits
from tidelog_projections.projection import Projection


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
async def site(log_address, postgres_dsn):
    """An installation without an engine. `ran` has the queue of each job that has started."""
    site = OnRealLog(log_address, postgres_dsn)
    site.ran = []
    async with (
        await open_log(log_address) as site.log,
        await Projection.connect(postgres_dsn, migrate=True) as site.projection,
    ):
        await site.log.create_topics(site.topics.specs(1, 1))
        async with site.projector(), site.app.client() as site.client:
            yield site


def worker(site, queues=(), **limits):
    """A worker whose application limits the queue `mail`, and not the queue `other`."""
    site.app = App(site.settings, name="shop")
    site.app.job("mail", queue="mail")(lambda: site.ran.append("mail"))
    site.app.job("other", queue="other")(lambda: site.ran.append("other"))
    if limits:
        site.app.queue("mail", **limits)
    return site.worker(queues=queues)


async def enqueue_mails(site, count):
    for _ in range(count):
        await site.client.enqueue("mail", queue="mail")


async def run_other_job(site):
    """The only partition has then decided what the worker sent at its start, and the tables have that."""
    await site.client.wait(await site.client.enqueue("other", queue="other"), timeout=BOUND)


async def leased_mails(site):
    [(count,)] = await site.sql("SELECT count(*) FROM tidelog.jobs WHERE queue = 'mail' AND attempt > 0")
    return count


async def mail_row(site):
    rows = await site.sql("SELECT * FROM tidelog.queues WHERE queue = 'mail'")
    return dict(rows[0]) if rows else {}


@pytest.mark.parametrize("queues", [(), ("mail", "other")])
async def test_limits_hold_from_the_first_job_and_restarts_change_nothing(site, queues):
    async with site.engine():
        await enqueue_mails(site, 5)
    async with AsyncExitStack() as later:
        async with worker(site, queues, rate="3/d"):
            await later.enter_async_context(site.engine())
            await until(lambda: site.ran.count("mail") >= 2, BOUND)
            await run_other_job(site)
        before = await mail_row(site)
        assert (before["rate_limit"], await leased_mails(site)) == (3, 2)
        for _ in range(2):
            async with worker(site, queues, rate="3/d"):
                await run_other_job(site)
    async with site.engine(), worker(site, queues, rate="3/d"):
        await run_other_job(site)
    assert (await mail_row(site), await leased_mails(site)) == (before, 2)


async def test_the_limit_of_a_canary_ends_although_the_other_workers_declare_none(site):
    async def has_limit(expected):
        return (await mail_row(site)).get("concurrency_limit") == expected

    async with site.engine(), worker(site):
        await run_other_job(site)
        async with worker(site, limit=3):
            await until(lambda: has_limit(3), BOUND)
        await until(lambda: has_limit(None), BOUND)
        assert (await mail_row(site))["declared_limits"] is None


async def test_a_worker_logs_the_command_that_ends_the_limits_of_another_application(site, caplog):
    caplog.set_level("INFO", "tidelog.worker")
    async with site.engine():
        await site.client.execute(DeclareLimits(actor="app old shop", queues={"mail": Limits(limit=1)}))
        async with worker(site, limit=3):
            await until(lambda: "`tidelog retire 'old shop'`" in caplog.text, BOUND)


async def test_a_declared_retention_outlasts_its_workers_and_a_takeover(site):
    async def has_no_mail():
        return not await site.sql("SELECT FROM tidelog.jobs WHERE queue = 'mail'")

    async with site.engine(), worker(site, retention="1s"):
        await enqueue_mails(site, 1)
        await until(lambda: "mail" in site.ran, BOUND)
        await run_other_job(site)
    async with site.engine():
        await site.client.cancel(await site.client.enqueue("mail", queue="mail", key="late"))
        await site.client.get("mail/late")  # the tables then have its events
        await until(has_no_mail, BOUND)
    assert [row["queue"] for row in await site.sql("SELECT queue FROM tidelog.jobs")] == ["other"]
    assert json.loads((await mail_row(site))["declared_limits"]) == {"retention_seconds": 1}
