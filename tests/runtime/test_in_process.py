"""`running` runs Tidelog inside an application, and leaves the process to that application."""

import asyncio
import gc
import logging
import signal
from contextlib import asynccontextmanager
from uuid import uuid4

import asyncpg
import httpx
import psutil
import pytest
from tests.cli.running import SECONDS, Installation, Process
from tests.providers.waiting import wait_until

from tidelog import (
    App,
    BadObserver,
    DefinitionError,
    JobContext,
    ObserverContext,
    Settings,
    TidelogError,
    running,
)
from tidelog.monitor.security.access import AccessFile
from tidelog.testing import Harness


@pytest.fixture
def settings(postgres_dsn, tmp_path):
    access = str(tmp_path / "access.toml")
    return Settings(
        log=postgres_dsn, postgres=postgres_dsn, store=str(tmp_path), partitions=1, monitor_access=access
    )


def state_of_process():
    loggers = [logging.getLogger(name) for name in ("", "tidelog", "uvicorn.error", "uvicorn.access")]
    return (
        [signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM)],
        [(each.level, each.propagate, list(each.handlers)) for each in loggers],
        gc.get_threshold(),
    )


def ports():
    return [each.laddr.port for each in psutil.Process().net_connections() if each.status == "LISTEN"]


@pytest.mark.main_path
async def test_handlers_and_observers_share_a_pool_with_the_application(settings, monkeypatch):
    loop, observed, ends = asyncio.get_running_loop(), asyncio.Queue(), []

    @asynccontextmanager
    async def lifespan(_):
        async with asyncpg.create_pool(settings.postgres, min_size=1, max_size=1) as pool:
            yield pool
        ends.append("lifespan")

    monkeypatch.setattr(gc, "freeze", lambda: ends.append("freeze"))
    app = App(settings, lifespan=lifespan)
    has_begun = asyncio.Event()

    @app.job("query")
    async def query(ctx: JobContext[asyncpg.Pool]) -> bool:
        return await ctx.state.fetchval("SELECT true") and asyncio.get_running_loop() is loop

    @app.job("slow")
    async def slow() -> None:
        has_begun.set()
        await asyncio.sleep(0.3)
        ends.append("job")

    @app.observer("audit", states=["Succeeded"], shared_loop=True)
    async def audit(ctx: ObserverContext[asyncpg.Pool]) -> None:
        observed.put_nowait(await ctx.state.fetchval("SELECT $1::text", (await ctx.job()).wire_name))

    before = state_of_process(), ports()
    async with asyncio.timeout(SECONDS), running(app) as client:
        assert (await client.call(query.job()), await observed.get()) == (True, "query")
        assert (state_of_process(), ports()) == before
        await client.enqueue(slow.job())
        await has_begun.wait()
    assert (ends, state_of_process()) == (["job", "lifespan"], before[0])


async def test_a_failure_is_raised_at_the_start_and_later_restarts_the_roles(settings, caplog):
    starts, crash = [], asyncio.Event()

    async def background():
        await crash.wait()
        crash.clear()
        raise OSError("the feed is gone")

    @asynccontextmanager
    async def lifespan(_):
        starts.append(len(starts))
        if len(starts) == 1:
            raise OSError("no feed yet")
        async with asyncio.TaskGroup() as group:
            task = group.create_task(background())
            yield len(starts)
            task.cancel()

    app = App(settings, lifespan=lifespan)

    @app.job("start")
    async def start(ctx: JobContext[int]) -> int:
        return ctx.state

    with pytest.raises(TidelogError, match="no feed yet"):
        async with running(app):
            pass
    async with running(app) as client:
        assert await client.call(start.job(), timeout=SECONDS) == 2
        crash.set()
        await asyncio.to_thread(wait_until, lambda: "It restarts in 1 s" in caplog.text)
        assert await client.call(start.job(), timeout=SECONDS) == 3
    assert "the feed is gone" in caplog.text


async def test_only_the_worker_runs_beside_another_process_and_serves_the_dashboard(settings, free_port):
    web, rest = App(settings), App(settings)
    mail = web.job("mail", queue="mail")(lambda: "sent")
    rest.job("other")(lambda: None)
    with pytest.raises(TidelogError, match="tidelog init"):
        async with running(web, only_worker=True):
            pass
    before = state_of_process()
    async with running(rest), running(web, only_worker=True, port=free_port) as client:
        assert await client.call(mail.job(), timeout=SECONDS) == "sent"
        await asyncio.to_thread(wait_until, lambda: free_port in ports())
        async with httpx.AsyncClient(timeout=SECONDS) as browser:
            token = AccessFile(settings.monitor_access).add_token("ann", "view", None)
            page = await browser.get(
                f"http://127.0.0.1:{free_port}/", headers={"Authorization": f"Bearer {token}"}
            )
            assert page.is_success
    assert state_of_process() == before


async def test_on_kafka_a_chunk_serves_the_members_of_a_batch_and_a_schedule(kafka, settings):
    changes = {"log": f"kafka://{kafka.address}", "prefix": f"running-{uuid4().hex}"}
    app, sizes, ticked = App(settings.model_copy(update=changes)), [], asyncio.Event()

    @app.chunk("double", size=5, wait=1)
    async def double(number: list[int]) -> list[int]:
        sizes.append(len(number))
        if -1 in number:
            ticked.set()
        return [2 * each for each in number]

    @app.job("total")
    async def total(ctx: JobContext) -> int:
        return sum([member.output_value async for member in ctx.members()])

    app.schedule("default/tick", "* * * * * *", double.job(-1))
    async with asyncio.timeout(SECONDS), running(app) as client:
        async with client.batch(total.job()) as batch:
            await batch.enqueue_many(map(double.job, range(50)))
        assert await client.result(batch.job_id, timeout=SECONDS) == 2 * sum(range(50))
        await ticked.wait()
    assert max(sizes) == 5


@pytest.mark.parametrize("name", ["processes", "hard_timeout", "max_memory", "reload"])
async def test_options_that_need_a_supervisor_are_refused(name):
    with pytest.raises(DefinitionError, match=f"{name} needs a supervisor.*Run `tidelog worker`"):
        async with running(App(), **{name: 2}):
            pass


async def test_a_harness_takes_the_place_of_all_roles_and_has_the_state_for_observers():
    seen = []

    async def lifespan(_):
        yield "pool"

    app = App(lifespan=lifespan)
    work = app.job("work")(lambda: 1)
    for name, is_shared in (("shared", True), ("own", False)):

        @app.observer(name, states=["Succeeded"], shared_loop=is_shared)
        async def note(ctx: ObserverContext) -> None:
            seen.append((ctx.observer_id, getattr(ctx, "state", None)))

    async with Harness(app), running(app) as client:
        assert await client.call(work.job()) == 1
    assert seen == [("shared", "pool"), ("own", None)]


def test_a_source_without_kafka_is_refused_before_a_log_is_created(tmp_path):
    installation, folder = Installation.at(tmp_path), tmp_path / ".tidelog"
    source = 'from tidelog import App\napp = App()\napp.job("ship", source="orders")(lambda order: None)'
    (tmp_path / "orders.py").write_text(source, encoding="utf-8")
    with installation.start("up", "orders:app") as up:
        up.expect("needs the log in Kafka")
    app = App(Settings(postgres=f"embedded:{folder}"))
    app.job("ship", source="orders")(lambda _: None)
    with pytest.raises(DefinitionError, match="needs the log in Kafka"):
        asyncio.run(running(app).__aenter__())
    assert not list(tmp_path.rglob("PG_VERSION"))


def test_a_plain_observer_cannot_share_the_loop():
    with pytest.raises(BadObserver, match="async def"):
        App().observer("plain", shared_loop=True)(lambda _: None)


API = """\
import asyncio
import os
import sys
from contextlib import asynccontextmanager

from fastapi import FastAPI

from tidelog import App, ObserverContext, running

RELEASE = "first"


async def state(_):
    yield "pool"


app = App(lifespan=state)


@app.job("nap")
async def nap(seconds: float) -> list[object]:
    print("napping", seconds, file=sys.stderr)
    await asyncio.sleep(seconds)
    print("rested", seconds, file=sys.stderr)
    return [RELEASE, os.getpid()]


@app.observer("audit", states=["Succeeded"], start="beginning", shared_loop=True)
async def audit(ctx: ObserverContext) -> None:
    print("observed with", ctx.state, file=sys.stderr)


@asynccontextmanager
async def lifespan(api):
    async with running(app, concurrency=1) as api.state.jobs:
        yield


api = FastAPI(lifespan=lifespan)


@api.get("/")
async def naps(count: int = 1, seconds: float = 0, wait: bool = True):
    ids = await api.state.jobs.enqueue_many([nap.job(seconds) for _ in range(count)], timeout=60)
    return [(await api.state.jobs.wait(each, timeout=60)).output_value for each in ids if wait]
"""


@pytest.mark.long
@pytest.mark.parametrize("option", ["--workers=2", "--reload"])
def test_under_uvicorn(own_postgres, free_port, option):
    def get(**parameters):
        return httpx.get(f"http://127.0.0.1:{free_port}/", params=parameters, timeout=2 * SECONDS).json()

    with own_postgres() as folder:
        (folder / "api.py").write_text(API, encoding="utf-8")
        installation = Installation.at(folder)
        arguments = "api:api", f"--port={free_port}", option
        with Process.start(arguments, folder, installation.variables, "uvicorn") as server:
            server.expect("Application startup complete")
            if option == "--reload":
                assert get()[0][0] == "first"
                (folder / "api.py").write_text(API.replace('"first"', '"second"'), encoding="utf-8")
                server.expect("Application startup complete")
                assert get()[0][0] == "second"
            else:
                server.expect("Application startup complete")
                wait_until(lambda: len({pid for _, pid in get(count=4, seconds=0.2)}) == 2)
            wait_until(lambda: "observed with pool\n" in server.said)
            get(seconds=2, wait=False)
            server.expect("napping 2")
            server.stop()
            assert "rested 2.0\n" in server.said


def test_tidelog_observe_enters_the_lifespan_for_an_observer_that_shares_the_loop(tmp_path, postgres_dsn):
    (tmp_path / "api.py").write_text(API, encoding="utf-8")
    installation = Installation.at(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn)
    app = App(Settings(log=postgres_dsn, postgres=postgres_dsn, store=str(tmp_path)))

    async def run_a_job():
        async with running(app) as client:
            await client.call(work.job(), timeout=SECONDS)

    work = app.job("work")(lambda: None)
    asyncio.run(run_a_job())
    with installation.start("observe", "api:app") as observer:
        observer.expect("observed with pool")
        observer.stop()
