"""Roles as processes: signals, hanging and blocking handlers, restarts."""

import asyncio
import gc
import json
import os
import re
import select
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
from tests.cli.running import SECONDS, SHOP, Installation, Process, begin, is_alive
from tests.providers.waiting import wait_until

from tidelog.cli.exits import ExitCode
from tidelog.runtime.roles import Role, on_own_loop


def test_a_handler_that_blocks_the_event_loop_affects_no_other_role(installation: Installation) -> None:
    release = installation.folder / "release"
    with installation.start("up", "shop:app", "--lease-seconds", "5", "--no-monitor") as process:
        process.expect("Tidelog is up")
        begin(installation, "block", release=str(release))
        # The worker renews the lease, the engine replies, and the projector shows it.
        wait_until(lambda: installation.events("naps/block", "--from-log").count("lease_renewed") >= 3)
        assert installation.job("naps/block")["state"] == "Leased"
        process.signal(signal.SIGTERM)
        process.expect("for 1 running job to finish")
        release.touch()
        assert process.end() == 0
    assert installation.job("naps/block")["state"] == "Succeeded"


PRINTING = """\
from tidelog import App

app = App()


@app.job("say", queue="prints")
def say() -> None:
    print("hello from the handler")
"""


@pytest.mark.new_interpreters
@pytest.mark.parametrize("options", [(), ("--processes", "2")])
def test_what_a_handler_prints_reaches_a_pipe_at_once(
    installation: Installation, options, monkeypatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    (installation.folder / "printing.py").write_text(PRINTING, encoding="utf-8")
    with installation.start("engine"), installation.start("worker", "printing:app", *options) as worker:
        installation.enqueue("say", "prints/k", None, "--timeout", str(SECONDS))
        wait_until(lambda: "succeeded" in installation.events("prints/k", "--from-log"))
        assert select.select([worker.popen.stdout], [], [], 0)[0]
        assert worker.popen.stdout.readline() == "hello from the handler\n"


PARENTS = """\
import multiprocessing
import time
from pathlib import Path

from tidelog import App, ObserverContext

app = App()
fork = multiprocessing.get_context("fork")


def end_children(name):
    children = [fork.Process(target=time.sleep, args=(60,)) for _ in range(20)]
    for child in children:
        child.start()
        child.terminate()
        child.join(30)
    with fork.Pool(2) as pool:
        pool.map(abs, range(4))
    Path(name + ".part").write_text(str({child.exitcode for child in children}))
    Path(name + ".part").rename(name)


@app.job("family", queue="families")
def family() -> None:
    end_children("job")


@app.observer("families", types=["enqueued"])
def observe_family(ctx: ObserverContext) -> None:
    end_children("observer")
"""
"""Handlers that start child processes and terminate them."""


def test_a_handler_may_terminate_its_child_processes(installation: Installation) -> None:
    (installation.folder / "parents.py").write_text(PARENTS, encoding="utf-8")
    with (
        installation.start("engine"),
        installation.start("worker", "parents:app") as worker,
        installation.start("observe", "parents:app") as observe,
    ):
        observe.expect("starts partitions")
        installation.enqueue("family", "families/k")
        for role, name in ((worker, "job"), (observe, "observer")):
            wait_until((installation.folder / name).exists)
            assert (installation.folder / name).read_text(encoding="utf-8") == "{-15}"
            assert role.popen.poll() is None, role.said
            role.stop()
            assert "".join(role.said).count("SIGTERM") == 1, "a child's signal reached its parent"


LIFESPAN = """\
from contextlib import asynccontextmanager


@asynccontextmanager
async def lifespan(app):
    async with app.client() as client:
        yield client
        await client.enqueue("work", key="last")


app = App(lifespan=lifespan)
"""


@pytest.mark.new_interpreters
def test_up_logs_json_returns_late_jobs_and_leaves_the_lifespan_while_the_engine_runs(installation) -> None:
    """Jobs are returned even if their handler ignores its cancellation."""
    (installation.folder / "shop.py").write_text(SHOP.replace("app = App()\n", LIFESPAN), encoding="utf-8")
    with installation.start("up", "shop:app", "--grace-seconds", "0.1", "--log-format", "json") as process:
        process.expect("Tidelog is up")
        installation.enqueue("greet", "greetings/k", {"name": "\x1b[31mred"}, "--max-attempts", "1")
        failed = json.loads(process.expect("will not be retried"))
        begin(installation, "nap", seconds=3600)
        begin(installation, "stubborn")
        process.signal(signal.SIGTERM)
        assert process.end() == 0
    for job_id in ("naps/nap", "naps/stubborn", "default/last"):
        assert installation.job(job_id)["state"] == "Scheduled"
    assert "restart the workers if you changed their code, then run `tidelog requeue" in failed["message"]
    expected = {"level": "ERROR", "job_id": "greetings/k", "queue": "greetings", "wire_name": "greet"}
    assert expected.items() <= failed.items()
    assert "raise ValueError" in failed["exception"]
    assert all(isinstance(json.loads(line), dict) for line in process.said)
    assert "".join(process.said).count("Traceback") == 1


@pytest.mark.long
def test_a_worker_with_too_many_hanging_handlers_exits(installation: Installation) -> None:
    with (
        installation.start("engine"),
        installation.start("worker", "shop:app", "--queues", "hangs", "--concurrency", "16") as worker,
    ):
        for number in range(16):
            installation.enqueue("hang", f"hangs/{number}")
        worker.expect("tidelog: 16 handlers do not stop after their timeout: ")
        assert worker.end() == ExitCode.HANGING


def test_a_worker_exits_although_a_handler_blocks_its_event_loop() -> None:
    script = """if True:
        import asyncio, concurrent.futures, threading, time
        from tidelog.cli.roles import _exit_at_once
        from tidelog.runtime.worker_role import give_up_if_blocked
        from tidelog.roles.worker.driver.driver import WorkerHangs

        async def main():
            ended = concurrent.futures.Future()
            loop = asyncio.get_running_loop()
            ended.add_done_callback(lambda ended: give_up_if_blocked(loop, _exit_at_once, ended, seconds=0.1))
            threading.Thread(target=ended.set_exception, args=[WorkerHangs("it hangs")]).start()
            time.sleep(1_000_000)

        asyncio.run(main())
    """
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=SECONDS, check=False
    )
    assert (done.returncode, done.stderr) == (4, "tidelog: it hangs\n")


def test_a_second_signal_stops_now(installation: Installation) -> None:
    with installation.start("up", "shop:app", "--grace-seconds", "3600") as process:
        process.expect("Tidelog is up")
        begin(installation, "nap", seconds=3600)
        process.signal(signal.SIGINT)
        process.expect("Stopping after running work has finished.")
        process.signal(signal.SIGINT)
        process.expect("Stopping now.")
        assert process.end() == 128 + signal.SIGINT


def worker_processes(worker: Process, count: int) -> list[int]:
    """The ids of the processes that a worker with `--processes` has started, from their log."""
    return [
        int(found[1])
        for _ in range(count)
        if (found := re.search(r"Worker \S+?-(\d+)-[0-9a-f]{12} serves", worker.expect("serves")))
    ]


def test_worker_processes_are_restarted_and_end_after_their_parent_was_killed(running: Installation) -> None:
    lease = ("--lease-seconds", "1")  # the claim of the killed process may get the job
    with running.start("worker", "shop:app", "--processes", "2", "--queues", "exits", *lease) as worker:
        first, second = worker_processes(worker, 2)
        os.kill(first, signal.SIGKILL)
        worker.expect("was killed by signal 9")
        [third] = worker_processes(worker, 1)
        running.enqueue("exit", "exits/exit")
        worker.expect("ended with exit code 0")
        [fourth] = worker_processes(worker, 1)
        assert "Traceback" not in "".join(worker.said)
        worker.signal(signal.SIGSTOP)  # the job may run again, and another process be started for it
        children = [child.pid for child in psutil.Process(worker.popen.pid).children()]
        worker.signal(signal.SIGKILL)
        worker.end()
        wait_until(lambda: not any(map(is_alive, (second, third, fourth, *children))))


def test_worker_processes_that_cannot_start_end_their_parent(running: Installation) -> None:
    with running.start("worker", "shop:app", "--processes", "2", "--queues", "no queue") as worker:
        assert worker.end() == 2
        assert "Traceback" not in "".join(worker.said)


@asynccontextmanager
async def failing() -> AsyncIterator[Role]:
    async def fail(_stop: asyncio.Event) -> None:
        raise RuntimeError("by design")

    yield fail


async def test_the_error_of_a_role_is_raised_once_and_not_logged() -> None:
    logged: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
    with pytest.raises(RuntimeError, match="by design"):
        async with on_own_loop("role", failing) as role:
            await role(asyncio.Event())
    gc.collect()
    assert not logged


@pytest.mark.parametrize("command", [("engine",), ("up", "shop:app", "--no-monitor")])
def test_an_engine_that_cannot_write_its_store_exits_before_it_joins(
    command: tuple[str, ...], postgres_dsn: str, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(SHOP, encoding="utf-8")
    (tmp_path / "file").touch()
    store = str(tmp_path / "file" / "store")
    site = Installation(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn, partitions="1", store=store)
    with site.start(*command) as process:
        assert store in process.expect("TIDELOG_STORE")
        assert process.end() == 2
    assert "Engine started" not in "".join(process.said)
