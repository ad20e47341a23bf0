"""An application with an event loop of its own waits for jobs in a `SyncHarness`."""

import asyncio
import gc
import inspect
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress

import pytest
from asgiref.sync import sync_to_async
from fastapi import FastAPI
from fastapi.testclient import TestClient

from tidelog import App, JobContext, Retry
from tidelog.testing import SyncHarness
from tidelog.testing.caller import CallerThread

app = App()
eager_or_not = pytest.mark.parametrize("eager", [False, True], ids=["lazy", "eager"])


@app.job("double", retry=Retry(2, [60]))
async def double(ctx: JobContext, n: int) -> int:
    if ctx.attempt == 1:
        raise ConnectionError
    return 2 * n


@asynccontextmanager
async def lifespan(api):
    async with app.client() as api.state.jobs:
        yield


api = FastAPI(lifespan=lifespan)


@api.post("/double")
async def route() -> int:
    return await api.state.jobs.call(double.job(2), timeout=600)


def run(coroutine):
    """`asyncio.run`, without changing the current loop of the thread."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        return runner.run(coroutine)


async def call(app, *jobs):
    async with app.client() as client, asyncio.timeout(60):
        return await asyncio.gather(*(client.call(job, timeout=600) for job in jobs))


@eager_or_not
@pytest.mark.parametrize("steps", ["post", "run_due post", "post run_due post"])
def test_a_route_of_fastapi_waits_for_a_job(steps, eager):
    with SyncHarness(app, eager=eager) as h, TestClient(api) as browser:
        for step in steps.split():
            if step == "run_due":
                h.run_due()
            else:
                assert browser.post("/double").json() == 4


@eager_or_not
def test_each_wait_may_use_a_new_loop(eager):
    with SyncHarness(app, eager=eager) as h:
        assert run(call(app, double.job(1))) == [2]
        assert h.call(double.job(2), timeout=600) == 4
        assert run(call(app, double.job(3))) == [6]


@eager_or_not
def test_calls_are_sent_while_jobs_run_for_other_calls(eager):
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with SyncHarness(app, eager=eager):
            assert run(call(app, *map(double.job, range(200)))) == list(range(0, 400, 2))
    finally:
        sys.setswitchinterval(interval)


@eager_or_not
def test_handlers_need_not_wait_for_the_thread_of_the_test(eager):
    app = App()
    plain = app.job("plain")(lambda: 1)

    @app.job("orm")
    async def orm() -> int:
        return await sync_to_async(lambda: 2)()

    with SyncHarness(app, eager=eager):
        assert run(call(app, plain.job(), orm.job())) == [1, 2]


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_a_failure_reaches_the_waiting_loop_and_the_harness_continues(error):
    app = App()

    @app.job("fail", retry=Retry(1))
    def fail() -> None:
        raise error

    async def wait():
        async with app.client() as client:
            with pytest.raises(error):
                await client.call(fail.job())

    one = app.job("one")(lambda: 1)
    with SyncHarness(app, raise_failures=True) as h:
        run(wait())
        assert h.call(one.job()) == 1


def test_a_handler_may_block_its_loop_while_another_loop_enqueues():
    app = App()
    one = app.job("one")(lambda: 1)

    async def enqueue():
        async with app.client() as client:
            return await client.enqueue(one.job())

    @app.job("block")
    async def block() -> str:
        return pool.submit(run, enqueue()).result(60)

    with ThreadPoolExecutor(1) as pool, SyncHarness(app, raise_failures=True) as h:
        assert h.result(h.call(block.job())) == 1


def test_a_call_that_is_cancelled_before_it_begins_is_closed():
    caller, may_go_on, never_begun = CallerThread(), threading.Event(), asyncio.sleep(0)

    async def cancel_it():
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await caller.host(never_begun)

    caller.loop.call_soon_threadsafe(may_go_on.wait)
    run(cancel_it())
    may_go_on.set()
    caller.wait(asyncio.sleep(0))
    caller.close(60)
    gc.collect()
    assert inspect.getcoroutinestate(never_begun) == inspect.CORO_CLOSED  # or Python would warn
