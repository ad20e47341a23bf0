"""Durable jobs in Tidelog, Restate, DBOS and Absurd: `steps`, `wide` and `long` in `make bench-peers`.

Each step is recorded before the next one starts, and each caller waits for its result.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from statistics import median
from typing import Any, Final, TypeAlias

import tidelog
from bench.budget import Meter, Usage
from bench.figures import Figure, MeasureFailed
from bench.restate_peer import running_restate
from bench.tools import TOOLS, Setup, process, role
from bench.workload import LENGTH, STEPS, WIDTH, add_one
from tidelog import StrictContext

Call: TypeAlias = Callable[[int], Awaitable[int]]
"""Runs a job with a number, and returns its result."""
Calls: TypeAlias = Mapping[str, Call]
"""The jobs that a tool has, by name."""

_ADDS: Final = {"plain": 1, "three_steps": len(STEPS), "one_call": 1}
"""What each job adds to its number."""
_WIDE: Final = ("hundred_steps", "hundred_calls")
"""The jobs of the scenario `wide`. They add `WIDTH`."""
_LONG: Final = "two_hundred_steps_in_a_row"
"""The job of the scenario `long`. It adds `LENGTH`."""
_JOBS: Final = {"steps": _ADDS, "wide": dict.fromkeys(_WIDE, WIDTH), "long": {_LONG: LENGTH}}
_ALONE_JOBS: Final = 100
_SETTLE_SECONDS: Final = 0.6
"""A projector writes its rows up to half a second after the results, and that work must count too."""
_POLL_SECONDS: Final = 0.005
"""Of Absurd's worker and caller. By default they wait 250 and 50 ms, which would be most of its time."""

app = tidelog.App()


@app.job("plain", queue="bench")
async def plain(number: int) -> int:
    """A job without steps."""
    return number + 1


@app.job("three-steps", queue="bench")
async def three_steps(ctx: StrictContext, number: int) -> int:
    """A job with three steps in sequence."""
    for name in STEPS:
        number = await ctx.step(name, add_one, number)
    return number


@app.job("long", queue="bench")
async def long(ctx: StrictContext, number: int) -> int:
    """A job with many steps in sequence."""
    for index in range(LENGTH):
        number = await ctx.step(f"step-{index}", add_one, number)
    return number


@app.job("one-call", queue="bench")
async def one_call(ctx: StrictContext, number: int) -> int:
    """A job that waits for one child."""
    return await ctx.call("child", plain.job(number))


@app.job("hundred-steps", queue="bench")
async def hundred_steps(ctx: StrictContext, number: int) -> int:
    """A job with steps side by side."""
    return number + int(sum(await ctx.gather(*(ctx.step(f"step-{n}", add_one, 0) for n in range(WIDTH)))))


@app.job("hundred-calls", queue="bench")
async def hundred_calls(ctx: StrictContext, number: int) -> int:
    """A job with children side by side."""
    return number + int(sum(await ctx.gather(*(ctx.call(f"child-{n}", plain.job(0)) for n in range(WIDTH)))))


@asynccontextmanager
async def _tidelog(setup: Setup, database: Any) -> AsyncIterator[Calls]:
    """With engine, projector and worker in their own processes."""
    worker = [sys.executable, *role("worker", "bench.workflows:app", "--concurrency", str(setup.slots))]
    async with TOOLS[setup.tool].running(setup, database), process(worker), app.client() as client:
        yield _calls_of(client)


@asynccontextmanager
async def _tidelog_inside(setup: Setup, _database: Any) -> AsyncIterator[Calls]:
    """With all roles in the caller's process, as in DBOS."""
    os.environ.update(
        TIDELOG_LOG=setup.postgres, TIDELOG_POSTGRES=setup.postgres, TIDELOG_STORE=f"{setup.folder}/store"
    )
    async with tidelog.running(app, concurrency=setup.slots) as client:
        yield _calls_of(client)


def _calls_of(client: tidelog.Client) -> Calls:
    async def call(handler: Any, number: int) -> int:
        return int(await client.call(handler.job(number), timeout=60))

    jobs = {
        "plain": plain,
        "three_steps": three_steps,
        "hundred_steps": hundred_steps,
        _LONG: long,
        "one_call": one_call,
        "hundred_calls": hundred_calls,
    }
    return {name: partial(call, job) for name, job in jobs.items()}


@asynccontextmanager
async def _restate(setup: Setup, _database: Any) -> AsyncIterator[Calls]:
    """With the server and the handlers in their own processes."""
    async with running_restate(setup.folder) as call:
        yield {name: partial(call, name) for name in (*_ADDS, *_WIDE, _LONG)}


@asynccontextmanager
async def _dbos(setup: Setup, _database: Any) -> AsyncIterator[Calls]:
    """The workflow runs in the caller's process, without a queue, which is its fastest way."""
    from dbos import DBOS

    DBOS(config={"name": "bench", "system_database_url": setup.postgres, "log_level": "WARNING"})
    step = DBOS.step()(add_one)

    async def workflow(steps: int, number: int) -> int:
        for _ in range(steps):
            number = await step(number)
        return number

    call = DBOS.workflow()(workflow)
    await asyncio.to_thread(DBOS.launch)
    try:
        yield {"three_steps": partial(call, len(STEPS)), _LONG: partial(call, LENGTH)}
    finally:
        await asyncio.to_thread(DBOS.destroy)


@asynccontextmanager
async def _absurd(setup: Setup, database: Any) -> AsyncIterator[Calls]:
    """With a worker in its own process."""
    from absurd_sdk import AsyncAbsurd
    from absurdctl import BUNDLED_SCHEMA_SQL

    await database.execute(BUNDLED_SCHEMA_SQL)
    peer = AsyncAbsurd(setup.postgres)
    await peer.create_queue()

    async def call(number: int) -> int:
        task_id = (await peer.spawn("three-steps", number, queue="default"))["task_id"]
        while (task := await peer.fetch_task_result(task_id)).state != "completed":  # noqa: ASYNC110  it polls
            await asyncio.sleep(_POLL_SECONDS * max(1, len(asyncio.all_tasks()) // 5))
        return int(task.result)

    async with process([sys.executable, "-m", "bench.workflows", setup.postgres, str(setup.slots)]):
        yield {"three_steps": call}
    await peer.close()


async def _work_for_absurd(dsn: str, slots: int) -> None:
    from absurd_sdk import AsyncAbsurd

    async def task(number: int, ctx: Any) -> int:
        for name in STEPS:
            number = await ctx.step(name, lambda number=number: add_one(number))
        return number

    peer = AsyncAbsurd(dsn)
    peer.register_task(name="three-steps")(task)
    await peer.start_worker(concurrency=slots, poll_interval=_POLL_SECONDS)


WORKFLOW_TOOLS: Final[Mapping[str, Callable[[Setup, Any], AbstractAsyncContextManager[Calls]]]] = {
    "tidelog": _tidelog,
    "tidelog-kafka": _tidelog,
    "tidelog-kafka-unflushed": _tidelog,
    "tidelog-inside": _tidelog_inside,
    "restate": _restate,
    "dbos": _dbos,
    "absurd": _absurd,
}


async def measure_steps(setup: Setup, meter: Meter) -> Mapping[Figure, float]:
    """Measure each job that the tool has."""
    values: dict[Figure, float] = {}
    async with WORKFLOW_TOOLS[setup.tool](setup, meter.database) as calls:
        for name, call in calls.items():
            if name in _JOBS[setup.scenario]:
                values |= await _measure_job(name, call, setup, meter)
    return values


async def _measure_job(name: str, call: Call, setup: Setup, meter: Meter) -> Mapping[Figure, float]:
    """Run a job with as many callers as slots, and then with a single one. A large job has only one."""

    async def run(jobs: int) -> list[float]:
        times = []
        for number in range(jobs):
            began = time.perf_counter()
            if await call(number) != number + _JOBS[setup.scenario][name]:
                raise MeasureFailed(f"the job {name} gave a wrong result")
            times.append(1_000 * (time.perf_counter() - began))
        return times

    async def usage() -> Usage:
        await asyncio.sleep(_SETTLE_SECONDS)
        return await meter.read(())

    title, values = name.replace("_", " "), {}
    await asyncio.gather(*(run(4) for _ in range(setup.slots if name in _ADDS else 1)))
    await meter.database.execute("ANALYZE")
    before = await usage()
    if name in _ADDS:
        each, began = max(1, setup.jobs // setup.slots), time.perf_counter()
        await asyncio.gather(*(run(each) for _ in range(setup.slots)))
        seconds, after = time.perf_counter() - began, await usage()
        jobs, many = each * setup.slots, f"{title}, {setup.slots} at once"
        values[Figure(many, "jobs/s")] = jobs / seconds
        values[Figure(f"{many}: CPU", "µs/job")] = 1_000_000 * (after - before).cpu / jobs
        before = after
    jobs, alone = _ALONE_JOBS if name in _ADDS else setup.jobs, f"{title}, one at a time"
    times, used = await run(jobs), await usage() - before
    values |= {
        Figure(f"{alone}: call to result, p50", "ms"): median(times),
        Figure(f"{alone}: CPU", "µs/job"): 1_000_000 * used.cpu / jobs,
        Figure(f"{alone}: transactions", "/job"): used.transactions / jobs,
        Figure(f"{alone}: requests to Kafka", "/job"): used.requests / jobs,
    }
    return {figure: value for figure, value in values.items() if value}


if __name__ == "__main__":
    asyncio.run(_work_for_absurd(sys.argv[1], int(sys.argv[2])))
