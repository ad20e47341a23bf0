"""The command line of the bench."""

import asyncio
import signal
from collections.abc import Mapping
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from tests.providers.kafka_jars import NoBroker

from bench.encryption import encryption
from bench.figures import Figure, Reading
from bench.installation import EMBEDDED, KAFKA, addresses, describe_flush, installed
from bench.machine import this_machine
from bench.measures import MEASURES, Load, core
from bench.report import Report, to_facts, to_json, to_table
from bench.steps import STEP_MEASURES
from bench.topics import TOPIC_MEASURES
from tidelog_events.errors import TidelogError

_MEASURES = {**MEASURES, **STEP_MEASURES, **TOPIC_MEASURES}
Name = StrEnum("Name", {name: name for name in ("core", "encryption", *_MEASURES)})  # type: ignore[misc]  # not literals

_stderr = Console(stderr=True)


def bench(
    jobs: Annotated[int, typer.Option(min=1, help="How many jobs each measure runs.")] = 20_000,
    concurrency: Annotated[int, typer.Option(min=1, help="How many handlers the worker runs at once.")] = 500,
    only: Annotated[list[Name] | None, typer.Option(help="Run only this measure. Can be repeated.")] = None,
    log: Annotated[
        list[str] | None,
        typer.Option(
            help=f"The address of a log, '{EMBEDDED}', or '{KAFKA}' for the broker of the tests. Can be "
            "repeated to compare logs. Topics are not deleted."
        ),
    ] = None,
    repeat: Annotated[
        int, typer.Option(min=1, help="How often to run each measure. The result is the median.")
    ] = 1,
    delay: Annotated[
        float, typer.Option(min=0, help="Milliseconds to add to each round trip to the log.")
    ] = 0,
    json: Annotated[Path | None, typer.Option(help="Also write the results to this file.")] = None,
) -> None:
    """Measure the throughput and latency of Tidelog on this machine."""
    names = list(dict.fromkeys(map(str, only or Name)))
    try:
        with addresses(log or [EMBEDDED]) as logs:
            report = asyncio.run(_measure(names, logs, Load(jobs, concurrency), repeat, delay))
    except (TidelogError, NoBroker) as error:
        _stderr.print(f"The bench failed: {error}", style="red", markup=False)
        raise typer.Exit(1) from None
    except asyncio.CancelledError:
        raise typer.Exit(128 + signal.SIGTERM) from None
    stdout = Console()
    stdout.print(to_table(report))
    stdout.print(to_facts(report), highlight=False, markup=False, soft_wrap=True)
    if json is not None:
        json.write_bytes(to_json(report))


async def _measure(names: list[str], logs: list[str], load: Load, repeat: int, delay_ms: float) -> Report:
    task = asyncio.current_task()
    if task is not None:  # by default, SIGTERM would leave the roles running
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    machine, began = this_machine(), datetime.now(UTC)
    readings: list[Reading] = []
    flushes: dict[str, str] = {}
    for name in names:
        if name == "core":
            readings += _readings(name, None, [core(load.jobs) for _ in range(repeat)])
            continue
        if name == "encryption":
            readings += _readings(name, None, [await encryption(load.jobs) for _ in range(repeat)])
            continue
        for log in logs:
            if name in (*TOPIC_MEASURES, "floor") and not log.startswith("kafka:"):
                continue
            values = []
            for _ in range(repeat):
                with _stderr.status(f"{name} on {log}"):
                    async with installed(log, delay_ms) as installation:
                        if flush := await describe_flush(installation.log, installation.topics):
                            flushes[log] = flush
                        values.append(await _MEASURES[name](installation, load))
            readings += _readings(name, log, values)
    return Report(machine, began, load.jobs, load.concurrency, logs, readings, flushes, delay_ms)


def _readings(name: str, log: str | None, values: list[Mapping[Figure, float]]) -> list[Reading]:
    return [Reading(name, figure, log, tuple(each[figure] for each in values)) for figure in values[0]]


if __name__ == "__main__":
    typer.run(bench)
