"""Compares Tidelog with other job queues, and with an earlier release: `make bench-peers`.

Each tool gets a new Postgres, one process that enqueues, and one worker. They take turns, so a busy machine
slows down all of them. `scenarios.py` has what is measured.
"""

import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, Final

import orjson
import typer
from rich.console import Console
from rich.table import Table
from tests.providers.kafka_broker import JavaBroker
from tests.providers.kafka_jars import NoBroker
from tests.releases.checkout import ROOT, install

from bench.figures import Figure
from bench.machine import this_machine
from bench.restate_peer import isolated, server_version, why_unavailable
from bench.scenarios import SCENARIOS, STEPS_ONLY, Values
from bench.tools import TOOLS, Setup
from tidelog_events.errors import TidelogError
from tidelog_postgres.embedded import EmbeddedPostgres

ToolName = StrEnum("ToolName", {name: name for name in (*TOOLS, *STEPS_ONLY)})  # type: ignore[misc]  # not literals
ScenarioName = StrEnum("ScenarioName", {name: name for name in SCENARIOS})  # type: ignore[misc]

_PREFIX: Final = "tidelog-bench-"
_PEERS: Final = ROOT / ".cache/peers/bin/python"
_PACKAGES: Final = (
    "pgqueuer",
    "procrastinate",
    "taskiq",
    "taskiq-aio-kafka",
    "celery",
    "dbos",
    "absurd-sdk",
    "restate-sdk",
)
_VERSIONS: Final = (
    f"import importlib.metadata as m; print(*(f'{{n}} {{m.version(n)}};' for n in {_PACKAGES}))"
)

_JAVA_OPTIONS: Final = ["-Xms1g", "-Xmx1g"]
"""As Kafka's own script: with the optimising compiler, which the broker of the tests lacks."""
_WARM_UP_JOBS: Final = 30_000
"""With 10 slots they cause some 25,000 requests. Java optimises a method after 5,000 to 15,000 calls."""

_stderr = Console(stderr=True)


@dataclass(frozen=True, slots=True)
class _Entrant:
    """A column of the result: a tool, and the interpreter that has it."""

    title: str
    tool: str
    python: Path

    @property
    def uses_kafka(self) -> bool:
        return self.tool in TOOLS and TOOLS[self.tool].uses_kafka


@dataclass(frozen=True, slots=True)
class _Kafka:
    address: str
    data: Path
    pid: int


@contextmanager
def _broker(entrant: _Entrant) -> Iterator[_Kafka]:
    """A warm broker on this machine, so that its CPU time counts.

    Each entrant gets its own, because Tidelog may change whether the broker flushes its internal topics.
    """
    warm_up = entrant
    if not entrant.tool.startswith("tidelog"):
        warm_up = _Entrant("warm-up", "tidelog-kafka-unflushed", Path(sys.executable))
    with TemporaryDirectory(prefix=_PREFIX) as folder:
        broker = JavaBroker(Path(folder))
        broker.java_options = _JAVA_OPTIONS
        broker.start()
        try:
            kafka = _Kafka(broker.address, Path(folder) / "data", broker.pid)
            _run(warm_up, "defaults", _WARM_UP_JOBS, kafka)
            yield kafka
        finally:
            broker.stop()


def _run(entrant: _Entrant, scenario: str, jobs: int, kafka: _Kafka | None) -> Values:
    """Returns nothing if the scenario fails."""
    with TemporaryDirectory(prefix=_PREFIX) as folder, TemporaryDirectory(prefix=_PREFIX) as postgres:
        server = EmbeddedPostgres.start_blocking(Path(postgres))
        try:
            postmaster = int((server.folder / "data/postmaster.pid").read_text().split()[0])
            servers = [postmaster, kafka.pid] if kafka else [postmaster]
            if entrant.tool == "restate":
                servers = []  # it has its own storage
            address, data = (kafka.address, kafka.data) if kafka else ("", "")
            load = SCENARIOS[scenario].slots, SCENARIOS[scenario].queues
            setup = Setup(
                entrant.tool, scenario, jobs, folder, server.dsn, address, str(data), servers, *load
            )
            command = [str(entrant.python), "-m", "bench.scenarios", orjson.dumps(setup).decode()]
            if entrant.tool == "restate":
                command = isolated(*command)
            with subprocess.Popen(command, cwd=ROOT) as running:  # noqa: S603
                try:
                    running.wait()
                finally:
                    running.send_signal(signal.SIGINT)  # it stops its own processes
        finally:
            server.stop_blocking()
        if running.returncode:
            _stderr.print(f"{entrant.title} failed in the scenario {scenario}.", style="red", markup=False)
            return {}
        rows = orjson.loads((Path(folder) / "values.json").read_bytes())
    return {Figure(label, unit): value for label, unit, value in rows}


def _round(
    entrants: Sequence[_Entrant],
    scenarios: Sequence[str],
    jobs: int | None,
    brokers: Mapping[_Entrant, _Kafka],
) -> dict[str, dict[Figure, float]]:
    """Each scenario with one tool after the other."""
    values: dict[str, dict[Figure, float]] = {entrant.title: {} for entrant in entrants}
    for name in scenarios:
        scenario = SCENARIOS[name]
        for entrant in filter(lambda entrant: SCENARIOS[name].suits(entrant.tool), entrants):
            share = TOOLS[entrant.tool].share if entrant.tool in TOOLS else 1
            count = max(1, round((jobs or scenario.jobs) * share)) if scenario.scales else scenario.jobs
            with _stderr.status(f"{name}: {entrant.title}"):
                found = _run(entrant, name, count, brokers.get(entrant))
            _stderr.print(entrant.title, {figure.label: round(value, 1) for figure, value in found.items()})
            values[entrant.title] |= found
    return values


def _table(found: Mapping[str, list[Values]]) -> Table:
    """The medians, and in brackets how they compare with the first tool in the same round."""
    table = Table("", "", *found)
    first = next(iter(found.values()))
    for figure in dict.fromkeys(each for rounds in found.values() for values in rounds for each in values):
        cells = []
        for rounds in found.values():
            if not all(figure in values for values in rounds):
                cells.append("-")
                continue
            value = median(values[figure] for values in rounds)
            cells.append(f"{value:,.0f}" if value >= 100 else f"{value:.1f}")
            if rounds is not first and all(base.get(figure) for base in first):
                ratio = median(ours[figure] / base[figure] for ours, base in zip(rounds, first, strict=True))
                cells[-1] += f" ({ratio:.2f})"
        table.add_row(figure.label, figure.unit, *cells)
    return table


def main(
    rounds: Annotated[int, typer.Option(min=1, help="How often to measure each tool.")] = 3,
    only: Annotated[list[ToolName] | None, typer.Option(help="Only this tool. Can be repeated.")] = None,
    scenario: Annotated[list[ScenarioName] | None, typer.Option(help="Only this. Can be repeated.")] = None,
    jobs: Annotated[
        int | None, typer.Option(min=2, help="How many jobs each scenario with a backlog runs.")
    ] = None,
    before: Annotated[
        str | None, typer.Option(metavar="COMMIT", help="Also measure Tidelog as of this commit.")
    ] = None,
) -> None:
    """Compare Tidelog with other job queues."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # by default, the servers would keep running
    machine = this_machine()
    tools = list(map(str, only or ToolName))
    if "restate" in tools and (cause := why_unavailable()):
        _stderr.print(f"Restate is left out: {cause}.", style="yellow", markup=False)
        tools = [name for name in tools if name != "restate"]
        if not tools:
            raise typer.Exit(1)
    entrants = [
        _Entrant(name, name, Path(sys.executable) if name.startswith("tidelog") else _PEERS) for name in tools
    ]
    if before is not None:
        python = install(before) / "venv/bin/python"
        ours = [name for name in tools if name.startswith("tidelog")]
        entrants += [_Entrant(f"{tool} {before}", tool, python) for tool in ours or ["tidelog"]]
    scenarios = list(map(str, scenario or ())) or [name for name in SCENARIOS if name != "crowd"]
    found: dict[str, list[Values]] = {entrant.title: [] for entrant in entrants}
    try:
        with ExitStack() as stack:
            brokers = {each: stack.enter_context(_broker(each)) for each in entrants if each.uses_kafka}
            for number in range(rounds):
                order = entrants[::-1] if number % 2 else entrants  # the broker is warmer for later ones
                for title, values in _round(order, scenarios, jobs, brokers).items():
                    found[title].append(values)
    except (TidelogError, NoBroker) as error:
        _stderr.print(f"The comparison failed: {error}", style="red", markup=False)
        raise typer.Exit(1) from None
    console = Console(highlight=False, markup=False)
    console.print("Medians of all rounds. In brackets: compared with the first column.")
    console.print(_table(found))
    for entrant in entrants:
        if entrant.title != entrant.tool and entrant.tool in found:  # before and after, in pairs
            console.print(_table({title: found[title] for title in (entrant.title, entrant.tool)}))
    for name in dict.fromkeys(entrant.tool for entrant in entrants if entrant.tool in TOOLS):
        console.print(f"{name}: {TOOLS[name].guarantees}", soft_wrap=True)
    console.print(f"{machine.cpu}, {machine.cores} cores; {machine.python}; commit {machine.revision}")
    if any(entrant.python == _PEERS for entrant in entrants):
        subprocess.run([_PEERS, "-c", _VERSIONS], check=True)  # noqa: S603
    if "restate" in tools:
        console.print(f"restate-server {server_version()}")


if __name__ == "__main__":
    typer.run(main)
