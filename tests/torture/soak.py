"""A soak test: an hour at half of the machine's capacity, with faults. Nothing may grow without bound.

    python -m tests.torture.soak --seconds 3600

It is a torture run with a steady load and short retentions, on a packaged Postgres with JIT and default
settings. Exits with 0 if no rule was broken and no figure grows. The samples and the logs of all processes
stay in the folder that it prints.
"""

import asyncio
import csv
import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median, quantiles
from typing import Final, NamedTuple

from bench.budget import cpu_seconds, postmaster
from rich.console import Console
from rich.table import Table
from tests.providers.postgres import packaged_postgres
from tests.torture.load import Mix
from tests.torture.run import ROLE_FAULTS, Deployment, Options, arguments, execute

from tidelog.log.port import TopicPartition
from tidelog.util.clock import wall_clock
from tidelog_events.identity import Partition
from tidelog_events.identity import Sequence as Number
from tidelog_projections.projection import Projection

_PAGE_MB: Final = os.sysconf("SC_PAGE_SIZE") / 1_000_000
_PARTS: Final = 4
_MIN_SAMPLES: Final = 3 * _PARTS
_MIN_SECONDS: Final = 300.0
_MIN_SHARE: Final = 0.02

_WINDOW: Final = 12
"""So many samples outlast a fault."""

COSTS: Final = {"Postgres CPU, ms a job": 0.5, "read of the log, ms": 2.0, "pickup p50, s": 0.05}
"""Costs and latencies. They must not even double for a while, as they do when a plan changes."""
FIGURES: Final = COSTS | {
    "memory, MB": 1.0,
    "open files": 1.0,
    "threads": 1.0,
    "jobs not ended": 100.0,
    "projector lag, events": 100.0,
    "projector lag, s": 0.5,
    "observer lag, events": 100.0,
    "observer lag, s": 0.5,
    "pickup p95, s": 0.5,
}
"""The figures that are sampled, and the smallest difference that counts as growth."""


class Sample(NamedTuple):
    """A figure at one time. `pid` is 0 for figures of the whole installation."""

    seconds: float
    role: str
    pid: int
    figure: str
    value: float


class Trend(NamedTuple):
    """A figure of a role over the run."""

    role: str
    figure: str
    warm: float
    end: float
    highest: float
    grows: bool


async def take_samples(deployment: Deployment, interval: float, path: Path, samples: list[Sample]) -> None:
    """Sample all figures until cancelled, and append them to a CSV file, too."""
    began = time.monotonic()
    async with await Projection.connect(deployment.settings.postgres) as projection:
        with path.open("w", encoding="utf-8", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(Sample._fields)
            while True:
                seconds = time.monotonic() - began
                positions = await projection.positions()
                projected = {partition: position.sequence for partition, position in positions.items()}
                taken = [
                    Sample(seconds, role.name, role.pid, *figure)
                    for role in deployment.roles
                    if role.pid is not None
                    for figure in _process_figures(role.pid)
                ]
                taken += [Sample(seconds, "all", 0, *figure) for figure in _figures(deployment, projected)]
                taken += [Sample(seconds, "all", 0, *figure) for figure in await _costs(deployment, interval)]
                writer.writerows(taken)
                file.flush()
                samples += taken


async def _costs(deployment: Deployment, seconds: float) -> list[tuple[str, float]]:
    """Measure for so many seconds."""
    server, counts = await postmaster(deployment.settings.postgres), deployment.audit.counts
    cpu, jobs, reads = cpu_seconds(server), counts["jobs enqueued"], []
    for _ in range(10):
        await asyncio.sleep(seconds / 10)
        began = time.monotonic()
        await deployment.log.end_offset(TopicPartition(deployment.settings.topics.commands, 0))
        reads.append(time.monotonic() - began)
    cost = (cpu_seconds(server) - cpu) / max(1, counts["jobs enqueued"] - jobs)
    return [("Postgres CPU, ms a job", 1_000 * cost), ("read of the log, ms", 1_000 * median(reads))]


def _process_figures(pid: int) -> Iterator[tuple[str, float]]:
    folder = Path(f"/proc/{pid}")
    try:
        yield "memory, MB", int((folder / "statm").read_text(encoding="ascii").split()[1]) * _PAGE_MB
        yield "open files", len(list((folder / "fd").iterdir()))
        yield "threads", len(list((folder / "task").iterdir()))
    except FileNotFoundError, ProcessLookupError:  # it has just ended
        return


def _figures(deployment: Deployment, projected: Mapping[Partition, Number]) -> Iterator[tuple[str, float]]:
    audit, now = deployment.audit, wall_clock()
    yield "jobs not ended", len(audit.unended)
    for role, (events, seconds) in (
        ("projector", audit.projector_lag(projected, now)),
        ("observer", audit.observer_lag(now)),
    ):
        yield f"{role} lag, events", events
        yield f"{role} lag, s", seconds
    pickups = audit.new_pickup_seconds()
    if len(pickups) > 1:
        twentieths = quantiles(pickups, n=20)
        yield "pickup p50, s", twentieths[9]
        yield "pickup p95, s", twentieths[18]


def trends(samples: Sequence[Sample], warm_up: float) -> list[Trend]:
    """The trend of each figure. A process is judged from `warm_up` seconds after its start."""
    by_figure: defaultdict[tuple[str, str], defaultdict[int, list[Sample]]]
    by_figure = defaultdict(lambda: defaultdict(list))
    for sample in samples:
        by_figure[sample.role, sample.figure][sample.pid].append(sample)
    found = []
    for (role, figure), by_process in by_figure.items():
        warm = [
            [s for s in taken if s.seconds >= taken[0].seconds + warm_up] for taken in by_process.values()
        ]
        values = [sample.value for taken in by_process.values() for sample in taken]
        first = next((taken[0].value for taken in warm if taken), values[0])
        grows = any(_grows(taken, FIGURES[figure]) for taken in warm)
        grows |= figure in COSTS and any(_doubles(taken, COSTS[figure]) for taken in warm)
        found.append(Trend(role, figure, first, values[-1], max(values), grows))
    return found


def _grows(samples: Sequence[Sample], step: float) -> bool:
    """Whether a figure of one process is higher in each quarter of the time than in the one before.

    A single rise is normal: an engine needs more memory after it has taken over partitions of another one.
    """
    if len(samples) < _MIN_SAMPLES or samples[-1].seconds - samples[0].seconds < _MIN_SECONDS:
        return False
    cuts = [len(samples) * part // _PARTS for part in range(_PARTS + 1)]
    levels = [median(sample.value for sample in samples[a:b]) for a, b in pairwise(cuts)]
    return all(b - a >= max(step, _MIN_SHARE * a) for a, b in pairwise(levels))


def _doubles(samples: Sequence[Sample], step: float) -> bool:
    """Whether a figure is ever twice as high as in the first window, for most of a window."""
    values = [sample.value for sample in samples]
    levels = [median(values[start : start + _WINDOW]) for start in range(len(values) - _WINDOW + 1)]
    return any(level - levels[0] >= max(step, levels[0]) for level in levels)


def main() -> int:
    """Run it from the command line."""
    parser = arguments("tests.torture.soak", __doc__, 3_600.0)
    parser.add_argument("--rate", type=float, help="jobs per second; default: half of the measured capacity")
    parser.add_argument("--log", choices=["kafka", "postgres"], default="kafka")
    given = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="tidelog-soak-"))
    retention = min(60.0, max(10.0, given.seconds / 20))  # so short that memory soon reaches a plateau
    gap = min(60.0, given.seconds / 10)
    options = Options(
        given.seed,
        given.seconds,
        faults=ROLE_FAULTS,
        gap=(0.75 * gap, 1.25 * gap),
        settle_seconds=given.settle_seconds,
        rate=given.rate,
        mix=Mix(batch=40, long=0.01, delayed=0.05, bursts=0.0),
        slots=100,
        retention=retention,
    )
    samples: list[Sample] = []
    interval = min(10.0, given.seconds / 60)
    outcome = execute(
        "Soak",
        options,
        given.log,
        folder,
        lambda deployment: take_samples(deployment, interval, folder / "samples.csv", samples),
        packaged_postgres,
    )
    found = trends(samples, warm_up=3 * retention)
    table = Table("role", "figure", "after warm-up", "end", "highest", "", title="Figures by role")
    for trend in found:
        values = (f"{value:,.2f}" for value in (trend.warm, trend.end, trend.highest))
        table.add_row(trend.role, trend.figure, *values, "GROWS" if trend.grows else "")
    Console().print(table)
    has_failed = outcome is None or bool(outcome.problems) or any(trend.grows for trend in found)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
