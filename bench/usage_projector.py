"""The program that `bench/usage.py` runs in both trees. So it uses only what the last release has too."""

import asyncio
import fcntl
import gc
import json
import os
import sys
import time
from pathlib import Path

import asyncpg
from tests.projections.story import Story, records_of

from tidelog.log.address import open_log
from tidelog.log.port import Log
from tidelog.log.topics import Topics
from tidelog.roles.projector import Projector
from tidelog.util.clock import wall_clock
from tidelog_events.identity import Partition, Sequence
from tidelog_events.jsontext import Json
from tidelog_projections.projection import Projection

_AT_ONCE = 10
_TOPICS = Topics()


def main(dsn: str, postmaster: int, turn: str, jobs: int, keys: int, batch: int, rounds: int) -> None:
    """Write the CPU seconds of each round to the standard error, as JSON. A round locks the file `turn`."""
    seconds: dict[str, list[float]] = {"projector": [], "Postgres": []}
    last = asyncio.run(_fill_log(dsn, jobs, keys))
    gc.collect()
    gc.freeze()  # as the command line does
    for _ in range(rounds):
        with Path(turn).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            own, of_server = asyncio.run(_measure(dsn, postmaster, batch, last))
        seconds["projector"].append(own)
        seconds["Postgres"].append(of_server)
        time.sleep(0.05)  # the other tree takes the lock
    sys.stderr.write(f"\n{json.dumps(seconds)}\n")


async def _fill_log(dsn: str, jobs: int, keys: int) -> Sequence:
    async with await open_log(dsn) as log:
        await log.create_topics(_TOPICS.specs(1))
        return await _write_events(log, jobs, keys)


async def _measure(dsn: str, postmaster: int, batch: int, last: Sequence) -> tuple[float, float]:
    sql = await asyncpg.connect(dsn)
    await sql.execute("DROP SCHEMA IF EXISTS tidelog CASCADE")
    await sql.close()
    async with await open_log(dsn) as log, await Projection.connect(dsn, migrate=True) as projection:
        of_server, own = _cpu_seconds(postmaster), time.process_time()
        await _project(log, projection, batch, last)
        return time.process_time() - own, _cpu_seconds(postmaster) - of_server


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
