"""Handlers that read other jobs, beside an earlier commit: `python -m bench.reads COMMIT`.

A worker of each version works off the same backlogs in turn. They share the engine and the projector of this
checkout, with the default delay. The worker of the commit 8a18f592 does not catch up with the log, so a
comparison with it shows what that costs.
"""

import asyncio
import os
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, Any, NamedTuple

import typer
from tests.releases.checkout import extract

from bench.installation import (
    EMBEDDED,
    Installation,
    RunningProjector,
    RunningRole,
    addresses,
    installed,
    running,
)
from bench.jobs import QUEUE
from tidelog import App, JobContext, JobRequest
from tidelog_events.identity import QueueName, partition_of

_PACKAGES = ("services", "events", "projections")
_WARM_UP_JOBS = 200

app = App()


@app.job("read", queue=QUEUE)
async def read(ctx: JobContext, job_id: str | None) -> None:
    """Read a job, if there is one."""
    if job_id is not None and await ctx.client.get(job_id) is None:
        raise LookupError(job_id)


@app.job("miss", queue=QUEUE)
async def miss(ctx: JobContext, job_id: str) -> None:
    """Read a job that does not exist."""
    if await ctx.client.get(job_id) is not None:
        raise LookupError(job_id)


@app.job("list", queue=QUEUE)
async def list_jobs(ctx: JobContext, queue: str | None) -> None:
    """Read the first job of a queue, or of all."""
    await ctx.client.jobs(queue=queue).page(limit=1)


class _Backlog(NamedTuple):
    title: str
    job: Callable[[], JobRequest[Any]]


class _Drain(NamedTuple):
    rate: float
    worker_seconds: float
    projector_seconds: float


async def _backlogs(site: Installation) -> list[_Backlog]:
    """Enqueue the jobs that the handlers read. The worker's first run completes one of them."""
    partitions = await site.log.partitions(site.topics.commands)
    queues = (QueueName(f"other-{number}") for number in count())
    other = next(each for each in queues if partition_of(each, partitions) != partition_of(QUEUE, partitions))
    succeeded = await site.client.enqueue(read.job(None))
    far = await site.client.enqueue(read.job(None), queue=other)
    near = await site.client.enqueue(read.job(None), delay=86_400)
    failed = await site.client.enqueue(read.job(None), delay=86_400)
    await site.client.cancel(failed)
    return [
        _Backlog("a list of a queue in a quiet partition", partial(list_jobs.job, other)),
        _Backlog("a list of all queues", partial(list_jobs.job, None)),
        _Backlog("a missing job in a quiet partition", partial(miss.job, f"{other}/missing")),
        _Backlog("a missing job in the backlog's partition", partial(miss.job, f"{QUEUE}/missing")),
        _Backlog("no read", partial(read.job, None)),
        _Backlog("a job that has succeeded", partial(read.job, succeeded)),
        _Backlog("a waiting job in a quiet partition", partial(read.job, far)),
        _Backlog("a cancelled job in the backlog's partition", partial(read.job, failed)),
        _Backlog("a waiting job in the backlog's partition", partial(read.job, near)),
    ]


async def _drain(
    site: Installation, worker: RunningRole, projector: RunningProjector, backlog: _Backlog, jobs: int
) -> _Drain:
    await site.client.pause_queue(QUEUE)
    await site.client.enqueue_many([backlog.job() for _ in range(jobs)], timeout=300)
    await projector.reach(await site.end_offset(site.topics.transitions))
    watch = await site.watch()
    worker_used, projector_used = worker.cpu_seconds, projector.role.cpu_seconds
    await site.client.resume_queue(QUEUE)
    began = time.perf_counter()
    await watch.succeeded(jobs, site.engine, worker)
    rate = jobs / (time.perf_counter() - began)
    await projector.reach(watch.offset)
    await watch.close()
    return _Drain(rate, worker.cpu_seconds - worker_used, projector.role.cpu_seconds - projector_used)


async def _measure(address: str, earlier: Path, jobs: int, rounds: int, options: list[str]) -> None:
    paths = {"before": os.pathsep.join(str(earlier / name) for name in _PACKAGES), "after": ""}
    drains: dict[tuple[_Backlog, str], list[_Drain]] = defaultdict(list)
    async with installed(address) as site, site.projector() as projector:
        backlogs = await _backlogs(site)
        arguments = ["worker", "bench.reads:app", *options]
        for number in range(rounds):
            for version in sorted(paths, reverse=number % 2 == 0):
                async with running(
                    arguments, site.address, site.topics, site.folder, PYTHONPATH=paths[version]
                ) as worker:
                    await _drain(site, worker, projector, backlogs[-1], _WARM_UP_JOBS)
                    for backlog in backlogs:
                        drains[backlog, version].append(await _drain(site, worker, projector, backlog, jobs))
    for backlog in backlogs:
        before, after = drains[backlog, "before"], drains[backlog, "after"]
        pairs = list(zip(before, after, strict=True))
        rates = [new.rate / old.rate for old, new in pairs]
        worker_cpu = median(new.worker_seconds / old.worker_seconds for old, new in pairs)
        projector_cpu = median(new.projector_seconds / old.projector_seconds for old, new in pairs)
        typer.echo(
            f"{backlog.title}: {median(rates):.2f} times the jobs a second ({min(rates):.2f} to "
            f"{max(rates):.2f}; now {median(each.rate for each in after):,.0f}), {worker_cpu:.2f} times the "
            f"worker's CPU time, {projector_cpu:.2f} times the projector's"
        )


def main(
    commit: Annotated[str, typer.Argument(help="The commit of the earlier worker.")],
    log: Annotated[str, typer.Option(help="`embedded`, `kafka`, or the address of a log.")] = EMBEDDED,
    jobs: Annotated[int, typer.Option(min=1_000, help="How many jobs each backlog has.")] = 3_000,
    rounds: Annotated[int, typer.Option(min=1, help="How often each pair runs. The median counts.")] = 5,
    concurrency: Annotated[int, typer.Option(min=1, help="The slots of the worker.")] = 10,
) -> None:
    """Measure what it costs a backlog that its handlers' reads catch up with the log."""
    options = ["--concurrency", str(concurrency)]
    with TemporaryDirectory(prefix="tidelog-bench-") as folder, addresses([log]) as [address]:
        earlier = Path(folder, "source")
        extract(commit, earlier)
        asyncio.run(_measure(address, earlier, jobs, rounds, options))


if __name__ == "__main__":
    typer.run(main)
