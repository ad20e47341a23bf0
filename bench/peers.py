"""Compares Tidelog with other job queues: `make bench-peers`.

Each tool gets new servers, one process that enqueues, and one worker. They take turns, so a busy machine
slows down all of them. The worker writes a line for each job to a file.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from importlib.metadata import version
from math import inf
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, Final

import typer
from rich.console import Console
from rich.table import Table
from tests.providers.kafka_jars import NoBroker
from tests.providers.packages import CommandFailed

from bench.figures import Figure, MeasureFailed
from bench.machine import this_machine
from bench.plot import draw
from bench.tools import FILE, LINE_BYTES, TOOLS, Tool, process
from tidelog_events.errors import TidelogError

ONE = Figure("enqueue one after the other", "jobs/s")
PICKUP = Figure("pickup at 20 jobs/s, p50", "ms")
PICKUP_P95 = Figure("pickup at 20 jobs/s, p95", "ms")

_BACKLOGS: Final = [1_000, 10_000, 100_000]
_AT_ONCE: Final = 10_000
_ONE_SECONDS: Final = 3.0
_PICKUP_JOBS: Final = 200
_PICKUP_RATE: Final = 20
_WARM_UP_JOBS: Final = 500
"""Sent one by one. A new Kafka broker interprets its code until it has run some hundred times."""
_DRAIN_SECONDS: Final = 20.0
"""If a tool does not drain a backlog within this time, its figure is how fast it ran jobs until then."""
_ENQUEUE_SECONDS: Final = 200.0
"""A backlog that would take longer to enqueue is left out."""
_TIMEOUT_SECONDS: Final = 120.0
_PACKAGES: Final = ("pgqueuer", "procrastinate", "taskiq", "taskiq-aio-kafka", "celery")

_stderr = Console(stderr=True)


def _enqueue(backlog: int) -> Figure:
    return Figure(f"enqueue {backlog:,}", "jobs/s")


def _run(backlog: int) -> Figure:
    return Figure(f"run {backlog:,}", "jobs/s")


class _Jobs:
    """The jobs that a worker has started, in a file."""

    def __init__(self, file: Path) -> None:
        self._file = file

    async def reach(self, count: int, seconds: float) -> bool:
        """Wait until so many jobs have started. Returns false if the time was too short."""
        deadline = time.monotonic() + seconds
        while self._file.stat().st_size < count * LINE_BYTES:
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(0.1)
        return True

    async def require(self, count: int) -> None:
        """As `reach`. Raises `MeasureFailed`."""
        if not await self.reach(count, _TIMEOUT_SECONDS):
            raise MeasureFailed(f"fewer than {count:,} jobs ran within {_TIMEOUT_SECONDS:g} s")

    def times(self) -> list[tuple[float, float]]:
        """When each job was started and sent, the first start first."""
        pairs = (line.split() for line in self._file.read_bytes().splitlines())
        return sorted((float(started), float(sent)) for sent, started in pairs)


@asynccontextmanager
async def _worker(tool: Tool, environment: Mapping[str, str]) -> AsyncIterator[_Jobs]:
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        file = Path(folder) / "jobs"
        file.touch()
        async with process([sys.executable, *tool.worker()], {**environment, FILE: str(file)}):
            yield _Jobs(file)


async def _latency(name: str) -> Mapping[Figure, float]:
    async with TOOLS[name].running() as (tool, environment):
        async with _worker(tool, environment) as jobs:
            for _ in range(_WARM_UP_JOBS):
                await tool.enqueue()
            await jobs.require(_WARM_UP_JOBS)
            began = time.monotonic()
            async with asyncio.TaskGroup() as group:
                for number in range(_PICKUP_JOBS):
                    await asyncio.sleep(began + number / _PICKUP_RATE - time.monotonic())
                    group.create_task(tool.enqueue())
            await jobs.require(_WARM_UP_JOBS + _PICKUP_JOBS)
            waits = sorted(1_000 * (started - sent) for started, sent in jobs.times()[_WARM_UP_JOBS:])
        count, began = 0, time.perf_counter()
        while (seconds := time.perf_counter() - began) < _ONE_SECONDS:
            await tool.enqueue()
            count += 1
        return {ONE: count / seconds, PICKUP: median(waits), PICKUP_P95: waits[len(waits) * 95 // 100]}


async def _drain(name: str, backlog: int) -> Mapping[Figure, float]:
    """Enqueue jobs, then start a worker."""
    async with TOOLS[name].running() as (tool, environment):
        began = time.perf_counter()
        for first in range(0, backlog, _AT_ONCE):
            await tool.enqueue_many(min(_AT_ONCE, backlog - first))
        seconds = time.perf_counter() - began
        async with _worker(tool, environment) as jobs:
            await jobs.require(2)
            await jobs.reach(backlog, _DRAIN_SECONDS)
            times = jobs.times()
        rate = (len(times) - 1) / (times[-1][0] - times[0][0])
        return {_enqueue(backlog): backlog / seconds, _run(backlog): rate}


async def _compare(
    names: Sequence[str], rounds: int, backlogs: Sequence[int]
) -> Mapping[str, list[Mapping[Figure, float]]]:
    task = asyncio.current_task()
    if task is not None:  # by default, SIGTERM would leave the servers and workers running
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    found: dict[str, list[Mapping[Figure, float]]] = {name: [] for name in names}
    for _ in range(rounds):
        for name in names:
            with _stderr.status(name):
                values = dict(await _latency(name))
                rate = inf
                for backlog in sorted(backlogs):
                    if backlog / rate > _ENQUEUE_SECONDS:
                        break
                    try:
                        values |= await _drain(name, backlog)
                    except MeasureFailed as error:
                        _stderr.print(f"{name} with {backlog:,} jobs: {error}", markup=False)
                        break
                    rate = values[_enqueue(backlog)]
            found[name].append(values)
            _stderr.print(name, {figure.label: round(value, 1) for figure, value in values.items()})
    return found


def _table(title: str, figures: Sequence[Figure], found: Mapping[str, list[Mapping[Figure, float]]]) -> Table:
    """The medians, and in brackets how they compare with the first tool in the same round."""
    table = Table("", *(f"{figure.label}\n{figure.unit}" for figure in figures), title=title)
    first = next(iter(found.values()))
    for name, rounds in found.items():
        cells = []
        for figure in figures:
            if not all(figure in values for values in (*rounds, *first)):
                cells.append("-")
                continue
            value = median(values[figure] for values in rounds)
            ratio = median(ours[figure] / base[figure] for ours, base in zip(rounds, first, strict=True))
            cells.append(f"{value:,.0f}" if value >= 100 else f"{value:.1f}")
            if rounds is not first:
                cells[-1] += f" ({ratio:.2f})"
        table.add_row(name, *cells)
    return table


def main(
    rounds: Annotated[int, typer.Option(min=1, help="How often to measure each tool.")] = 3,
    only: Annotated[list[str] | None, typer.Option(help=f"Only one of: {'; '.join(TOOLS)}.")] = None,
    backlog: Annotated[
        list[int] | None,
        typer.Option(min=2, help="How many jobs wait when the worker starts. Can be repeated."),
    ] = None,
    plot: Annotated[Path | None, typer.Option(help="Draw how fast the jobs ran, as SVG.")] = None,
) -> None:
    """Compare Tidelog with other job queues."""
    machine = this_machine()
    names, backlogs = only or list(TOOLS), backlog or _BACKLOGS
    try:
        found = asyncio.run(_compare(names, rounds, backlogs))
    except (TidelogError, NoBroker, CommandFailed) as error:
        _stderr.print(f"The comparison failed: {error}", style="red", markup=False)
        raise typer.Exit(1) from None
    except asyncio.CancelledError:
        raise typer.Exit(128 + signal.SIGTERM) from None
    console = Console()
    console.print("Medians of all rounds. In brackets: compared with the first row.")
    console.print(_table("One job at a time", (ONE, PICKUP, PICKUP_P95), found))
    both = [figure(size) for figure in (_enqueue, _run) for size in backlogs]
    console.print(_table("Many jobs: enqueue them, then start a worker", both, found))
    if plot is not None:
        medians = {
            name: {
                size: median(values[_run(size)] for values in rounds)
                for size in backlogs
                if all(_run(size) in values for values in rounds)
            }
            for name, rounds in found.items()
        }
        plot.write_text(draw(medians), encoding="utf-8")
    for name in names:
        console.print(f"{name}: {TOOLS[name].guarantees}", highlight=False, soft_wrap=True)
    packages = ", ".join(f"{name} {version(name)}" for name in _PACKAGES)
    console.print(
        f"{machine.cpu}, {machine.cores} cores; {machine.python}; {packages}; commit {machine.revision}",
        highlight=False,
        soft_wrap=True,
    )


if __name__ == "__main__":
    typer.run(main)
