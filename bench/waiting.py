"""An engine's memory and CPU time for a backlog, and how long a takeover stops it: `python -m bench.waiting`.

All jobs are in one partition. One engine accepts them and is killed. Another one starts with an empty disk,
as in a new pod, is restarted, and then lets a worker finish them. Times count until the next reply.
"""

import asyncio
import base64
import os
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from tempfile import TemporaryDirectory
from typing import Annotated, Any
from unittest.mock import patch
from uuid import uuid4

import typer

from bench.figures import MeasureFailed
from bench.installation import EMBEDDED, Installation, RunningRole, addresses, running
from bench.jobs import QUEUE, holder
from bench.trees import packages_of, tree_of
from tidelog import Client, JobRequest
from tidelog.log.address import open_log
from tidelog.log.topics import Topics

_AT_ONCE = 5_000
_AT_ONCE_BYTES = 20_000_000
_REPLY_SECONDS = 1_800.0
_SLOTS = 500


@dataclass(frozen=True, slots=True)
class _Backlog:
    """The number of jobs, the bytes of each payload, and the bytes of memory that an engine may use."""

    jobs: int
    payload: int
    memory: float

    def job(self) -> JobRequest[Any]:
        return holder.job(base64.b64encode(os.urandom((self.payload - len('{"text":""}')) * 3 // 4)).decode())


async def _measure(address: str, folder: str, backlog: _Backlog) -> float:
    """Returns the engine's CPU seconds for accepting and finishing the jobs."""
    topics, jobs = Topics(f"bench-{uuid4().hex[:12]}"), backlog.jobs
    async with await open_log(address) as log, AsyncExitStack() as stack:
        await log.create_topics(topics.specs(partitions=1))
        client = await stack.enter_async_context(Client.open(log, topics))

        async def engine(disk: str) -> RunningRole:
            temporary = stack.enter_context(TemporaryDirectory())  # it sees no lock file of its predecessor
            role = running(["engine"], address, topics, f"{folder}/{disk}", TMPDIR=temporary)
            return await stack.enter_async_context(role)

        async def report(what: str, began: float) -> None:
            await client.resume_queue(QUEUE, timeout=_REPLY_SECONDS)  # an enqueue may not wait for an engine
            seconds, each, peak = (
                time.monotonic() - began,
                (owner.memory_bytes - empty) / jobs,
                owner.peak_bytes,
            )
            typer.echo(f"{what}: {seconds:.1f} s, at most {peak / 1e6:,.0f} MB, then {each:,.0f} bytes a job")
            if peak > backlog.memory:
                raise MeasureFailed("the engine has exceeded its memory")

        owner = await engine("first")
        await client.enqueue(backlog.job(), timeout=_REPLY_SECONDS)
        empty, began, used = owner.memory_bytes, time.monotonic(), -owner.cpu_seconds
        start_seconds = owner.cpu_seconds
        at_once = min(_AT_ONCE, _AT_ONCE_BYTES // backlog.payload)
        for first in range(0, jobs, at_once):
            part = [backlog.job() for _ in range(min(at_once, jobs - first))]
            await client.enqueue_many(part, timeout=_REPLY_SECONDS)
        await report(f"{jobs:,} jobs into an engine of {empty / 1e6:.0f} MB", began)
        used += owner.cpu_seconds
        await owner.end(kill=True)
        began, owner = time.monotonic(), await engine("second")
        await report("start with an empty disk after a kill", began)
        await owner.end()
        began, owner = time.monotonic(), await engine("second")
        await report("restart on the same disk", began)
        each = (owner.cpu_seconds - start_seconds) / jobs
        typer.echo(f"that takeover's CPU time for a job, beyond an empty engine's start: {each * 1e6:.1f} µs")
        installation = Installation(address, log, topics, client, owner, folder)
        watch, began, used = await installation.watch(), time.monotonic(), used - owner.cpu_seconds
        stack.push_async_callback(watch.close)
        async with installation.worker(_SLOTS) as worker:
            left = jobs
            while left > 0:
                left -= len(await watch.succeeded(min(left, _AT_ONCE), owner, worker))
        await report("all jobs finished", began)
        used += owner.cpu_seconds
    typer.echo(f"the engine's CPU time for a job: {used / jobs * 1e6:,.0f} µs")
    return used


def main(
    jobs: Annotated[int, typer.Option(min=10_000, help="How many jobs wait.")] = 300_000,
    payload: Annotated[int, typer.Option(min=20, max=65_536, help="The bytes of each payload.")] = 200,
    memory: Annotated[float, typer.Option(help="Fail if an engine ever uses more MB.")] = float("inf"),
    log: Annotated[str, typer.Option(help="`embedded`, `kafka`, or the address of a log.")] = EMBEDDED,
    before: Annotated[str | None, typer.Option(help="Compare the CPU time with that of a commit.")] = None,
) -> None:
    """Measure the memory, the takeovers and the CPU time of an engine with many waiting jobs."""

    def measure(limit: float) -> float:
        with TemporaryDirectory(prefix="tidelog-bench-") as folder:
            reached = f"embedded:{folder}/log" if address == EMBEDDED else address
            return asyncio.run(_measure(reached, folder, _Backlog(jobs, payload, limit * 1e6)))

    with addresses([log]) as [address]:
        used = measure(memory)
        if before is not None:
            with tree_of(before) as tree, patch.dict(os.environ, PYTHONPATH=packages_of(tree)):
                typer.echo(f"In {before}:")
                typer.echo(f"This tree takes {used / measure(float('inf')):.2f} times that CPU time.")


if __name__ == "__main__":
    typer.run(main)
