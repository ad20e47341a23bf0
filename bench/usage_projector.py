"""The program that `bench/usage.py` runs in both trees. So it uses only what the last release has too."""

import asyncio
import json
import os
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import asyncpg
from tests.projections.story import Story, records_of

from tidelog.log.address import open_log
from tidelog.log.port import Log
from tidelog.log.topics import Topics
from tidelog.roles.projector import Projector
from tidelog.util.clock import wall_clock
from tidelog_events.identity import Partition, Sequence
from tidelog_events.jsontext import Json
from tidelog_postgres.embedded import EmbeddedPostgres
from tidelog_projections.projection import Projection

_AT_ONCE = 10
_TOPICS = Topics()


def main(jobs: int, keys: int, batch: int, rounds: int) -> None:
    """Write the CPU seconds of each round to the standard error, as JSON."""
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        seconds = asyncio.run(_measure(Path(folder), jobs, keys, batch, rounds))
    sys.stderr.write(f"\n{json.dumps(seconds)}\n")


async def _measure(folder: Path, jobs: int, keys: int, batch: int, rounds: int) -> dict[str, list[float]]:
    seconds: dict[str, list[float]] = {"projector": [], "Postgres": []}
    server = await EmbeddedPostgres.start(folder)
    try:
        postmaster = _postmaster(folder)
        sql = await asyncpg.connect(server.dsn)
        async with await open_log(server.dsn) as log:
            await log.create_topics(_TOPICS.specs(1))
            last = await _write_events(log, jobs, keys)
            for _ in range(rounds):
                await sql.execute("DROP SCHEMA IF EXISTS tidelog CASCADE")
                async with await Projection.connect(server.dsn, migrate=True) as projection:
                    own, of_server = time.process_time(), _cpu_seconds(postmaster)
                    await _project(log, projection, batch, last)
                    seconds["projector"].append(time.process_time() - own)
                    seconds["Postgres"].append(_cpu_seconds(postmaster) - of_server)
        await sql.close()
    finally:
        await server.stop()
    return seconds


async def _write_events(log: Log, jobs: int, keys: int) -> Sequence:
    """Run jobs that succeed at once, ten at a time. Returns the sequence of the last event."""
    producer, story = await log.producer(), Story()
    story.state.now = wall_clock()
    for first in range(0, jobs, _AT_ONCE):
        numbers = range(first, min(first + _AT_ONCE, jobs))
        for number in numbers:
            key = f"tenant-{number * 7_919 % keys}" if keys else None
            story.enqueue(f"default/{number:09}", concurrency_key=key, payload={"number": number})
        story.pass_time(0.005)
        story.claim(max_jobs=_AT_ONCE)
        story.pass_time(0.005)
        rows: list[Json] = [
            {"job_id": f"default/{number:09}", "attempt": 1, "outcome": "Success"} for number in numbers
        ]
        story.do("report", worker_id="worker-1", outcomes=rows)
        if len(story.events) > 1_000 or numbers.stop == jobs:
            await producer.append(records_of(story.events, _TOPICS), timeout=60)
            story.events.clear()
    await producer.close()
    return story.state.last_sequence


async def _project(log: Log, projection: Projection, batch: int, last: Sequence) -> None:
    stop = asyncio.Event()
    running = asyncio.create_task(Projector(log, _TOPICS, projection, batch_records=batch).run(stop))
    while not running.done():
        position = (await projection.positions()).get(Partition(0))
        if position is not None and position.sequence >= last:
            break
        await asyncio.sleep(0.5)
    stop.set()
    await running


def _postmaster(folder: Path) -> int:
    return int(next(folder.rglob("postmaster.pid")).read_text().split()[0])


def _cpu_seconds(postmaster: int) -> float:
    """That of a server's processes, including those that have ended."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if postmaster in (int(stat.parent.name), int(fields[1])):
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")
