"""What queues and workers cost a job, alone or beside an earlier commit: `python -m bench.queues [COMMIT]`.

The engine and each worker have a process. CPU times include the client and the log's server.
"""

import asyncio
import gc
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from random import Random
from statistics import mean, median
from struct import Struct
from typing import Annotated, NamedTuple

import psutil
import typer

from bench.budget import cpu_seconds, postmaster
from bench.figures import MeasureFailed
from bench.installation import EMBEDDED, Installation, addresses, installed, roomy_postgres
from bench.trees import ROOT, packages_of, tree_of
from tidelog import App, StrictContext
from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.port import TopicPartition
from tidelog.log.scan import scan
from tidelog.log.topics import Topics
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.roles.worker.worker import Worker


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
    Case("lone", 8, 20),
    Case("steps", 1),
    Case("parent", 2),
    *(Case("backlog", queues) for queues in (1, 8, 300, 3_000)),
    Case("idle", 12, 20),
    *(Case("idle", queues) for queues in (300, 3_000)),
]
_RATES = {"plain": 20, "lone": 1, "steps": 5, "parent": 5}
_SECONDS = 15
"""As long as a watch waits, so that each measure has one renewal of all."""
_BACKLOG = 3_000
_PATIENCE_SECONDS = 90
_DELAY = Struct("d")

app = App()


def _note_delay(since: float) -> None:
    """Append to the file that all workers have as standard output. A pipe would wake its reader."""
    os.write(sys.stdout.fileno(), _DELAY.pack(time.monotonic() - since))


@app.job("plain", queue="q0")
async def plain(sent: float) -> None:
    """Note the time since the enqueue."""
    _note_delay(sent)


@app.job("lone")
async def lone(sent: float) -> None:
    """Like `plain`, but so rare that most come after a quiet time."""
    _note_delay(sent)


@app.job("child", queue="q1")
async def child() -> None:
    """Do nothing."""


@app.job("steps")
async def steps(ctx: StrictContext, sent: float) -> None:
    """Note the time until three steps are recorded."""
    for name in "abc":
        await ctx.step(name, asyncio.sleep, 0)
    _note_delay(sent)


@app.job("parent")
async def parent(ctx: StrictContext, sent: float) -> None:
    """Note the time until a child in another queue has ended."""
    await ctx.call("child", child.job())
    _note_delay(sent)


def serve(address: str, prefix: str, case: Case) -> None:
    """Run workers until they are killed. They are forked, which saves a hundred times the imports."""
    gc.freeze()
    for _ in range(case.workers - 1):
        if not os.fork():
            break
        time.sleep(_SECONDS / case.workers)  # so they do not renew their watches together
    asyncio.run(_work(address, Topics(prefix), case.queues))


async def _work(address: str, topics: Topics, queues: int) -> None:
    settings = WorkerSettings(weights={f"q{number}": 1 for number in range(queues)})
    connect = partial(open_log, address, create=False)
    async with await connect() as log, Client.open(log, topics) as client:
        worker = Worker(
            registry=app.registry, open_log=connect, topics=topics, settings=settings, client=client
        )
        _note_delay(0)  # says that it has started
        await worker.run(asyncio.Event())


@asynccontextmanager
async def _workers(
    installation: Installation, case: Case
) -> AsyncIterator[Callable[[int], Awaitable[list[float]]]]:
    """Run the workers. Yields a function that waits for the delays of the next jobs."""

    async def delays_of(count: int) -> list[float]:
        noted = b""
        async with asyncio.timeout(_PATIENCE_SECONDS):
            while len(noted := noted + reader.read()) < count * _DELAY.size:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return [delay for (delay,) in _DELAY.iter_unpack(noted)]

    file = Path(installation.folder, "delays")
    command = _command(f"serve({installation.address!r}, {installation.topics.prefix!r}, {case!r})")
    with file.open("ab") as writer, file.open("rb") as reader:  # noqa: ASYNC230
        first = await asyncio.create_subprocess_exec(*command, stdout=writer)
        try:
            await delays_of(case.workers)
            yield delays_of
        finally:
            for forked in psutil.Process(first.pid).children():
                forked.kill()
            first.kill()
            await first.wait()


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
            queue = f"q{random.randrange(1 if case.load == 'parent' else case.queues)}"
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
    async with roomy_postgres() as (dsn, _):
        yield dsn, [psutil.Process(), await postmaster(dsn)]


async def measure(address: str, case: Case, delay_ms: float) -> None:
    """Measure a case with the Tidelog of this process, and print the figures."""
    async with (
        _server(address) as (reached, processes),
        installed(reached, delay_ms) as installation,
        _workers(installation, case) as delays_of,
    ):
        log, topics = installation.log, installation.topics
        await delays_of(await _load(installation.client, case, 4))  # warms all processes up
        tps = [TopicPartition(topics.commands, n) for n in range(await log.partitions(topics.commands))]
        begins = {tp: await log.end_offset(tp) for tp in tps}
        before = sum(map(cpu_seconds, processes))
        delays = await delays_of(await _load(installation.client, case, _SECONDS))
        used = sum(map(cpu_seconds, processes)) - before
        claims = await _claims_since(installation, begins)
    each, count = ("job", len(delays)) if delays else ("second", _SECONDS)
    figures = {f"CPU ms per {each}": 1_000 * used / count, f"claims per {each}": claims / count}
    if case.load == "backlog":
        figures["jobs per second"] = count / (max(delays) - min(delays))
    elif delays:
        figures |= {"median ms": 1_000 * median(delays), "mean ms": 1_000 * mean(delays)}
        figures["longest ms"] = 1_000 * max(delays)
    typer.echo(json.dumps(figures))


def _command(call: str) -> list[str]:
    return [sys.executable, "-c", f"from bench.queues import *; {call}"]


def _figures(tree: Path, address: str, case: Case, delay_ms: float) -> dict[str, float]:
    variables = os.environ | {"PYTHONPATH": packages_of(tree)}
    command = _command(f"asyncio.run(measure({address!r}, {case!r}, {delay_ms}))")
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise MeasureFailed(f"{case} failed in {tree}:\n{done.stderr[-3_000:]}")
    return dict(json.loads(done.stdout))


def _show(case: Case, figures_of: Callable[[Path], dict[str, float]], rounds: int) -> None:
    found = [figures_of(ROOT) for _ in range(rounds)]
    for name in found[0]:
        typer.echo(f"{case} {name}: {median(each[name] for each in found):.2f}")


def _compare(case: Case, figures_of: Callable[[Path], dict[str, float]], rounds: int, earlier: Path) -> None:
    pairs = []
    for number in range(rounds):
        trees = (ROOT, earlier) if number % 2 else (earlier, ROOT)
        found = {tree: figures_of(tree) for tree in trees}
        pairs.append((found[earlier], found[ROOT]))
    for name in pairs[0][0]:
        old, new = (median(each[name] for each in side) for side in zip(*pairs, strict=True))
        ratios = [now[name] / then[name] for then, now in pairs]
        typer.echo(
            f"{case} {name}: {old:.2f} before, {new:.2f} now, ratio {median(ratios):.2f} "
            f"({min(ratios):.2f} to {max(ratios):.2f})"
        )


def main(
    before: Annotated[str | None, typer.Argument(help="A commit to compare with.")] = None,
    log: Annotated[str, typer.Option(help="`embedded`, `kafka`, or the address of a log.")] = EMBEDDED,
    only: Annotated[list[str] | None, typer.Option(help=f"Of {', '.join(map(str, _CASES))}.")] = None,
    rounds: Annotated[int, typer.Option(min=1, help="How often each case runs. The median counts.")] = 3,
    delay_ms: Annotated[float, typer.Option(min=0, help="Added to each request to the log.")] = 0,
) -> None:
    """Run each case with this tree, and with any commit in turn. A name is `load-QUEUESxWORKERS`."""
    if unknown := set(only or ()) - set(map(str, _CASES)):
        raise typer.BadParameter(f"there is no case {', '.join(sorted(unknown))}")
    with tree_of(before) if before else nullcontext() as earlier, addresses([log]) as [address]:
        for case in (case for case in _CASES if not only or str(case) in only):
            figures_of = partial(_figures, address=address, case=case, delay_ms=delay_ms)
            if earlier is None:
                _show(case, figures_of, rounds)
            else:
                _compare(case, figures_of, rounds, earlier)


if __name__ == "__main__":
    typer.run(main)
