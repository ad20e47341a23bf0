"""Formats the results: a table for people, and JSON."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime

import orjson
from rich.table import Table
from rich.text import Text

from bench.figures import Figure, Reading
from bench.machine import Machine


@dataclass(frozen=True, slots=True)
class Report:
    """The results of a run.

    Attributes:
        jobs: how many each measure ran.
        concurrency: how many handlers the worker ran at once.
        logs: the addresses of the measured logs.
        flushes: for each log in Kafka, whether its brokers flushed.
        delay_ms: what was added to each round trip to the log.
    """

    machine: Machine
    began: datetime
    jobs: int
    concurrency: int
    logs: Sequence[str]
    readings: Sequence[Reading]
    flushes: Mapping[str, str]
    delay_ms: float = 0


def to_json(report: Report) -> bytes:
    """Format the results as JSON."""
    value = {
        "began": report.began,
        "jobs": report.jobs,
        "concurrency": report.concurrency,
        "delay_ms": report.delay_ms,
        "flushes": report.flushes,
        "machine": asdict(report.machine),
        "readings": [
            {
                "measure": reading.measure,
                "figure": reading.figure.label,
                "unit": reading.figure.unit,
                "log": reading.log,
                "value": reading.value,
                "values": reading.values,
                "floor": reading.figure.target_text(reading.log),
                "floor_kept": reading.is_on_target,
            }
            for reading in report.readings
        ],
    }
    return orjson.dumps(value, option=orjson.OPT_INDENT_2 | orjson.OPT_APPEND_NEWLINE)


def to_table(report: Report) -> Table:
    """Format the results as a table with a row for each figure and a column for each log."""
    table = Table()
    table.add_column("figure")
    table.add_column("unit")
    table.add_column("target", justify="right")
    for log in report.logs:
        table.add_column(log, justify="right")
    for figure in dict.fromkeys(reading.figure for reading in report.readings):
        targets = dict.fromkeys(figure.target_text(log) for log in report.logs)
        table.add_row(
            figure.label,
            figure.unit,
            " / ".join(target for target in targets if target is not None),
            *(_cell(report, figure, log) for log in report.logs),
        )
    return table


def to_facts(report: Report) -> str:
    """Describe how and where the results were measured."""
    machine = report.machine
    memory = "" if machine.memory_mib is None else f", {machine.memory_mib:,} MiB"
    delay = f", {report.delay_ms:g} ms added to each round trip" if report.delay_ms else ""
    packages = ", ".join(f"{name} {version}" for name, version in machine.packages.items())
    return "\n".join(
        [
            f"{report.jobs:,} jobs, {report.concurrency} handlers at once{delay}",
            *(f"{log}: {flush}" for log, flush in report.flushes.items()),
            f"{report.began:%Y-%m-%d %H:%M} UTC, commit {machine.revision or 'unknown'}",
            f"{machine.cpu}, {machine.cores} cores{memory}; {machine.kernel}",
            f"{machine.python}; {packages}",
            f"load average before the start: {', '.join(f'{load:.2f}' for load in machine.load)}",
        ]
    )


def _cell(report: Report, figure: Figure, log: str) -> Text:
    for reading in report.readings:
        if reading.figure == figure and reading.log in {log, None}:
            style = {None: "", True: "green", False: "bold red"}[reading.is_on_target]
            return Text(_range(reading), style)
    return Text("")


def _range(reading: Reading) -> str:
    value = _number(reading.value)
    if len(reading.values) == 1:
        return value
    return f"{value} ({_number(min(reading.values))} to {_number(max(reading.values))})"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}"
