"""What `make bench-peers` measures of each tool. `python -m bench.scenarios SETUP` runs one scenario.

It has a process of its own, so that the interpreter can be that of the peers, or of an earlier release.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, TypeAlias

import asyncpg
import orjson

from bench.budget import Meter, Usage
from bench.figures import Figure, MeasureFailed
from bench.requests import count_requests
from bench.tools import FILE, HANDLER_SECONDS, LINE_BYTES, TOOLS, Setup, Tool, process

Values: TypeAlias = Mapping[Figure, float]

DRAIN = Figure("drain, until the tables show it", "jobs/s")
MANY = Figure("enqueue many, awaited", "jobs/s")
FULL = Figure("enqueue and run at once", "jobs/s")
FULL_CPU = Figure("CPU at full load", "µs/job")
WAL = Figure("WAL at full load", "B/job")
DISK = Figure("disk at full load", "B/job")
LATER_CPU = Figure("CPU of purge and cleanup", "µs/job")
LATER_WAL = Figure("WAL of purge and cleanup", "B/job")
STAYS = Figure("disk that stays, at full load", "B/job")
ONE = Figure("enqueue one by one, awaited", "jobs/s")
PICKUP = Figure("pickup at 20 jobs/s, p50", "ms")
PICKUP_P95 = Figure("pickup at 20 jobs/s, p95", "ms")
QUIET_CPU = Figure("CPU at 20 jobs/s", "µs/job")
QUIET_WAL = Figure("WAL at 20 jobs/s", "B/job")
QUIET_DISK = Figure("disk at 20 jobs/s", "B/job")
QUIET_STAYS = Figure("disk that stays, one by one", "B/job")
IDLE = Figure("idle", "% of a core")
IDLE_REQUESTS = Figure("idle: requests to Kafka", "1/s")

STEPS_ONLY: Final = ("tidelog-inside", "restate", "dbos", "absurd")
"""The tools that are only in the scenarios `steps`, `wide` and `long`."""

_AT_ONCE: Final = 10_000
_AT_ONCE_WHILE_RUNNING: Final = 500
_WARM_UP_JOBS: Final = 500
_PICKUP_JOBS: Final = 160
_PICKUP_RATE: Final = 20
_ONE_SECONDS: Final = 2.0
_IDLE_SECONDS: Final = 30.0
"""All that is periodic happens in this time: claims end, topics are compared, the log is cleaned."""
_SETTLE_SECONDS: Final = 5.0
_CROWD_SETTLE_SECONDS: Final = 16.0
_STALLED_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.05
_MICROS: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class _System:
    """A tool on new servers. Its worker writes a line for each job to `file`."""

    tool: Tool
    scenario: Scenario
    meter: Meter
    file: Path

    @asynccontextmanager
    async def worker(self) -> AsyncIterator[None]:
        variables = {FILE: str(self.file), HANDLER_SECONDS: str(self.scenario.handler_seconds)}
        async with process([sys.executable, *self.tool.worker()], variables):
            yield

    async def analyze(self) -> None:
        """Give Postgres the statistics that autovacuum would have collected in an installation that runs."""
        await self.meter.database.execute("ANALYZE")

    async def usage(self) -> Usage:
        return await self.meter.read(self.tool.files())

    async def finish(self, jobs: int) -> None:
        """Wait until so many jobs have run in all, and the tool's tables show it."""
        size, changed = 0, time.monotonic()
        while size < jobs * LINE_BYTES or not await self.tool.shows_ended(jobs):
            await asyncio.sleep(_POLL_SECONDS)
            if (now := self.file.stat().st_size) > size:
                size, changed = now, time.monotonic()
            elif time.monotonic() - changed > _STALLED_SECONDS:
                raise MeasureFailed(f"it stalled after {size // LINE_BYTES:,} of {jobs:,} jobs")

    def times(self) -> list[tuple[float, float]]:
        """When each job was started and sent, the first start first."""
        pairs = (line.split() for line in self.file.read_bytes().splitlines())
        return sorted((float(started), float(sent)) for sent, started in pairs)

    async def clean_up(self) -> Usage:
        """Do the work that ended jobs cause in the next days. Returns what it took."""
        before = await self.usage()
        await self.tool.clean_up()
        await self.meter.database.execute("VACUUM")
        return await self.usage() - before

    async def disk_that_stays(self) -> int:
        """Without the free space in Postgres' files, which later jobs use."""
        await self.meter.database.execute("VACUUM FULL")
        return (await self.meter.read(self.tool.files(staying=True))).disk


async def _drain(system: _System, jobs: int) -> Values:
    """Enqueue jobs, then start a worker."""
    began = time.perf_counter()
    for first in range(0, jobs, _AT_ONCE):
        await system.tool.enqueue_many(min(_AT_ONCE, jobs - first))
    seconds = time.perf_counter() - began
    await system.analyze()
    async with system.worker():
        await system.finish(jobs)
        ended = time.time()
    return {MANY: jobs / seconds, DRAIN: jobs / (ended - system.times()[0][0])}


async def _enqueue_and_run(system: _System, jobs: int, done: int = 0) -> tuple[float, Usage]:
    """Returns the rate, and what the jobs took. A worker must run, which has finished `done` jobs."""
    await system.tool.enqueue_many(_WARM_UP_JOBS)
    await system.analyze()
    await system.finish(done + _WARM_UP_JOBS)
    before, began = await system.usage(), time.perf_counter()
    for first in range(0, jobs, _AT_ONCE_WHILE_RUNNING):
        await system.tool.enqueue_many(min(_AT_ONCE_WHILE_RUNNING, jobs - first))
    await system.finish(done + _WARM_UP_JOBS + jobs)
    return jobs / (time.perf_counter() - began), await system.usage() - before


async def _full(system: _System, jobs: int) -> Values:
    empty = await system.usage()
    async with system.worker():
        rate, used = await _enqueue_and_run(system, jobs)
    values = {FULL: rate, FULL_CPU: used.cpu / jobs * _MICROS}
    if not system.tool.uses_postgres:
        return values
    later = await system.clean_up() - await system.clean_up()  # the second has no jobs, only fixed costs
    all_jobs = _WARM_UP_JOBS + jobs
    return values | {
        WAL: used.wal / jobs,
        DISK: used.disk / jobs,
        LATER_CPU: later.cpu / all_jobs * _MICROS,
        LATER_WAL: later.wal / all_jobs,
        STAYS: (await system.disk_that_stays() - empty.disk) / all_jobs,
    }


def _costs(title: str, jobs: int, rate: float, used: Usage) -> dict[Figure, float]:
    values = {
        Figure(title, "jobs/s"): rate,
        Figure(f"{title}: CPU", "µs/job"): used.cpu / jobs * _MICROS,
        Figure(f"{title}: transactions", "/100 jobs"): 100 * used.transactions / jobs,
        Figure(f"{title}: requests to Kafka", "/100 jobs"): 100 * used.requests / jobs,
    }
    return {figure: value for figure, value in values.items() if value}


async def _ten_slots(title: str, system: _System, jobs: int) -> Values:
    async with system.worker():
        return _costs(title, jobs, *await _enqueue_and_run(system, jobs))


async def _crowd(system: _System, jobs: int) -> Values:
    """One client and one worker run jobs: alone, and then beside a crowd that waits for another queue."""
    from bench.crowd import crowd  # it needs 0.3.0 or later

    async with system.worker():
        values = _costs("2 connected", jobs, *await _enqueue_and_run(system, jobs))
        async with crowd():
            await asyncio.sleep(_CROWD_SETTLE_SECONDS)
            share, requests = await _while_idle(system)
            values[Figure("700 connected: idle", IDLE.unit)] = share
            values[Figure("700 connected: idle, requests to Kafka", IDLE_REQUESTS.unit)] = requests
            rate, used = await _enqueue_and_run(system, jobs, _WARM_UP_JOBS + jobs)
    beyond_idle = (used.cpu / jobs - share / 100 / rate) * _MICROS
    values |= _costs("700 connected", jobs, rate, used)
    return values | {Figure("700 connected: CPU beyond that of idling", "µs/job"): beyond_idle}


async def _quiet(system: _System, jobs: int) -> Values:
    """Each job is enqueued alone: first at a steady rate, then as fast as they are confirmed."""
    tool, empty = system.tool, await system.usage()
    async with system.worker():
        for _ in range(_WARM_UP_JOBS):
            await tool.enqueue()
        await system.finish(_WARM_UP_JOBS)
        before, began = await system.usage(), time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number in range(jobs):
                await asyncio.sleep(began + number / _PICKUP_RATE - time.monotonic())
                group.create_task(tool.enqueue())
        await system.finish(_WARM_UP_JOBS + jobs)
        used = await system.usage() - before
    waits = sorted(1_000 * (started - sent) for started, sent in system.times()[_WARM_UP_JOBS:])
    count, began = 0, time.perf_counter()
    while (seconds := time.perf_counter() - began) < _ONE_SECONDS:
        await tool.enqueue()
        count += 1
    values = {
        ONE: count / seconds,
        PICKUP: median(waits),
        PICKUP_P95: waits[len(waits) * 95 // 100],
        QUIET_CPU: used.cpu / jobs * _MICROS,
    }
    if not tool.uses_postgres:
        return values
    all_jobs = _WARM_UP_JOBS + jobs + count
    async with system.worker():
        await system.finish(all_jobs)
    await system.clean_up()
    return values | {
        QUIET_WAL: used.wal / jobs,
        QUIET_DISK: used.disk / jobs,
        QUIET_STAYS: (await system.disk_that_stays() - empty.disk) / all_jobs,
    }


async def _while_idle(system: _System) -> tuple[float, float]:
    """Returns the percentage of a core without this process, and the requests to Kafka each second."""
    before, own = await system.usage(), time.process_time()
    await asyncio.sleep(_IDLE_SECONDS)
    own, used = time.process_time() - own, await system.usage() - before
    return 100 * (used.cpu - own) / _IDLE_SECONDS, used.requests / _IDLE_SECONDS


async def _idle(system: _System, jobs: int) -> Values:
    """The worker and the servers after a job."""
    async with system.worker():
        await system.tool.enqueue_many(jobs)
        await system.finish(jobs)
        await asyncio.sleep(_SETTLE_SECONDS)
        share, requests = await _while_idle(system)
    return {IDLE: share, IDLE_REQUESTS: requests} if requests else {IDLE: share}


@dataclass(frozen=True, slots=True)
class Scenario:
    """A measure, and how many jobs it has by default.

    Attributes:
        run: None for the durable jobs, which have other tools.
        scales: whether `--jobs` and a tool's `share` change that number.
        slots, queues: as in `Setup`.
    """

    run: Callable[[_System, int], Awaitable[Values]] | None
    jobs: int
    scales: bool = True
    slots: int = 10
    queues: int = 1
    handler_seconds: float = 0.0

    def suits(self, tool: str) -> bool:
        """Whether the tool can run it."""
        if self is SCENARIOS["long"] and tool == "absurd":
            return False
        if self.run is None:
            return tool in {"tidelog", "tidelog-kafka", "tidelog-kafka-unflushed", *STEPS_ONLY}
        if tool == "pgqueuer-unlimited":
            return isinstance(self.run, partial)  # a backlog, which the others run with ten slots
        if self.run is _crowd:
            return tool.startswith("tidelog-kafka")
        if tool == "tidelog-kafka-256":
            return False
        return tool in TOOLS and (self.queues == 1 or TOOLS[tool].has_queues)


SCENARIOS: Final[Mapping[str, Scenario]] = {
    "defaults": Scenario(partial(_ten_slots, "10 slots"), 5_000),
    "queues": Scenario(partial(_ten_slots, "10 slots, 8 queues"), 5_000, queues=8),
    "10ms": Scenario(partial(_ten_slots, "10 slots, handlers of 10 ms"), 2_000, handler_seconds=0.01),
    "drain": Scenario(_drain, 100_000, slots=500),
    "full": Scenario(_full, 20_000, slots=500),
    "quiet": Scenario(_quiet, _PICKUP_JOBS, scales=False),
    "idle": Scenario(_idle, 1, scales=False),
    "steps": Scenario(None, 1_000, slots=50),
    "wide": Scenario(None, 10, scales=False, slots=50),
    "long": Scenario(None, 5, scales=False, slots=50),
    "crowd": Scenario(_crowd, 3_000),
}


async def _measure(setup: Setup) -> Values:
    file = Path(setup.folder) / "jobs"
    file.touch()
    count_requests(Path(setup.folder))
    scenario = SCENARIOS[setup.scenario]
    database = await asyncpg.connect(setup.postgres)
    try:
        meter = Meter(database, [os.getpid(), *setup.servers])
        if scenario.run is None:
            from bench.workflows import measure_steps  # releases without steps cannot import it

            return await measure_steps(setup, meter)
        async with TOOLS[setup.tool].running(setup, database) as tool:
            return await scenario.run(_System(tool, scenario, meter, file), setup.jobs)
    finally:
        await database.close()


if __name__ == "__main__":
    _setup = Setup(**orjson.loads(sys.argv[1]))
    _rows = [(figure.label, figure.unit, value) for figure, value in asyncio.run(_measure(_setup)).items()]
    (Path(_setup.folder) / "values.json").write_bytes(orjson.dumps(_rows))
