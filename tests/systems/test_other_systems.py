"""Tidelog without the calls that macOS and Windows lack. These tests run on Linux."""

import asyncio
import os
import signal
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from tests.cli.running import SECONDS, Installation
from tests.providers.proxy import Proxy

from tidelog import Settings
from tidelog.cli.admin import initialise
from tidelog_postgres.embedded_server import ServerFolder

ON_MACOS = """\
import resource
import time

from tidelog import App

app = App()


@app.job("work")
def work():
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


@app.job("stall", queue="stalls")
def stall():
    end = time.monotonic() + 1
    any(map(end.__lt__, iter(time.monotonic, None)))  # one call into C
"""
ON_WINDOWS = """\
import asyncio
import sys

import tidelog
import tidelog.encryption
import tidelog.log.kafka.log
import tidelog.outbox
from tidelog import App, Settings, TidelogError
from tidelog.testing import Harness, SyncHarness

for name in tidelog.__all__:
    getattr(tidelog, name)
app = App()


@app.job("plain")
def plain(fails: bool):
    assert not fails


async def main():
    async with Harness(app) as h:
        await h.enqueue_many([plain.job(fails=False), plain.job(fails=True)])
        await h.run_until_idle()
        print(*(job.state for job in h.jobs()))
    async with app.client() as client:
        missing = await client.get("a/b")  # after the enqueue, it would wait for an engine
        print(await client.send("greet", queue="greetings", key="async"), missing)


asyncio.run(main())
with SyncHarness(app) as h:
    h.enqueue(plain.job(fails=False))
    assert h.run_due() == 1
print(app.sync_client().send("greet", queue="greetings", key="sync"))
try:
    App(settings=Settings(postgres="embedded:.")).sync_client().get("a/b")
except TidelogError as error:
    print(error)
"""


def on(system, installation):
    variables = {"OTHER_SYSTEM": system, "PYTHONPATH": str(Path(__file__).with_name("other_system"))}
    return replace(installation, variables={**installation.variables, **variables})


@pytest.mark.long
def test_the_roles_and_the_embedded_postgres_run_without_the_calls_of_linux(own_postgres):
    with own_postgres() as folder:
        linux = Installation.at(folder)
        (folder / "shop.py").write_text(ON_MACOS)
        macos = on("macOS", linux)
        # After a crash, another program has the id of the server.
        server = ServerFolder(folder / "postgres")
        server.create()
        (server.data / "postmaster.pid").write_text(f"{os.getpid()}\n")
        with macos.start("up", "shop:app", "--queues", "stalls", "--lease-seconds", "1", "--port", "0") as up:
            up.expect("Dashboard: ")
            with macos.start("worker", "shop:app", "--queues", "default", "--max-memory", "10MB") as worker:
                linux.enqueue("work", "default/a")
                assert linux.ended("default/a")["output"] > 1_024
                assert worker.end() == 5
            linux.enqueue("stall", "stalls/a", None, "--max-attempts", "1")
            assert "a handler held the interpreter lock" in up.expect("sent no heartbeats")
            up.signal(signal.SIGINT)
            assert up.end() == 0, "".join(up.said)
        assert "Traceback" not in "".join(up.said)


async def test_application_clients_and_harness_work_without_the_calls_of_unix(postgres_dsn, tmp_path):
    await initialise(Settings(postgres=postgres_dsn, partitions=1))
    async with Proxy.running(postgres_dsn) as over_tcp:
        environment = (
            os.environ | on("Windows", Installation(tmp_path).having(postgres=over_tcp.dsn)).variables
        )
        run = partial(
            subprocess.run, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=2 * SECONDS
        )
        done = await asyncio.to_thread(run, [sys.executable, "-c", ON_WINDOWS])
    assert done.returncode == 0, done.stderr
    *lines, refusal = done.stdout.splitlines()
    assert lines == ["Succeeded DeadLettered", "greetings/async None", "greetings/sync"]
    assert "needs Linux or macOS" in refusal
    command = run([sys.executable, "-m", "tidelog", "jobs"])
    assert (command.returncode, "need Linux or macOS" in command.stderr) == (2, True), command.stderr
