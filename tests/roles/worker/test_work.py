"""The work of an attempt is what its handler has done, whatever Tidelog made it wait for."""

import asyncio
import time
from contextlib import suppress

import pytest
from tests.at_work import BOUND
from tests.one_process import OneProcess, template_dsn  # noqa: F401
from tests.providers.waiting import until

from tidelog import App, JobContext, Retry, Snooze, StrictContext
from tidelog.client import read_scope
from tidelog.testing import SyncHarness, WorkerSettings
from tidelog.util.clock import wall_clock
from tidelog.util.work_meter import WorkMeter

WORK = 0.05
OUTAGE = 0.5


def work_of(h, since):
    return [job.work_seconds for job in h.past_jobs(since=since)]


def test_the_jobs_of_a_chunk_share_its_call_and_pay_for_no_wait():
    app = App()

    @app.chunk("index", size=4, wait=30, calls=1)
    async def index(items: list[int]) -> None:
        assert items
        await asyncio.sleep(8)

    with SyncHarness(app) as h:
        since = h.now
        for item in range(6):
            h.enqueue(index.job(item))
        h.advance(200)
        assert work_of(h, since) == [2, 2, 2, 2, 4, 4]


@pytest.mark.parametrize("end", ["cancel", "timeout", "hang", "snooze", "failure"])
def test_an_attempt_that_does_not_succeed_has_its_measure(end):
    app = App()

    @app.job("work", timeout=20, retry=Retry(max_attempts=1))
    async def work() -> None:
        if end in ("snooze", "failure"):
            await asyncio.sleep(7)
            raise Snooze(1_000) if end == "snooze" else ValueError
        with suppress(*[asyncio.CancelledError] if end == "hang" else []):
            await asyncio.sleep(100)
        await asyncio.sleep(100)

    with SyncHarness(app, worker=WorkerSettings(concurrency=1)) as h:
        since = h.now
        job_id = h.enqueue(work.job())
        if end == "cancel":
            h.advance(7)
            h.cancel(job_id)
        h.advance(200)
        assert work_of(h, since) == [{"timeout": 20, "hang": 25}.get(end, 7)]


def test_a_step_that_works_counts_while_another_branch_waits():
    clock = [0.0]
    meter = WorkMeter(lambda: clock[0])
    meter.start()
    for seconds, change in (
        (1, {"waits": 1}),
        (10, {"steps": 1}),
        (100, {"steps": -1}),
        (1_000, {"waits": -1}),
    ):
        clock[0] += seconds
        meter.count(**change)
    meter.stop()
    clock[0] += 10_000
    assert meter.seconds() == 101


async def test_the_quick_calls_of_one_task_do_not_hide_the_work_of_another(postgres_dsn, monkeypatch):
    monkeypatch.setattr(read_scope, "_SLOW_SECONDS", BOUND)  # no call counts as slow on a busy host
    site = OneProcess(postgres_dsn)

    @site.app.job("crawl")
    async def crawl(ctx: JobContext) -> None:
        working = asyncio.create_task(asyncio.sleep(OUTAGE))
        while not working.done():
            await ctx.client.enqueue("page", queue="other")
            await ctx.client.get(ctx.job_id, timeout=BOUND)

    since = wall_clock().to_datetime()
    async with site, site.projector(), site.worker(), site.engine():
        await site.client.call(crawl.job(), timeout=BOUND)
        [job] = [job async for job in site.client.past_jobs(since=since, queue="default")]
    assert job.work_seconds >= OUTAGE


async def test_no_handler_is_billed_for_an_outage_of_the_engine(postgres_dsn):
    site, begun, is_away = OneProcess(postgres_dsn), [], asyncio.Event()
    ledger = dict.fromkeys(("plain", "enqueues", "steps", "branches"), 0.0)

    async def spend(name, seconds=WORK):
        began = time.monotonic()
        await asyncio.sleep(seconds)
        ledger[name] += time.monotonic() - began

    async def begin(name):
        began = time.monotonic()
        begun.append(name)
        await is_away.wait()
        ledger[name] += time.monotonic() - began

    @site.app.job("plain")
    async def plain() -> None:
        await begin("plain")
        await spend("plain")

    @site.app.job("enqueues")
    async def enqueues(ctx: JobContext) -> None:
        await begin("enqueues")
        await ctx.client.pause_queue("other")
        await spend("enqueues")

    @site.app.job("steps")
    async def steps(ctx: StrictContext) -> None:
        await ctx.step("begin", begin, "steps")
        await ctx.step("spend", spend, "steps")

    @site.app.job("branches")
    async def branches(ctx: StrictContext) -> None:
        async def long_step():
            await begin("branches")
            await spend("branches", OUTAGE)

        await ctx.gather(ctx.step("short", is_away.wait), ctx.step("long", long_step))

    since = wall_clock().to_datetime()
    async with site, site.projector(), site.worker():
        async with site.engine():
            job_ids = [await site.client.enqueue(name) for name in ledger]
            await until(lambda: len(begun) == len(ledger), BOUND)
        is_away.set()
        await asyncio.sleep(OUTAGE)
        async with site.engine():
            for job_id in job_ids:
                await site.client.wait(job_id, timeout=BOUND)
            jobs = [job async for job in site.client.past_jobs(since=since)]
    for job in jobs:
        assert ledger[job.wire_name] - 1e-4 <= job.work_seconds < ledger[job.wire_name] + OUTAGE / 2, job
    assert len(jobs) == len(ledger)
