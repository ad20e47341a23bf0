"""A handler that uses `ctx.client` on another event loop than the worker's harms no other job."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync
from tests.one_process import OnRealLog

from tidelog import JobContext, NewJob, Retry, StrictContext
from tidelog.util.threads import LoopThread

ONCE = Retry(max_attempts=1)


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
def background():
    """An event loop that outlives the jobs, as some libraries have one."""
    thread = LoopThread("background")
    thread.start(asyncio.Event().wait)
    yield thread.loop
    thread.cancel()
    thread.ended.exception(30)


async def use(client):
    """Send, read, list, explain and wait. The iterator checks that the caller's code stays on its loop."""
    loop = asyncio.get_running_loop()

    async def members():
        assert asyncio.get_running_loop() is loop
        yield NewJob("member", queue="unserved", member_of=batch.job_id)

    job_id = await client.enqueue("mail", queue="mail", delay=3_600)
    assert (await client.get(job_id)).state == "Scheduled"
    assert (await client.why(job_id)).job_id == job_id
    assert (await client.jobs(states=["Scheduled"], queue="mail").cancel()).done >= 1
    async with client.batch("summary", queue="unserved") as batch:
        await batch.enqueue_many(members())
    return (await client.wait(job_id)).state


def declare(app, background):
    @app.job("asyncio.run", retry=ONCE)
    def with_run(ctx: JobContext) -> str:
        return asyncio.run(use(ctx.client))

    @app.job("async_to_sync", retry=ONCE)
    def with_asgiref(ctx: JobContext) -> str:
        return async_to_sync(use)(ctx.client)

    @app.job("background", retry=ONCE)
    def on_background_loop(ctx: JobContext) -> str:
        return asyncio.run_coroutine_threadsafe(use(ctx.client), background).result()

    @app.job("blocking", retry=ONCE)
    async def blocking_the_worker(ctx: JobContext) -> str:
        with ThreadPoolExecutor() as pool:
            return pool.submit(asyncio.run, use(ctx.client)).result()

    @app.job("correct", retry=ONCE)
    async def correct(ctx: StrictContext) -> str:
        return await ctx.step("use", use, ctx.client)


@pytest.mark.parametrize("first", ["asyncio.run", "blocking", "correct"])
async def test_calls_work_on_any_loop_whichever_comes_first(log_address, postgres_dsn, background, first):
    async with OnRealLog(log_address, postgres_dsn).running() as site:
        declare(site.app, background)
        async with site.projector(), site.worker_on_own_loop(queues=("default",)):
            for wire_name in (first, "correct", "async_to_sync", "async_to_sync", "background", first):
                assert await site.client.call(wire_name, {}, timeout=60) == "Cancelled"


async def test_a_call_whose_handler_blocks_the_connected_loop_names_the_remedy(postgres_dsn, background):
    async with OnRealLog(postgres_dsn, postgres_dsn).running() as site:
        declare(site.app, background)
        async with site.projector(), site.worker_on_own_loop(queues=("default",)):
            assert await site.client.call("correct", {}, timeout=60) == "Cancelled"
            failed = await site.client.wait(await site.client.enqueue("blocking", {}), timeout=60)
            assert "did not respond for 2 s. Nothing was sent" in failed.terminal_cause
            assert "`ctx.sync_client`" in failed.terminal_cause
            assert await site.client.call("correct", {}, timeout=60) == "Cancelled"
            assert len((await site.client.jobs(queue="mail", states=["Cancelled"]).page()).jobs) == 2
