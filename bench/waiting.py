"""An engine's memory for waiting jobs, and how long a takeover stops their queue: `python -m bench.waiting`.

All jobs are in one partition. A standby has an empty disk, as in a new pod. Its time counts from the signal
to the owner until the next reply, and that of a restart from the start of the process.
"""

from __future__ import annotations

import asyncio
import base64
import os
import time
from contextlib import AsyncExitStack
from tempfile import TemporaryDirectory
from typing import Annotated
from uuid import uuid4

import typer

from bench.figures import MeasureFailed
from bench.installation import EMBEDDED, RunningRole, addresses, running
from bench.jobs import QUEUE
from tidelog import Client, NewJob
from tidelog.log.address import open_log
from tidelog.log.topics import Topics

_AT_ONCE = 5_000
_REPLY_SECONDS = 600.0
_JOIN_SECONDS = 8.0


def _job() -> NewJob:
    """Its payload has 200 bytes."""
    return NewJob("waits", {"texts": base64.b64encode(os.urandom(141)).decode()}, queue=QUEUE)


async def _measure(address: str, folder: str, jobs: int) -> None:
    topics = Topics(f"bench-{uuid4().hex[:12]}")
    async with await open_log(address) as log, AsyncExitStack() as stack:
        await log.create_topics(topics.specs(partitions=1))
        client = await stack.enter_async_context(Client.open(log, topics))

        async def engine(disk: str) -> RunningRole:
            return await stack.enter_async_context(running(["engine"], address, topics, f"{folder}/{disk}"))

        async def report(what: str, began: float) -> None:
            await client.enqueue(_job(), timeout=_REPLY_SECONDS)
            seconds, each = time.monotonic() - began, (owner.memory_bytes - empty) / jobs
            typer.echo(f"{what}: {seconds:.1f} s, then {each:,.0f} bytes for each job")

        owner = await engine("first")
        await client.enqueue(_job(), timeout=_REPLY_SECONDS)
        empty, began = owner.memory_bytes, time.monotonic()
        for first in range(0, jobs, _AT_ONCE):
            part = [_job() for _ in range(min(_AT_ONCE, jobs - first))]
            await client.enqueue_many(part, timeout=_REPLY_SECONDS)
        await report(f"{jobs:,} jobs into an engine of {empty / 1e6:.0f} MB", began)
        for how in ("kill", "stop"):
            standby = await engine(how)
            await asyncio.sleep(_JOIN_SECONDS)
            if standby.memory_bytes > (empty + owner.memory_bytes) / 2:
                raise MeasureFailed("the standby has taken the partition by joining")
            began = time.monotonic()
            await owner.end(kill=how == "kill")
            owner = standby
            await report(f"takeover after a {how}", began)
        await owner.end()
        began, owner = time.monotonic(), await engine("stop")
        await report("restart on the same disk", began)


def main(
    jobs: Annotated[int, typer.Option(min=10_000, help="How many jobs wait.")] = 300_000,
    log: Annotated[str, typer.Option(help="`embedded`, `kafka`, or the address of a log.")] = EMBEDDED,
) -> None:
    """Measure the memory and the takeovers of an engine with many waiting jobs."""
    with addresses([log]) as [address], TemporaryDirectory(prefix="tidelog-bench-") as folder:
        asyncio.run(_measure(f"embedded:{folder}/log" if address == EMBEDDED else address, folder, jobs))


if __name__ == "__main__":
    typer.run(main)
