"""The most connections that each role holds under load, with the log in Postgres."""

import asyncio
import os
import socket
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack
from itertools import cycle, islice

import asyncpg
import httpx
import typer

from bench.installation import roomy_postgres, running
from tidelog import App, Client, Settings
from tidelog.log.topics import Topics
from tidelog.monitor.security.access import AccessFile

_QUEUES = [f"q{number}" for number in range(24)]
_CALLERS = 50
_READERS = 20
_ROUTES = ["jobs", "queues", "workers", "statistics", "failures", "partitions", "observers", "problems"]
_START_SECONDS = 60
_COUNT = "SELECT application_name, count(*) FROM pg_stat_activity WHERE application_name <> '' GROUP BY 1"

app = App()


@app.job("nothing")
async def nothing() -> None:
    """Do nothing."""


def _named(dsn: str, name: str) -> str:
    separator = "&" if "?" in dsn else "?"
    return f"{dsn}{separator}application_name={name}"


async def _call(client: Client, jobs: int) -> None:
    for queue in islice(cycle(_QUEUES), jobs):
        job_id = await client.enqueue(nothing.job(), queue=queue, timeout=_START_SECONDS)
        await client.get(job_id)
        await client.wait(job_id, timeout=_START_SECONDS)


async def _read_the_monitor(port: int, token: str, has_answered: asyncio.Event) -> None:
    started_by = time.monotonic() + _START_SECONDS
    headers = {"Authorization": f"Bearer {token}"}
    async with httpx.AsyncClient(headers=headers, trust_env=False, timeout=60) as browser:
        for route in cycle(_ROUTES):
            try:
                answer = await browser.get(f"http://127.0.0.1:{port}/api/v1/{route}")
                answer.raise_for_status()
                has_answered.set()
            except httpx.ConnectError:
                if time.monotonic() > started_by:
                    raise
                await asyncio.sleep(0.1)


async def _count(dsn: str, peaks: Counter[str]) -> None:
    connection = await asyncpg.connect(dsn)
    try:
        while True:
            for name, count in await connection.fetch(_COUNT):
                peaks[name] = max(peaks[name], count)
            await asyncio.sleep(0.05)
    finally:
        await connection.close()


async def _measure(commands: Sequence[Sequence[str]], port: int, jobs: int) -> Counter[str]:
    """Run each command in a process, and return the peaks by its name. The monitor listens on `port`."""
    peaks: Counter[str] = Counter()
    async with roomy_postgres() as (dsn, folder), AsyncExitStack() as roles:
        variables = os.environ | {"TIDELOG_POSTGRES": dsn}
        init = await asyncio.create_subprocess_exec(sys.executable, "-m", "tidelog", "init", env=variables)
        await init.wait()
        access = f"{folder}/monitor.toml"
        token = AccessFile(access).add_token("reader", "view", None)
        for arguments in commands:
            address = _named(dsn, arguments[0])
            own = {"TIDELOG_POSTGRES": address, "TIDELOG_MONITOR_ACCESS": access}
            await roles.enter_async_context(running(arguments, address, Topics(), folder, **own))
        settings = Settings(postgres=_named(dsn, "client"))
        async with App(settings).client() as client, asyncio.TaskGroup() as group:
            beside = [group.create_task(_count(dsn, peaks))]
            has_answered = asyncio.Event()
            beside += [
                group.create_task(_read_the_monitor(port, token, has_answered)) for _ in range(_READERS)
            ]
            await has_answered.wait()
            await asyncio.gather(*(_call(client, jobs // _CALLERS) for _ in range(_CALLERS)))
            for task in beside:
                task.cancel()
    return peaks


def main(jobs: int = 4_000) -> None:
    """Let fifty callers enqueue, read and await jobs in 24 queues, beside twenty readers of the API."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    handlers = ["bench.connections:app", "--weights", ",".join(f"{queue}=1" for queue in _QUEUES)]
    monitor = ["monitor", "--port", str(port)]
    together = [["up", *handlers, "--no-monitor"], monitor]
    apart = [["engine"], ["projector"], ["worker", *handlers], monitor]
    for commands in (together, apart):
        peaks = asyncio.run(_measure(commands, port, jobs))
        typer.echo(", ".join(f"{name}: {count}" for name, count in peaks.most_common()))


if __name__ == "__main__":
    typer.run(main)
