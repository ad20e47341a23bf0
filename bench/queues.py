"""What queues and workers cost a job, compared with an earlier commit: `python -m bench.queues COMMIT`.

One engine has a process, and all workers share another. CPU times include the client and the log's server.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random
from statistics import mean, median
from tempfile import TemporaryDirectory
from typing import Annotated, NamedTuple

import asyncpg
import psutil
import typer

from bench.budget import cpu_seconds, postmaster
from bench.figures import MeasureFailed
from bench.installation import EMBEDDED, Installation, addresses, installed
from bench.trees import ROOT, packages_of, tree_of
from tidelog import App, StrictContext
from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.port import TopicPartition
from tidelog.log.scan import scan
from tidelog.log.topics import Topics
from tidelog.roles.worker import stalls
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.roles.worker.worker import Worker
from tidelog_projections.postgres.embedded import EmbeddedPostgres


class Case(NamedTuple):
    """`load` is `idle`, `backlog`, or the type of the jobs that come at random times."""

    load: str
    queues: int
    workers: int = 1

    def __str__(self) -> str:
        return f"{self.load}-{self.queues}x{self.workers}"


_CASES = [
    *(Case("plain", queues) for queues in (1, 8, 300)),
    *(Case("plain", 8, workers) for workers in (20, 100)),
    Case("steps", 1),
    Case("parent", 2),
    *(Case("backlog", queues) for queues in (1, 8, 300, 3_000)),
    Case("idle", 12, 20),
    *(Case("idle", queues) for queues in (300, 3_000)),
]
_RATES = {"plain": 20, "steps": 5, "parent": 5}
_SECONDS = 15
"""As long as a watch waits, so that each measure has one renewal of all."""
_BACKLOG = 3_000
_PATIENCE_SECONDS = 90

app = App()
_delays: list[float] = []


@app.job("plain", queue="q0")
async def plain(sent: float) -> None:
    """Note the time since the enqueue."""
    _delays.append(time.monotonic() - sent)


@app.job("child", queue="q1")
async def child() -> None:
    """Do nothing."""


@app.job("steps")
async def steps(ctx: StrictContext, sent: float) -> None:
    """Note the time until three steps are recorded."""
    for name in "abc":
        await ctx.step(name, asyncio.sleep, 0)
    _delays.append(time.monotonic() - sent)


@app.job("parent")
async def parent(ctx: StrictContext, sent: float) -> None:
    """Note the time until a child in another queue has ended."""
    await ctx.call("child", child.job())
    _delays.append(time.monotonic() - sent)


async def serve(address: str, prefix: str, queues: int, workers: int) -> None:
    """Run workers. For each number on standard input, print the delays of that many jobs."""
    # Each worker samples the CPU time of all threads of its process, which here has many times as many.
    stalls._cpu_by_thread = dict  # noqa: SLF001
    settings = WorkerSettings(weights={f"q{number}": 1 for number in range(queues)})
    stop, topics = asyncio.Event(), Topics(prefix)
    async with (
        await open_log(address) as log,
        Client.open(log, topics) as client,
        asyncio.TaskGroup() as group,
    ):
        for _ in range(workers):
            connect = partial(open_log, address, create=False)
            worker = Worker(
                registry=app.registry, open_log=connect, topics=topics, settings=settings, client=client
            )
            group.create_task(worker.run(stop))
            await asyncio.sleep(0.1)
        gc.freeze()
        while line := await asyncio.to_thread(sys.stdin.readline):
            while len(_delays) < int(line):  # noqa: ASYNC110  a signal would cost each job time
                await asyncio.sleep(0.05)
            typer.echo(json.dumps(_delays))
            _delays.clear()
        stop.set()


async def _load(client: Client, case: Case, seconds: float) -> int:
    """Enqueue jobs, and return their number."""
    if case.load == "idle":
        await asyncio.sleep(seconds)
        return 0
    if case.load == "backlog":
        count = round(_BACKLOG * seconds / _SECONDS)
        await client.pause_queue("q0")
        await client.enqueue_many([plain.job(0) for _ in range(count)])
        await client.resume_queue("q0")
        return count
    random, count = Random(0), round(seconds * _RATES[case.load])  # noqa: S311
    async with asyncio.TaskGroup() as group:
        for _ in range(count):
            await asyncio.sleep(random.expovariate(_RATES[case.load]))
            queue = f"q{random.randrange(case.queues if case.load == 'plain' else 1)}"
            group.create_task(client.enqueue(case.load, {"sent": time.monotonic()}, queue=queue))
    return count


async def _claims_since(installation: Installation, begins: dict[TopicPartition, int]) -> int:
    log, claims = installation.log, 0
    for tp, begin in begins.items():
        async with aclosing(scan(log, tp, await log.end_offset(tp), begin=begin)) as parts:
            async for records, _ in parts:
                claims += sum(b'"type":"claim"' in (record.value or b"") for record in records)
    return claims


@asynccontextmanager
async def _server(address: str) -> AsyncIterator[tuple[str, list[psutil.Process]]]:
    """The address of the log, and the processes whose CPU time counts. A broker is a child of the parent."""
    if address != EMBEDDED:
        yield address, [psutil.Process(os.getppid())]
        return
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        Path(folder).chmod(0o711)  # noqa: ASYNC240  under root, Postgres has another account
        server = await EmbeddedPostgres.start(Path(folder, "postgres"))
        try:
            connection = await asyncpg.connect(server.dsn)
            await connection.execute("ALTER SYSTEM SET max_connections = 600")
            await connection.close()
            await server.stop()
            server = await EmbeddedPostgres.start(Path(folder, "postgres"))
            yield server.dsn, [psutil.Process(), await postmaster(server.dsn)]
        finally:
            await server.stop()


async def measure(address: str, case: Case) -> None:
    """Measure a case with the Tidelog of this process, and print the figures."""
    async with _server(address) as (reached, processes), installed(reached) as installation:
        log, topics, pipe = installation.log, installation.topics, asyncio.subprocess.PIPE
        call = f"serve({reached!r}, {topics.prefix!r}, {case.queues}, {case.workers})"
        workers = await asyncio.create_subprocess_exec(*_command(call), stdin=pipe, stdout=pipe, limit=2**24)

        async def run(seconds: float) -> list[float]:
            assert workers.stdin is not None and workers.stdout is not None  # noqa: PT018, S101
            workers.stdin.write(b"%d\n" % await _load(installation.client, case, seconds))
            return list(json.loads(await asyncio.wait_for(workers.stdout.readline(), _PATIENCE_SECONDS)))

        try:
            await run(0)
            await run(4)  # warms all processes up
            tps = [TopicPartition(topics.commands, n) for n in range(await log.partitions(topics.commands))]
            begins = {tp: await log.end_offset(tp) for tp in tps}
            before = sum(map(cpu_seconds, processes))
            delays = await run(_SECONDS)
            used, claims = (
                sum(map(cpu_seconds, processes)) - before,
                await _claims_since(installation, begins),
            )
        finally:
            workers.kill()
            await workers.wait()
    each, count = ("job", len(delays)) if delays else ("second", _SECONDS)
    figures = {f"CPU ms per {each}": 1_000 * used / count, f"claims per {each}": claims / count}
    if case.load == "backlog":
        figures["jobs per second"] = count / (max(delays) - min(delays))
    elif delays:
        figures |= {"median ms": 1_000 * median(delays), "mean ms": 1_000 * mean(delays)}
        figures["longest ms"] = 1_000 * max(delays)
    typer.echo(json.dumps(figures))


def _command(call: str) -> list[str]:
    return [sys.executable, "-c", f"from bench.queues import *; asyncio.run({call})"]


def _figures(tree: Path, address: str, case: Case) -> dict[str, float]:
    variables = os.environ | {"PYTHONPATH": packages_of(tree)}
    command = _command(f"measure({address!r}, {case!r})")
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise MeasureFailed(f"{case} failed in {tree}:\n{done.stderr[-3_000:]}")
    return dict(json.loads(done.stdout))


def main(
    before: Annotated[str, typer.Argument(help="The commit to compare with.")],
    log: Annotated[str, typer.Option(help="`embedded`, `kafka`, or the address of a log.")] = EMBEDDED,
    only: Annotated[list[str] | None, typer.Option(help=f"Of {', '.join(map(str, _CASES))}.")] = None,
    rounds: Annotated[int, typer.Option(min=1, help="How often each pair runs. The median counts.")] = 3,
) -> None:
    """Run each case with this tree and with the commit in turn. A name is `load-QUEUESxWORKERS`."""
    if unknown := set(only or ()) - set(map(str, _CASES)):
        raise typer.BadParameter(f"there is no case {', '.join(sorted(unknown))}")
    with tree_of(before) as earlier, addresses([log]) as [address]:
        for case in (case for case in _CASES if not only or str(case) in only):
            pairs = []
            for number in range(rounds):
                found = {tree: _figures(tree, address, case) for tree in (earlier, ROOT)[:: (-1) ** number]}
                pairs.append((found[earlier], found[ROOT]))
            for name in pairs[0][0]:
                old, new = (median(each[name] for each in side) for side in zip(*pairs, strict=True))
                ratios = [now[name] / then[name] for then, now in pairs]
                typer.echo(
                    f"{case} {name}: {old:.2f} before, {new:.2f} now, ratio {median(ratios):.2f} "
                    f"({min(ratios):.2f} to {max(ratios):.2f})"
                )


if __name__ == "__main__":
    typer.run(main)
