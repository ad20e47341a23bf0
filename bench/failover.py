"""How long a queue stands still when engines come and go: `python -m bench.failover --jobs 3000000`.

Two engines with a disk each share two partitions. One partition has the ended jobs and as many remembered
keys, and a worker runs its new jobs at a steady rate. The standstill is the longest time between two replies
to a client that keeps asking a queue of each partition. A new installation is measured too, for comparison.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, NamedTuple
from uuid import uuid4

import typer

from bench.figures import MeasureFailed
from bench.installation import EMBEDDED, RunningRole, addresses, running
from bench.jobs import QUEUE, noop
from bench.retained import write_ended_jobs, write_remembered_keys
from tidelog import Client
from tidelog.log.address import open_log
from tidelog.log.port import Log
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.topics import Topics
from tidelog_events.identity import partition_of

_PARTITIONS = 2
_LARGE = partition_of(QUEUE, _PARTITIONS)
_OTHER_QUEUE = next(f"q{number}" for number in count() if partition_of(f"q{number}", _PARTITIONS) != _LARGE)
_WAIT_SECONDS = 1_800.0
_ASK_SECONDS = 0.05
_AFTER_SECONDS = 3.0
"""A standstill is watched for this long after the group has settled, since the last takeover follows."""
_CPU_SECONDS = 45.0


class _Result(NamedTuple):
    """The standstills of an installation, and how long its join took, in seconds."""

    standstills: dict[str, float]
    join_seconds: float


class _Engines:
    """The engines of an installation, by the names of their disks."""

    def __init__(self, address: str, log: Log, topics: Topics, folder: str, stack: AsyncExitStack) -> None:
        self.running: dict[str, RunningRole] = {}
        self._address, self._log, self._topics, self._folder, self._stack = (
            address,
            log,
            topics,
            folder,
            stack,
        )

    async def start(self, disk: str) -> None:
        """Start an engine, and wait until each has its share, and a copy of the rest."""
        # As on two hosts, the other engine cannot tell from a lock file that this one was killed.
        temporary = self._stack.enter_context(TemporaryDirectory())
        role = running(["engine"], self._address, self._topics, f"{self._folder}/{disk}", TMPDIR=temporary)
        self.running[disk] = await self._stack.enter_async_context(role)
        await self._settle()

    async def end(self, disk: str, *, kill: bool = False) -> None:
        """End an engine, and wait until the other has its partitions."""
        await self.running.pop(disk).end(kill=kill)
        await self._settle()

    async def owner(self) -> str:
        """The engine that serves the large partition."""
        (group,) = await self._log.groups(self._topics.engine_group)
        (owner,) = [one.id for one in group.members if _LARGE in {tp.partition for tp in one.partitions}]
        return next(disk for disk, role in self.running.items() if f"-{role.pid}-" in owner)

    async def _settle(self) -> None:
        deadline, wanted = time.monotonic() + _WAIT_SECONDS, len(self.running)
        while time.monotonic() < deadline:
            groups = await self._log.groups(self._topics.engine_group)
            members = [member for group in groups if group.is_stable for member in group.members]
            shares = [len(member.partitions) for member in members]
            ready = [len(member.copies.ready) for member in members if member.copies]
            if shares == [_PARTITIONS // wanted] * wanted and (
                wanted == 1 or ready == [_PARTITIONS] * wanted
            ):
                return
            for role in self.running.values():
                role.check()
            await asyncio.sleep(0.5)
        raise MeasureFailed("the engines have not shared the partitions")


@asynccontextmanager
async def _load(client: Client, rate: int) -> AsyncIterator[None]:
    async def send() -> None:
        began = time.monotonic()
        for number in count():
            await asyncio.sleep(began + number / rate - time.monotonic())
            await client.send(noop.job())

    sending = asyncio.create_task(send())
    try:
        yield
    finally:
        if not sending.cancel():
            sending.result()


async def _standstill(client: Client, change: Callable[[], Awaitable[None]]) -> float:
    """The longest wait for a reply during a change."""
    waits, has_ended = [0.0], False

    async def ask(queue: str) -> None:
        while not has_ended:
            began = time.monotonic()
            await client.resume_queue(queue, timeout=_WAIT_SECONDS)
            waits.append(time.monotonic() - began)
            await asyncio.sleep(_ASK_SECONDS)

    async with asyncio.TaskGroup() as group:
        for queue in (QUEUE, _OTHER_QUEUE):
            group.create_task(ask(queue))
        await change()
        await asyncio.sleep(_AFTER_SECONDS)
        has_ended = True
    return max(waits)


async def _measure(address: str, jobs: int, rate: int, rounds: int, join_seconds: float = 0) -> _Result:
    """Measure an installation. Standstills of several rounds are medians.

    The join is watched for at least `join_seconds`, because the longest wait of a busy machine grows with the
    time for which it is watched.
    """
    topics = Topics(f"bench-{uuid4().hex[:12]}")
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(TemporaryDirectory(prefix="tidelog-bench-"))
        address = f"embedded:{folder}/log" if address == EMBEDDED else address
        log = await stack.enter_async_context(await open_log(address))
        await log.create_topics(topics.specs(partitions=_PARTITIONS))
        if jobs:
            await write_remembered_keys(log, topics, QUEUE, jobs)
            await write_ended_jobs(log, topics, QUEUE, jobs)
            if isinstance(log, PostgresLog):
                await log.clean()  # or an engine would compact a day's entries during the measurement
        client = await stack.enter_async_context(Client.open(log, topics))
        engines = _Engines(address, log, topics, folder, stack)
        began = time.monotonic()
        await engines.start("a")
        await client.resume_queue(QUEUE, timeout=_WAIT_SECONDS)
        typer.echo(f"{jobs:,} jobs: a start with nothing takes {time.monotonic() - began:.1f} s")

        async def join() -> None:
            await asyncio.gather(engines.start("b"), asyncio.sleep(join_seconds))

        async def roll_out() -> None:
            for disk in "ab":
                await engines.end(disk)
                await engines.start(disk)

        async def kill() -> None:
            await engines.end(disk := await engines.owner(), kill=True)
            await engines.start(disk)

        async with running(["worker", "bench.jobs:app"], address, topics, folder), _load(client, rate):
            began = time.monotonic()
            found = {"an engine with an empty disk joins": await _standstill(client, join)}
            took = time.monotonic() - began - _AFTER_SECONDS
            typer.echo(f"{jobs:,} jobs: the join was watched for {took:.0f} s")
            for name, change in (("rollout", roll_out), ("kill", kill)):
                found[name] = median([await _standstill(client, change) for _ in range(rounds)])
            before = {disk: role.cpu_seconds for disk, role in engines.running.items()}
            await asyncio.sleep(_CPU_SECONDS)
            used = {disk: role.cpu_seconds - before[disk] for disk, role in engines.running.items()}
            owner = used.pop(await engines.owner())
            typer.echo(
                f"{jobs:,} jobs: the standby needs {sum(used.values()) / owner:.0%} of the owner's CPU time"
            )
    return _Result(found, took)


def main(
    jobs: Annotated[int, typer.Option(min=1_000, help="How many ended jobs, and remembered keys.")] = 300_000,
    log: Annotated[str, typer.Option(help="`embedded`, `kafka`, or the address of a log.")] = EMBEDDED,
    rate: Annotated[int, typer.Option(min=1, help="New jobs per second.")] = 100,
    rounds: Annotated[int, typer.Option(min=1, help="How many rollouts and kills.")] = 3,
) -> None:
    """Measure how long a queue with a long history stands still, compared with a new installation."""
    with addresses([log]) as [address]:
        old, join_seconds = asyncio.run(_measure(address, jobs, rate, rounds))
    with addresses([log]) as [address]:  # another broker, which does not compact those jobs meanwhile
        new, _ = asyncio.run(_measure(address, 0, rate, rounds, join_seconds))
    for name, seconds in old.items():
        typer.echo(
            f"{name}: {seconds:.2f} s, {seconds / new[name]:.2f} times the {new[name]:.2f} s of a new one"
        )


if __name__ == "__main__":
    typer.run(main)
