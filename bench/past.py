"""Measures `tidelog history` for a period, on an embedded Postgres and on Kafka: `python -m bench.past`.

The core writes the events of random jobs into a log. The command then runs in a process of its own, so its
times include its start, and its memory is not that of the benchmark.
"""

import asyncio
import os
import sys
import time
from collections.abc import Iterable, Iterator
from random import Random
from typing import Annotated, Final
from uuid import uuid4

import typer
from tests.providers.postgres import server_folder

from bench.figures import MeasureFailed
from bench.installation import EMBEDDED, KAFKA, addresses
from tidelog.core.installation import Installation
from tidelog.core.state.retention import Retention
from tidelog.log.address import open_log
from tidelog.log.port import Log, NewRecord
from tidelog.log.topics import Topics
from tidelog.util.clock import wall_clock
from tidelog_events.codec import encode_transition
from tidelog_events.commands import Claim, Enqueue, Failure, Outcome, Report, Success
from tidelog_events.identity import JobId, QueueName, WorkerId, random_key
from tidelog_events.instants import SECOND, Instant, Micros, format_instant
from tidelog_events.jsontext import dumps
from tidelog_events.transitions import Leased, Transition
from tidelog_events.wire import Tags

_QUEUES: Final = (QueueName("webhooks"), QueueName("mail"), QueueName("reports"))
_WORKER: Final = WorkerId("bench")
_PARTITIONS: Final = 12
_KEYS: Final = 100_000
_ROUND: Final = 1_000
_FAILURES: Final = 0.1
_COMMAND: Final = """
import atexit, re, runpy, sys
peak = lambda: re.search(r"VmHWM:\\s+(\\d+)", open("/proc/self/status").read())[1]
atexit.register(lambda: print(peak(), file=sys.stderr))
runpy.run_module("tidelog", run_name="__main__")
"""


class _Traffic:
    """Jobs of random tenants, with payloads of random size. A tenth of the attempts fail."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)  # noqa: S311  not for cryptography
        retention = Retention(succeeded=Micros(60 * SECOND))
        self.core = Installation(
            _PARTITIONS, now=Instant(wall_clock() - 86_400 * SECOND), retention=retention
        )

    def enqueue(self) -> Iterator[object]:
        random = self._random
        for _ in range(_ROUND):
            tenant = f"tenant-{random.randrange(_KEYS)}"
            command = Enqueue(
                job_id=JobId(f"{random.choice(_QUEUES)}/{random_key(self.core.now, random.randbytes(7))}"),
                wire_name="send",
                payload=dumps({"body": random.randbytes(random.randrange(20, 400)).hex()}),
                concurrency_key=tenant,
                tags=Tags([("tenant", tenant), "outgoing"]),
            )
            yield from self.core.command(command, ())
        yield from self.core.pass_time(Instant(self.core.now + SECOND))

    def work(self) -> Iterator[object]:
        for queue in _QUEUES:
            outputs = list(self.core.command(Claim(worker_id=_WORKER, queue=queue, max_jobs=_ROUND // 2), ()))
            yield from outputs
            yield from self.core.pass_time(Instant(self.core.now + self._random.randrange(SECOND)))
            if outcomes := [self._outcome(each) for each in outputs if type(each) is Leased]:
                yield from self.core.command(Report(worker_id=_WORKER, outcomes=outcomes), ())

    def _outcome(self, lease: Leased) -> Outcome:
        if self._random.random() < _FAILURES:
            return Failure(job_id=lease.job_id, attempt=lease.attempt, error="ConnectionError: refused")
        return Success(job_id=lease.job_id, attempt=lease.attempt)


async def _write(log: Log, topics: Topics, rounds: Iterable[Iterable[object]]) -> int:
    """Append each round in a transaction, as an engine does. Returns the number of events."""
    writer, count = await log.writer(topics.transitions), 0
    for outputs in rounds:
        records = [
            NewRecord(topics.transitions, each.partition, each.record_key.encode(), encode_transition(each))
            for each in outputs
            if isinstance(each, Transition)
        ]
        await writer.append(records, timeout=60)
        count += len(records)
    await writer.close()
    return count


async def _time(name: str, events: int, settings: dict[str, str], *options: str) -> None:
    before, began = os.times(), time.monotonic()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", _COMMAND, "history", "--json", *options),
        env=os.environ | settings,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    _, said = await process.communicate()
    wall, after = time.monotonic() - began, os.times()
    if process.returncode:
        raise MeasureFailed(said.decode())
    cpu = after.children_user + after.children_system - before.children_user - before.children_system
    typer.echo(
        f"  {name}: {events:,} events in {wall:.1f} s ({events / wall:,.0f}/s), {cpu:.1f} s of CPU time "
        f"({events / cpu:,.0f}/s), {int(said.split()[-1]) / 1_000:.0f} MB, load {os.getloadavg()[0]:.1f}"
    )


async def _measure(address: str, postgres: str, jobs: int, backlog: int, seed: int) -> None:
    prefix = f"bench-{uuid4().hex[:8]}"
    topics, traffic = Topics(prefix), _Traffic(seed)
    settings = {"TIDELOG_LOG": address, "TIDELOG_POSTGRES": postgres, "TIDELOG_PREFIX": prefix}
    async with await open_log(address, create=True) as log:
        await log.create_topics(topics.specs(_PARTITIONS, 1))
        since = "--since", format_instant(traffic.core.now)
        rounds = (phase() for _ in range(jobs // _ROUND) for phase in (traffic.enqueue, traffic.work))
        events = await _write(log, topics, rounds)
        await _time("one tenant by its tag", events, settings, *since, "--tag", "tenant=tenant-7")
        await _time("all keys", events, settings, *since, "--by-key")
        await _time("all jobs", events, settings, *since)

        since = "--since", format_instant(traffic.core.now)
        events = await _write(log, topics, (traffic.enqueue() for _ in range(backlog // _ROUND)))
        await _time(f"all keys, {backlog:,} open jobs", events, settings, *since, "--by-key")
        since = "--since", format_instant(traffic.core.now)
        events += await _write(log, topics, (traffic.work() for _ in range(jobs // _ROUND)))
        await _time("all keys, jobs from before the period", events, settings, *since, "--by-key")


def main(
    log: Annotated[list[str] | None, typer.Option(help="`embedded` or `kafka`. Default: both.")] = None,
    jobs: Annotated[int, typer.Option(min=_ROUND, help="How many jobs run as they arrive.")] = 250_000,
    backlog: Annotated[int, typer.Option(min=_ROUND, help="How many jobs then pile up.")] = 1_000_000,
    seed: Annotated[int, typer.Option(help="Chooses the jobs.")] = 1,
) -> None:
    """Measure how fast `tidelog history` reads a period, and its memory."""
    with addresses(log or [EMBEDDED, KAFKA]) as logs, server_folder() as folder:
        postgres = f"embedded:{folder}/postgres"
        for address in logs:
            typer.echo(f"{address}:")
            asyncio.run(_measure(postgres if address == EMBEDDED else address, postgres, jobs, backlog, seed))


if __name__ == "__main__":
    typer.run(main)
