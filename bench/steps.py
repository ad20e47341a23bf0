"""The measures of steps: what one costs, what a call costs, and what sleeping jobs cost an engine."""

import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from statistics import median
from typing import Final

from bench.figures import Figure
from bench.installation import Installation, running
from bench.jobs import QUEUE, caller, noop, sleeper, stepper, waiter
from bench.measures import Load, Values
from tidelog.client.client import Client
from tidelog.log.topics import Topics

_MAX_STEPS = 1_000
_MAX_CALLS = 200
_START_SECONDS = 600.0
_FAR_QUEUE = "bench-far"
"""It is in another partition than `QUEUE`."""

STEP = Figure("ctx.step, p50", "ms")
STEP_ENQUEUE = Figure("awaited enqueue in the same handler, p50", "ms")
STEP_RATIO = Figure("ctx.step, compared with that enqueue", "times", 1, 1)
CALLS = {
    queue: (
        Figure(f"ctx.call of an empty child in {where} partition, p50", "ms"),
        Figure(f"awaited enqueue and wait in {where} partition, p50", "ms"),
        Figure(f"ctx.call in {where} partition, compared with that", "times", 3, 3),
    )
    for queue, where in ((QUEUE, "the same"), (_FAR_QUEUE, "another"))
}
SLEEPING_MEMORY = Figure("sleeping jobs with five steps: memory of the engine", "B/job")
SLEEPING_WARM = Figure("the same: start of an engine until its first reply", "ms")
SLEEPING_COLD = Figure("the same, without its store", "ms")
SLEEPING_EMPTY = Figure("the same, without jobs", "ms")


async def _step(installation: Installation, load: Load) -> Values:
    """One handler records steps and enqueues jobs in turns."""
    async with installation.worker(load.concurrency) as worker:
        watch = await installation.watch()
        await installation.client.enqueue(stepper.job(min(load.jobs, _MAX_STEPS)))
        [job] = await watch.succeeded(1, installation.engine, worker)
    step, enqueue = job.output
    return {STEP: step, STEP_ENQUEUE: enqueue, STEP_RATIO: step / enqueue}


async def _call(installation: Installation, load: Load) -> Values:
    """Jobs call a child, or enqueue it and wait for it in Postgres. They run one at a time, in turns."""
    times: dict[Figure, list[float]] = {figure: [] for figures in CALLS.values() for figure in figures[:2]}
    async with (
        installation.projector(),
        installation.worker(load.concurrency, "bench.jobs:app", f"--queues={QUEUE},{_FAR_QUEUE}") as worker,
    ):
        watch = await installation.watch()
        for _ in range(min(load.jobs, _MAX_CALLS)):
            for queue, figures in CALLS.items():
                for job, figure in zip((caller.job(queue), waiter.job(queue)), figures, strict=False):
                    await installation.client.enqueue(job)
                    *_, last = await watch.succeeded(2 if queue == QUEUE else 1, installation.engine, worker)
                    times[figure].append(last.output)
    values: dict[Figure, float] = {}
    for call, wait, ratio in CALLS.values():
        values |= {call: median(times[call]), wait: median(times[wait])}
        values[ratio] = values[call] / values[wait]
    return values


async def _sleeping(given: Installation, load: Load) -> Values:
    """Let jobs record five steps and fall asleep. Then start other engines on them."""
    topics = Topics(f"{given.topics.prefix}-sleeping")
    await given.log.create_topics(topics.specs())
    async with Client.open(given.log, topics) as client:
        own = replace(given, topics=topics, client=client, folder=f"{given.folder}/sleeping")
        async with _new_engine(own) as (installation, empty):
            empty_bytes = installation.engine.memory_bytes
            watch = await installation.watch()
            await client.enqueue_many([*(sleeper.job() for _ in range(load.jobs)), noop.job()])
            async with installation.worker(load.concurrency) as worker:  # it finishes its jobs when it stops
                await watch.succeeded(1, installation.engine, worker)
        async with _new_engine(own) as (installation, warm):
            memory = (installation.engine.memory_bytes - empty_bytes) / load.jobs
        shutil.rmtree(f"{own.folder}/store")
        async with _new_engine(own) as (_, cold):
            return {SLEEPING_MEMORY: memory, SLEEPING_WARM: warm, SLEEPING_COLD: cold, SLEEPING_EMPTY: empty}


@asynccontextmanager
async def _new_engine(installation: Installation) -> AsyncIterator[tuple[Installation, float]]:
    """The installation with a new engine, and the milliseconds until that has replied."""
    began = time.perf_counter()
    async with running(["engine"], installation.address, installation.topics, installation.folder) as engine:
        await installation.client.resume_queue(QUEUE, timeout=_START_SECONDS)
        yield replace(installation, engine=engine), (time.perf_counter() - began) * 1_000


STEP_MEASURES: Final = {"step": _step, "call": _call, "sleeping": _sleeping}
