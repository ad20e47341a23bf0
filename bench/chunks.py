"""Jobs in chunks beside the same jobs alone: `python -m bench.chunks`.

One worker works off a backlog. The inserts go into another Postgres, through a pool of ten connections.
Then jobs arrive at random times, followed by a burst, for a service that takes two calls a second.
"""

import asyncio
import os
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, Any
from unittest.mock import patch

import asyncpg
import typer

from bench.installation import EMBEDDED, addresses, installed
from bench.jobs import QUEUE
from tidelog import App, JobContext, NewJob
from tidelog_postgres.embedded import EmbeddedPostgres

_SIZE, _WAIT, _SLOTS = 100, 0.5, 200
_SINGLES, _BURST, _SERVICE_SIZE = 60, 400, 20
_service = asyncio.Lock()
_DATABASE = "BENCH_CHUNKS_DATABASE"


async def _pool(_: App) -> AsyncIterator[asyncpg.Pool[Any]]:
    async with asyncpg.create_pool(os.environ[_DATABASE], min_size=10, max_size=10) as pool:
        await pool.execute("CREATE TABLE IF NOT EXISTS rows (number bigint)")
        yield pool


app = App(lifespan=asynccontextmanager(_pool))


@app.job("empty-alone", queue=QUEUE)
async def empty_alone(number: int) -> int:
    """Return how many jobs the call has served, as all handlers here do."""
    return len([number])


@app.chunk("empty-chunked", queue=QUEUE, size=_SIZE, wait=_WAIT)
async def empty_chunked(number: list[int]) -> list[int]:
    """Do nothing."""
    return [len(number)] * len(number)


@app.job("insert-alone", queue=QUEUE)
async def insert_alone(ctx: JobContext[Any], number: int) -> int:
    """Insert one row."""
    await ctx.state.execute("INSERT INTO rows VALUES ($1)", number)
    return 1


@app.chunk("insert-chunked", queue=QUEUE, size=_SIZE, wait=_WAIT)
async def insert_chunked(contexts: list[JobContext[Any]], number: list[int]) -> list[int]:
    """Insert all rows with one statement."""
    await contexts[0].state.execute("INSERT INTO rows SELECT unnest($1::bigint[])", number)
    return [len(number)] * len(number)


async def ask_service(in_burst: list[bool]) -> list[int]:
    """Wait for a service that serves one call at a time. Only the jobs of the burst get the size."""
    async with _service:
        await asyncio.sleep(0.5)
    return [len(in_burst) * each for each in in_burst]


for _calls in (None, 1):
    app.chunk(f"service-{_calls}", queue=QUEUE, size=_SERVICE_SIZE, wait=0.05, calls=_calls)(ask_service)


async def _measure_arrivals(address: str) -> None:
    async with installed(address) as site, site.worker(2 * _SERVICE_SIZE, "bench.chunks:app") as worker:
        watch, seconds = await site.watch(), []
        for calls in (None, 1):
            name, rng = f"service-{calls}", random.Random(0)  # noqa: S311
            for _ in range(_SINGLES):
                await site.client.enqueue(name, {"in_burst": False}, queue=QUEUE)
                await asyncio.sleep(rng.expovariate(8))
            began = time.perf_counter()
            await site.client.enqueue_many(
                NewJob(name, {"in_burst": True}, queue=QUEUE) for _ in range(_BURST)
            )
            finished = await watch.succeeded(_SINGLES + _BURST, site.engine, worker)
            seconds.append(time.perf_counter() - began)
            size = _BURST / sum(1 / each.output for each in finished if each.output)
            typer.echo(f"arrivals, calls={calls}: the burst's chunks are {size / _SERVICE_SIZE:.0%} full")
        typer.echo(f"arrivals: with calls=1, the burst takes {seconds[1] / seconds[0]:.2f} times as long")


async def _measure(address: str, jobs: int, rounds: int) -> None:
    async with installed(address) as installation, installation.worker(_SLOTS, "bench.chunks:app") as worker:
        client, watch = installation.client, await installation.watch()

        async def drain(wire_name: str) -> tuple[float, float, float]:
            """Returns jobs per second, the worker's µs for a job, and the mean number of jobs in a call."""
            await client.pause_queue(QUEUE)
            backlog = [NewJob(wire_name, {"number": number}, queue=QUEUE) for number in range(jobs)]
            await client.enqueue_many(backlog, timeout=300)
            began, used = time.perf_counter(), worker.cpu_seconds
            await client.resume_queue(QUEUE)
            finished = await watch.succeeded(jobs, installation.engine, worker)
            rate, micros = jobs / (time.perf_counter() - began), (worker.cpu_seconds - used) / jobs * 1e6
            return rate, micros, jobs / sum(1 / each.output for each in finished)

        for work in ("empty", "insert"):
            pairs = [(await drain(f"{work}-alone"), await drain(f"{work}-chunked")) for _ in range(rounds)]
            rate, cpu = (median(chunked[at] / alone[at] for alone, chunked in pairs) for at in (0, 1))
            typer.echo(
                f"{work}: chunks are {median(chunked[2] for _, chunked in pairs) / _SIZE:.0%} full; compared "
                f"with single jobs, {rate:.2f} times the jobs a second, {cpu:.2f} times the worker's CPU time"
            )


async def _with_database(address: str, jobs: int, rounds: int) -> None:
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        server = await EmbeddedPostgres.start(Path(folder))
        try:
            with patch.dict(os.environ, {_DATABASE: server.dsn}):
                await _measure(address, jobs, rounds)
                await _measure_arrivals(address)
        finally:
            await server.stop()


def main(
    log: Annotated[str, typer.Option(help="`embedded`, `kafka`, or the address of a log.")] = EMBEDDED,
    jobs: Annotated[int, typer.Option(min=1_000, help="How many jobs each backlog has.")] = 20_000,
    rounds: Annotated[int, typer.Option(min=1, help="How often each pair runs. The median counts.")] = 5,
) -> None:
    """Measure how full chunks are, what they cost the worker, and what they gain for inserts."""
    with addresses([log]) as [address]:
        asyncio.run(_with_database(address, jobs, rounds))


if __name__ == "__main__":
    typer.run(main)
