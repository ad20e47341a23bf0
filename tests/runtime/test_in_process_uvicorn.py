"""`running` and a mounted dashboard under a real uvicorn."""

import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event

import httpx
import pytest
from tests.cli.running import SECONDS, Installation, Process, is_alive
from tests.providers.postgres_pair import running_server
from tests.providers.waiting import wait_until

SITE = """\
import asyncio
import logging
import os
from contextlib import asynccontextmanager
from functools import partial

from fastapi import FastAPI

from tidelog import App, health, running
from tidelog.monitor.app import Access, monitor_app

logging.basicConfig(level="INFO")


async def subscribe():
    while not os.path.exists("down"):
        await asyncio.sleep(0.2)
    raise OSError("the cache is down")


async def cache(_):
    if os.path.exists("down"):
        await subscribe()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(subscribe())
        yield
        task.cancel()


def note(name, event):
    with open(name, "a") as file:
        print(event.job_id, file=file)


app = App(lifespan=cache)
work = app.job("work")(lambda: os.getpid())
for name in ("audit", "alerts"):
    app.observer(name, states=["Succeeded"])(partial(note, name))
monitor = monitor_app(app.settings, authorize=lambda _: Access.of("ann", "all"))


@asynccontextmanager
async def lifespan(api):
    async with running(app, lease_seconds=10) as api.state.jobs, monitor.router.lifespan_context(api):
        yield


api = FastAPI(lifespan=lifespan)
api.mount("/jobs", monitor)
api.get("/health")(lambda: health(app))


@api.get("/work")
async def enqueue(count: int = 1, timeout: float = 60):
    return await api.state.jobs.enqueue_many([work.job() for _ in range(count)], timeout=timeout)
"""
STARTED = "Application startup complete"


@contextmanager
def serving(folder, dsn, port, *options):
    (folder / "web.py").write_text(SITE, encoding="utf-8")
    variables = Installation.at(folder).having(log=dsn, postgres=dsn).variables
    arguments = "web:api", f"--port={port}", *options
    with (
        Process.start(arguments, folder, variables, "uvicorn") as server,
        httpx.Client(
            base_url=f"http://127.0.0.1:{port}", timeout=2 * SECONDS, headers={"Connection": "close"}
        ) as browser,
    ):
        server.expect("Uvicorn running")
        yield server, browser


@contextmanager
def open_streams(browser):
    with browser.stream("GET", "/jobs/?_live=1") as tab, browser.stream("GET", "/jobs/api/v1/events") as feed:
        assert all("text/event-stream" in each.headers["content-type"] for each in (tab, feed))
        yield


@pytest.mark.parametrize("cause", ["signal", "limit"])
def test_open_streams_do_not_keep_the_server_from_stopping(tmp_path, postgres_dsn, free_port, cause):
    with (
        serving(tmp_path, postgres_dsn, free_port, "--limit-max-requests=3") as (server, browser),
        open_streams(browser),
    ):
        if cause == "signal":
            server.signal(signal.SIGTERM)
        else:
            with suppress(httpx.TransportError):
                for _ in range(3):
                    browser.get("/health")
        server.expect("Application shutdown complete", SECONDS)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("own_postgres")
def test_four_processes_on_a_small_postgres(tmp_path, free_port):
    ids, has_reloaded = [], Event()

    def enqueue(**parameters):
        ids.extend(browser.get("/work", params=parameters).raise_for_status().json())

    def finish():
        succeeded = "SELECT count(*) FROM tidelog.jobs WHERE state = 'Succeeded'"
        wait_until(lambda: postgres.sql(succeeded) == [(len(ids),)])
        wait_until(lambda: not problems())

    def problems():
        return browser.get("/health").json()["problems"]

    def leaders():
        return list(map(int, re.findall(r"Process (\d+) leads", "".join(server.said))))

    def trickle():
        while not has_reloaded.wait(0.05):
            enqueue(timeout=3)

    keeps_frozen = "--timeout-worker-healthcheck=45"  # by default, uvicorn kills it before it can wake up
    with running_server() as postgres:
        postgres.sql("ALTER SYSTEM SET max_connections = 40")
        postgres.stop()
        postgres.start()
        with (
            serving(tmp_path, postgres.dsn, free_port, "--workers=4", keeps_frozen) as (server, browser),
            ThreadPoolExecutor(8) as pool,
        ):
            for _ in range(4):
                server.expect(STARTED)
            list(pool.map(lambda _: enqueue(count=100), range(30)))
            finish()
            assert len(leaders()) == 1
            assert postgres.sql("SELECT count(DISTINCT output::text) FROM tidelog.jobs") == [(4,)]

            enqueue(count=500)
            os.kill(leaders()[-1], signal.SIGKILL)
            server.expect(STARTED)
            finish()

            os.kill(frozen := leaders()[-1], signal.SIGSTOP)
            try:
                enqueue(count=100)
                finish()
            finally:
                os.kill(frozen, signal.SIGCONT)
            assert len(set(leaders())) == 3

            postgres.stop()
            wait_until(lambda: "Postgres" in problems().get("worker", ""))
            postgres.start()
            enqueue(count=100)
            finish()
            hosts = (
                "SELECT DISTINCT left(member, -32) FROM tidelog_log.groups, tidelog_log.living_members(id)"
            )
            wait_until(lambda: len(postgres.sql(hosts)) == 1)

            (tmp_path / "down").touch()
            wait_until(lambda: all("cache is down" in problems().get("worker", "") for _ in range(20)))
            enqueue(count=100)
            (tmp_path / "down").unlink()
            finish()

            old = re.findall(r"Started server process \[(\d+)", "".join(server.said))
            with open_streams(browser):
                trickling = pool.submit(trickle)
                server.signal(signal.SIGHUP)
                try:
                    wait_until(lambda: not any(map(is_alive, map(int, old))), 2 * SECONDS)
                finally:
                    has_reloaded.set()
                trickling.result()
            finish()
            wait_until(
                lambda: all(
                    set((tmp_path / name).read_text().split()) == set(ids) for name in ("audit", "alerts")
                )
            )
            server.signal(signal.SIGTERM)
            assert server.end() == 0
        assert "too many clients" not in (postgres.data / "log").read_text()
