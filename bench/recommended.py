"""The connections of the recommended installation, before and during a rolling deploy."""

import asyncio
import os
import random
import socket
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack
from itertools import cycle
from tempfile import mkdtemp

import asyncpg
import httpx
import typer

from bench.installation import roomy_postgres, running
from tidelog import App, Client, ObserverContext, Settings, StrictContext
from tidelog.log.topics import Topics
from tidelog.monitor.security.access import AccessFile

_VISITORS = 8
_PAGES = ["/", "/jobs", "/queues", "/workers"]
_SECONDS = 20
_START_SECONDS = 60
_COUNT = """
SELECT application_name, count(*) FROM pg_stat_activity WHERE application_name IN ('up', 'web') GROUP BY 1
"""

app = App()


@app.job("mail", queue="mail")
async def mail() -> None:
    """Wait for a service."""
    await asyncio.sleep(0.05)


@app.job("order", queue="orders")
async def order(ctx: StrictContext) -> None:
    """Record a step, and call another job."""
    await ctx.step("price", int)
    await ctx.call("mail", mail.job())


@app.job("thumbnail", queue="images")
def thumbnail() -> None:
    """Work in a thread."""
    time.sleep(0.05)


@app.observer("audit")
def audit(_ctx: ObserverContext) -> None:
    """Do nothing."""


class _Site:
    """Hosts with `tidelog up`, and web processes. Each of those is a client of its own in this process."""

    def __init__(self, dsn: str, folder: str, stack: AsyncExitStack) -> None:
        self._dsn = dsn
        self._folder = folder
        self._stack = stack
        self.load: list[asyncio.Task[None]] = []

    def _named(self, name: str) -> str:
        return f"{self._dsn}{'&' if '?' in self._dsn else '?'}application_name={name}"

    async def add_host(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        address, own = self._named("up"), mkdtemp(dir=self._folder)
        arguments = ["up", "bench.recommended:app", "--port", str(port)]
        access = f"{own}/monitor.toml"
        token = AccessFile(access).add_token("browser", "view", None)
        variables = {"TIDELOG_POSTGRES": address, "TIDELOG_MONITOR_ACCESS": access, "TMPDIR": own}
        await self._stack.enter_async_context(running(arguments, address, Topics(), own, **variables))
        self.load.append(asyncio.create_task(_browse(port, token)))

    async def add_web_process(self) -> None:
        client = await self._stack.enter_async_context(App(Settings(postgres=self._named("web"))).client())
        self.load += [asyncio.create_task(_visit(client)) for _ in range(_VISITORS)]

    async def peak(self) -> Counter[str]:
        """The most connections at one moment of the next seconds."""
        connection, peak = await asyncpg.connect(self._dsn), Counter[str]()
        end = time.monotonic() + _SECONDS
        while time.monotonic() < end:
            counts = Counter[str](dict(map(tuple, await connection.fetch(_COUNT))))
            peak = max(peak, counts, key=Counter.total)
            await asyncio.sleep(0.05)
        await connection.close()
        for task in self.load:
            if task.done():
                task.result()
        return peak


async def _visit(client: Client) -> None:
    while True:
        job = random.choice([mail.job(), order.job(), thumbnail.job()])  # noqa: S311
        await client.get(await client.enqueue(job, timeout=_START_SECONDS), timeout=_START_SECONDS)
        await asyncio.sleep(random.uniform(0, 2))  # noqa: S311


async def _browse(port: int, token: str) -> None:
    started_by = time.monotonic() + _START_SECONDS
    headers = {"Authorization": f"Bearer {token}"}
    async with httpx.AsyncClient(trust_env=False, timeout=_START_SECONDS, headers=headers) as browser:
        for page in cycle(_PAGES):
            try:
                (await browser.get(f"http://127.0.0.1:{port}{page}")).raise_for_status()
            except httpx.ConnectError:
                if time.monotonic() > started_by:
                    raise
            await asyncio.sleep(1)


async def measure() -> tuple[Counter[str], Counter[str]]:
    """The peaks with two hosts and four web processes, and while one more host and two more start."""
    async with roomy_postgres() as (dsn, folder), AsyncExitStack() as stack:
        variables = os.environ | {"TIDELOG_POSTGRES": dsn}
        init = await asyncio.create_subprocess_exec(sys.executable, "-m", "tidelog", "init", env=variables)
        await init.wait()
        site = _Site(dsn, folder, stack)
        try:
            for add in [site.add_host] * 2 + [site.add_web_process] * 4:
                await add()
            await site.peak()  # the start, with its takeovers
            before = await site.peak()
            for add in [site.add_host] + [site.add_web_process] * 2:
                await add()
            return before, await site.peak()
        finally:
            for task in site.load:
                task.cancel()
            await asyncio.gather(*site.load, return_exceptions=True)


def main() -> None:
    """Enqueue about 30 jobs a second, while each dashboard serves a page a second."""
    for phase, peak in zip(("before the deploy", "during the deploy"), asyncio.run(measure()), strict=True):
        typer.echo(f"{phase}: {peak.total()} (hosts: {peak['up']}, web processes: {peak['web']})")


if __name__ == "__main__":
    typer.run(main)
