"""A handler that uses `ctx.client` on another event loop than the worker's harms no other job."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync, sync_to_async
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
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.wait(job_id), 0.01)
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

    @app.job("to_thread", retry=ONCE)
    async def in_thread(ctx: JobContext) -> str:
        return await asyncio.to_thread(asyncio.run, use(ctx.client))

    @app.job("sync_to_async", retry=ONCE)
    async def there_and_back(ctx: JobContext) -> str:
        return await sync_to_async(async_to_sync(use), thread_sensitive=False)(ctx.client)

    @app.job("blocking", retry=ONCE)
    async def blocking_the_worker(ctx: JobContext) -> str:
        with ThreadPoolExecutor() as pool:
            return pool.submit(asyncio.run, use(ctx.client)).result()

    @app.job("correct", retry=ONCE)
    async def correct(ctx: StrictContext) -> str:
        return await ctx.step("use", use, ctx.client)


@pytest.mark.parametrize("first", ["asyncio.run", "async_to_sync", "to_thread", "correct"])
async def test_calls_work_on_any_loop_whichever_comes_first(log_address, postgres_dsn, background, first):
    async with OnRealLog(log_address, postgres_dsn).running() as site:
        declare(site.app, background)
        async with site.projector(), site.worker_on_own_loop(queues=("default",)):
            for wire_name in (first, "correct", "async_to_sync", "sync_to_async", "background", first):
                assert await site.client.call(wire_name, {}, timeout=60) == "Cancelled"


@pytest.mark.parametrize("earlier_calls", [0, 1])
async def test_a_call_whose_handler_blocks_the_loop_names_the_remedy(postgres_dsn, background, earlier_calls):
    async with OnRealLog(postgres_dsn, postgres_dsn).running() as site:
        declare(site.app, background)
        async with site.projector(), site.worker_on_own_loop(queues=("default",)):
            for _ in range(earlier_calls):
                assert await site.client.call("correct", {}, timeout=60) == "Cancelled"
            failed = await site.client.wait(await site.client.enqueue("blocking", {}), timeout=60)
            assert failed.state == "DeadLettered"
            assert "did not respond for 2 s. Nothing was sent" in failed.terminal_cause
            assert "`ctx.sync_client`" in failed.terminal_cause
            assert await site.client.call("correct", {}, timeout=60) == "Cancelled"
            assert len((await site.client.jobs(queue="mail").page()).jobs) == earlier_calls + 1


async def test_a_first_call_waits_while_another_handler_blocks_the_loop_for_a_moment(postgres_dsn):
    both_run = threading.Barrier(2, timeout=60)

    async def computes() -> None:
        both_run.wait()
        time.sleep(1.25)  # noqa: ASYNC251  it stands for a computation

    def calls(ctx: JobContext) -> str:
        both_run.wait()
        return asyncio.run(use(ctx.client))

    async with OnRealLog(postgres_dsn, postgres_dsn).running() as site:
        for handler in (calls, computes):
            site.app.job(handler.__name__, retry=ONCE)(handler)
        async with site.projector(), site.worker_on_own_loop(queues=("default",), concurrency=2):
            results = await asyncio.gather(
                site.client.call("calls", {}, timeout=60), site.client.call("computes", {}, timeout=60)
            )
    assert results == ["Cancelled", None]
