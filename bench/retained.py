"""Measures an engine whose partition has many ended jobs: `python -m bench.retained --jobs 1000000`."""

import asyncio
import os
import shutil
import time
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated
from uuid import uuid4

import orjson
import typer
from tests.core.playing import claim, enqueue, report, success

from bench.installation import EMBEDDED, KAFKA, Installation, RunningRole, addresses, running
from bench.jobs import QUEUE
from bench.measures import DRAIN, ENQUEUE, MEASURES, PICKUP_P50, Load, Values, beside_empty
from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.client.errors import ReplyTimeout
from tidelog.core.changelog import InputPositions, position_change, take_changes
from tidelog.core.decide import decide
from tidelog.core.state.entities import DIGEST_BYTES, PURGED_JOBS, PurgedJobs
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.work import NO_BATCH, Work, type_number
from tidelog.log.address import open_log
from tidelog.log.port import Log, NewRecord
from tidelog.log.topics import Topics
from tidelog.util.clock import wall_clock
from tidelog_events.identity import QueueName, Sequence, partition_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import Invalid, parse_command
from tidelog_events.wire import WireObject, encode

_PICKUPS = 40
_LIVE_JOBS = 200_000
_APPENDED = 5_000
_KEYS_IN_ENTRY = 1_000
_APPEND_SECONDS = 60.0
_START_SECONDS = 600.0


async def write_ended_jobs(log: Log, topics: Topics, queue: str, count: int) -> None:
    """Write the state of a partition with jobs that have just succeeded, 650 bytes each."""
    partitions = await log.partitions(topics.state)
    partition = partition_of(queue, partitions)
    state, now = PartitionState(partition, partitions), Instant(int(time.time()) * SECOND)

    def play(command: WireObject) -> None:
        parsed = parse_command(command)
        if isinstance(parsed, Invalid):
            raise TypeError(parsed.message)
        decide(state, parsed, now, (0, 0))

    play(enqueue(f"{queue}/0", payload={"order": "x" * 80}))
    play(claim(queue, "w"))
    play(report("w", success(f"{queue}/0", output={"sent": 1})))
    value = dict(take_changes(state))[f"{queue}/0"]
    job = orjson.loads(value or b"")
    producer = await log.producer()
    for begin in range(0, count, _APPENDED):
        records = [
            NewRecord(
                topics.state,
                partition,
                f"{queue}/{number}".encode(),
                orjson.dumps({**job, "job_id": f"{queue}/{number}", "enqueue_sequence": number}),
            )
            for number in range(begin, min(begin + _APPENDED, count))
        ]
        await producer.append(records, timeout=_APPEND_SECONDS)
    key, value = position_change(state, InputPositions(0, 0))
    await producer.append([NewRecord(topics.state, partition, key.encode(), value)], timeout=_APPEND_SECONDS)
    await producer.close()


async def write_remembered_keys(log: Log, topics: Topics, queue: str, count: int) -> None:
    """Write the state of a partition that has just purged jobs with keys."""
    partition, producer = partition_of(queue, await log.partitions(topics.state)), await log.producer()
    for first in range(0, count, _KEYS_IN_ENTRY):
        digests = os.urandom(DIGEST_BYTES * _KEYS_IN_ENTRY)
        works = Work(type_number("work"), NO_BATCH).pack() * _KEYS_IN_ENTRY
        purged = PurgedJobs(first=Sequence(10**9 + first), at=wall_clock(), digests=digests, works=works)
        record = NewRecord(topics.state, partition, f"{PURGED_JOBS}{purged.key}".encode(), encode(purged))
        await producer.append([record], timeout=_APPEND_SECONDS)
    await producer.close()


async def _measure(log_name: str, ended: int, keys: int, load: Load) -> None:
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        topics = Topics(f"bench-{uuid4().hex[:12]}")
        address = f"embedded:{folder}/postgres" if log_name == EMBEDDED else log_name
        async with await open_log(address) as log:
            await log.create_topics(topics.specs())
            await write_remembered_keys(log, topics, QUEUE, keys)
            await write_ended_jobs(log, topics, QUEUE, ended)
            async with Client.open(log, topics) as client:
                for start in ("cold", "warm", "lost"):
                    if start == "lost":
                        shutil.rmtree(Path(folder) / "store")
                    began = time.perf_counter()
                    async with running(["engine"], address, topics, folder) as engine:
                        await _first_reply(client)
                        seconds = time.perf_counter() - began
                        memory = engine.memory_bytes / 1_000_000
                        typer.echo(f"{ended:,} ended jobs, {start} start: {seconds:.1f} s, {memory:.0f} MB")
                        if start == "warm":
                            typer.echo(f"  the store: {_bytes_in(Path(folder, 'store')):,} bytes")
                            installation = Installation(address, log, topics, client, engine, folder)
                            await _compare(installation, load)
                        elif start == "lost":
                            await _measure_live_jobs(client, engine)


def _bytes_in(folder: Path) -> int:
    return sum(each.stat().st_size for each in folder.rglob("*") if each.is_file())


async def _compare(full: Installation, load: Load) -> None:
    """Print the speed of this installation, compared with an empty one."""

    async def measure(installation: Installation) -> Values:
        pickups = await MEASURES["pickup"](installation, replace(load, jobs=_PICKUPS))
        return {**pickups, **await MEASURES["drain"](installation, load)}

    rounds = await beside_empty(full, measure)
    for figure in ENQUEUE, DRAIN, PICKUP_P50:
        value = median(values[figure] for values, _ in rounds)
        ratio = median(values[figure] / others[figure] for values, others in rounds)
        typer.echo(f"  {figure.label}: {value:,.1f} {figure.unit}, {ratio:.2f} times that of an empty engine")
    typer.echo(f"  memory after that: {full.engine.memory_bytes / 1_000_000:.0f} MB")


async def _measure_live_jobs(client: Client, engine: RunningRole) -> None:
    jobs = (NewJob("waits", {"order": "x" * 80}, queue=QUEUE) for _ in range(_LIVE_JOBS))
    await client.enqueue_many(jobs, timeout=_APPEND_SECONDS)
    typer.echo(f"  with {_LIVE_JOBS:,} waiting jobs: {engine.memory_bytes / 1_000_000:.0f} MB")


async def _first_reply(client: Client) -> None:
    deadline = time.monotonic() + _START_SECONDS
    while time.monotonic() < deadline:
        try:
            await client.resume_queue(QueueName(QUEUE), timeout=5)
        except ReplyTimeout:
            continue
        return
    raise TimeoutError(f"no engine replied within {_START_SECONDS:g} s")


def main(
    jobs: Annotated[int, typer.Option(min=0, help="How many ended jobs the partition has.")] = 1_000_000,
    keys: Annotated[int, typer.Option(min=0, help="How many keys of purged jobs it remembers.")] = 0,
    log: Annotated[
        str, typer.Option(help=f"The address of a log, or '{KAFKA}' for the broker of the tests.")
    ] = EMBEDDED,
    run: Annotated[int, typer.Option(min=1, help="How many more jobs to run in each round.")] = 10_000,
) -> None:
    """Measure the start, the memory and the speed of an engine with many ended jobs in one partition."""
    with addresses([log]) as [address]:
        asyncio.run(_measure(address, jobs, keys, Load(run, 500)))


if __name__ == "__main__":
    typer.run(main)
