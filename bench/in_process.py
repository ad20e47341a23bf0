"""The connections and the rate of several processes with `running(app)`, or beside an earlier commit."""

import asyncio
import os
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from statistics import median, median_high
from typing import Annotated, NamedTuple

import asyncpg
import typer

from bench.installation import roomy_postgres
from bench.trees import ROOT, packages_of, tree_of

_PROCESS = """
import asyncio, sys, time
from tidelog import App, running

app = App()
callers, size, seconds = map(int, sys.argv[1:])

async def nothing(): ...
async def observe(ctx): ...

jobs = [app.job(name, queue=name)(nothing) for name in ("mail", "billing", "reports")]
for name in ("audit", "alerts"):
    app.observer(name, states=["Succeeded"])(observe)

async def request(client, job, end):
    done = 0
    while time.monotonic() < end:
        job_id = (await client.enqueue_many([job.job() for _ in range(size)]))[-1]
        await client.result(job_id, timeout=120)
        done += size
    return done

async def main():
    async with running(app) as client:
        print(flush=True)
        await asyncio.to_thread(input)
        began = time.monotonic()
        done = await asyncio.gather(*(request(client, jobs[n % 3], began + seconds) for n in range(callers)))
        print(sum(done) / (time.monotonic() - began), flush=True)
        await asyncio.to_thread(input)

asyncio.run(main())
"""
_LOADS = {"requests": (10, 1), "backlog": (3, 200)}
"""How many callers each process has, and how many jobs each of them enqueues and then awaits."""
_COUNT = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'tidelog'"
_SETTLE_SECONDS = 12


class Held(NamedTuple):
    """Jobs a second, and the connections before the load, at its median and at its peak."""

    rate: float
    idle: int
    usual: int
    peak: int


async def _load(tree: Path, folder: str, dsn: str, processes: int, arguments: tuple[int, ...]) -> Held:
    variables = os.environ | {"PYTHONPATH": packages_of(tree), "TIDELOG_POSTGRES": dsn}
    command, pipe = [sys.executable, "-c", _PROCESS, *map(str, arguments)], asyncio.subprocess.PIPE
    connection = await asyncpg.connect(dsn)
    children = [
        await asyncio.create_subprocess_exec(*command, cwd=folder, env=variables, stdin=pipe, stdout=pipe)
        for _ in range(processes)
    ]
    try:
        await asyncio.gather(*(each.stdout.readline() for each in children if each.stdout))
        await asyncio.sleep(_SETTLE_SECONDS)
        counts = [await connection.fetchval(_COUNT)]
        for stdin in filter(None, (each.stdin for each in children)):
            stdin.write(b"\n")
        rates = asyncio.gather(*(each.stdout.readline() for each in children if each.stdout))
        while not rates.done():
            await asyncio.sleep(0.1)
            counts.append(await connection.fetchval(_COUNT))
        return Held(sum(map(float, rates.result())), counts[0], median_high(counts), max(counts))
    finally:
        await asyncio.gather(connection.close(), *(each.communicate(b"\n") for each in children))


def _measure(tree: Path, processes: int, arguments: tuple[int, ...]) -> Held:
    async def on_a_new_server() -> Held:
        async with roomy_postgres() as (dsn, folder):
            return await _load(tree, folder, dsn, processes, arguments)

    return asyncio.run(on_a_new_server())


def _compare(name: str, measure: Callable[[Path], Held], rounds: int, earlier: Path) -> None:
    ratios = []
    for _ in range(rounds):
        old = measure(earlier)
        new = measure(ROOT)
        typer.echo(f"{name}: before {old}, now {new}")
        ratios.append(new.rate / old.rate)
    typer.echo(f"{name}: {median(ratios):.2f} of the earlier rate")


def main(
    before: Annotated[str | None, typer.Argument(help="A commit to compare with.")] = None,
    processes: Annotated[int, typer.Option(min=1)] = 2,
    seconds: Annotated[int, typer.Option(min=1, help="How long each load lasts.")] = 10,
    rounds: Annotated[int, typer.Option(min=1, help="How often each load runs.")] = 3,
) -> None:
    """Run each load with this tree, and with any commit in turn."""
    with tree_of(before) if before else nullcontext() as earlier:
        for name, load in _LOADS.items():
            measure = partial(_measure, processes=processes, arguments=(*load, seconds))
            if earlier is None:
                for _ in range(rounds):
                    typer.echo(f"{name}: {measure(ROOT)}")
            else:
                _compare(name, measure, rounds, earlier)


if __name__ == "__main__":
    typer.run(main)
