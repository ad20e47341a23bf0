"""`App(lifespan=...)`: entered before the first job, left after the last one, in each worker process."""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from tests.cli.running import Installation, is_alive
from tests.providers.waiting import wait_until

from tidelog import App, JobContext
from tidelog.cli.exits import ExitCode
from tidelog.roles.worker.lifespan import Lifespan, LifespanFailed
from tidelog.testing import Harness


class Pool:
    def __init__(self) -> None:
        self.steps: list[str] = []


pools: list[Pool] = []


@asynccontextmanager
async def lifespan(_: App) -> AsyncIterator[Pool]:
    pool = Pool()
    pools.append(pool)
    async with asyncio.TaskGroup():  # must be left in the task that entered it
        pool.steps.append("open")
        yield pool
        pool.steps.append("close")


app = App(lifespan=lifespan)


@app.job("on-loop")
async def on_loop(ctx: JobContext[Pool]) -> None:
    await asyncio.sleep(60)
    ctx.state.steps.append("on-loop")


@app.job("in-thread")
def in_thread(ctx: JobContext[Pool]) -> None:
    ctx.state.steps.append("in-thread")


async def test_handlers_share_what_the_lifespan_yields() -> None:
    async with Harness(app) as h:
        await h.enqueue(on_loop.job())
        await h.enqueue(in_thread.job())
        await h.run_until_idle()
    assert pools.pop().steps == ["open", "in-thread", "on-loop", "close"]
    mine = Pool()
    async with Harness(app, state=mine) as h:
        await h.enqueue(in_thread.job())
        await h.run_due()
    assert (mine.steps, pools) == (["in-thread"], [])


async def test_a_lifespan_that_hangs_is_cancelled(caplog: pytest.LogCaptureFixture) -> None:
    cancelled: list[str] = []

    @asynccontextmanager
    async def hangs(where: str) -> AsyncIterator[None]:
        try:
            if where == "entering":
                await asyncio.Event().wait()
            yield
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.append(where)
            raise

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01), Lifespan(hangs("entering")):
            pytest.fail("entered")
    with pytest.raises(LifespanFailed, match="did not end within"):
        async with Lifespan(hangs("leaving"), leave_seconds=0.01):
            pass
    with pytest.raises(ValueError, match="the reason"), caplog.at_level(logging.ERROR):
        async with Lifespan(hangs("leaving"), leave_seconds=0.01):
            raise ValueError("the reason")
    assert "did not end within 0.01 s" in caplog.text
    assert cancelled == ["entering", "leaving", "leaving"]


RESOURCES = """\
import asyncio
import os
from contextlib import asynccontextmanager
from pathlib import Path

from tidelog import App


def log(step):
    with open("steps", "a") as file:
        print(os.getpid(), step, file=file)


async def keep_alive():
    while not Path("lost").exists():
        await asyncio.sleep(0.01)
    raise ConnectionError("the connection was lost")


@asynccontextmanager
async def lifespan(app):
    if Path("down").exists():
        raise ConnectionError("the database is down")
    async with asyncio.TaskGroup() as group:
        log("open")
        task = group.create_task(keep_alive())
        yield
        task.cancel()
        log("close")


app = App(lifespan=lifespan)


@app.job("work", queue="lifespans")
async def work() -> None:
    log("begin")
    while not Path("stopping").exists():
        await asyncio.sleep(0.01)
    log("end")
"""


def steps(installation: Installation) -> dict[str, list[str]]:
    """The steps of each process."""
    found: dict[str, list[str]] = {}
    for line in (installation.folder / "steps").read_text(encoding="utf-8").splitlines():
        pid, step = line.split()
        found.setdefault(pid, []).append(step)
    return found


def test_each_worker_process_has_a_lifespan(running: Installation, tmp_path: Path) -> None:
    installation, file = replace(running, folder=tmp_path), tmp_path.joinpath
    file("resources.py").write_text(RESOURCES, encoding="utf-8")
    file("down").touch()
    two = ("worker", "resources:app", "--processes", "2")
    with installation.start(*two) as worker:
        worker.expect("The lifespan of the application failed: ConnectionError: the database is down")
        assert worker.end() == ExitCode.UNREACHABLE
    file("down").unlink()
    file("steps").touch()
    with installation.start(*two, "--concurrency", "1") as worker:
        for key in "ab":
            installation.enqueue("work", f"lifespans/{key}")
        wait_until(lambda: [all_of[1:] for all_of in steps(installation).values()] == [["begin"]] * 2)
        pids = list(map(int, steps(installation)))
        os.kill(pids[0], signal.SIGTERM)  # systemd signals the children too
        worker.expect("waiting up to")
        worker.signal(signal.SIGTERM)
        worker.expect("waiting up to")
        file("stopping").touch()
        assert worker.end() == 0
        assert not any(map(is_alive, pids))
    assert list(steps(installation).values()) == [["open", "begin", "end", "close"]] * 2
    assert "".join(worker.said).count("Received SIGTERM") == 1
    with installation.start("worker", "resources:app") as worker:
        worker.expect("serves")
        file("lost").touch()
        worker.expect("ConnectionError: the connection was lost")
        assert worker.end() == ExitCode.UNREACHABLE
