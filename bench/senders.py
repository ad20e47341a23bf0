"""Many processes that write jobs: `python -m bench.senders ADDRESS PREFIX`.

Such a process reads commands from its standard input, and prints how often it has written within a second:
`send` appends the command of one job at a time to the log, `serve` calls `client.send` for ten requests at
the same time, as a web server does, and `insert` inserts as many bytes into a table without Tidelog.
"""

import asyncio
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TypeVar

import asyncpg

from bench.figures import MeasureFailed
from bench.jobs import QUEUE, noop
from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.port import NewRecord
from tidelog.log.topics import Topics
from tidelog_events.codec import encode_command
from tidelog_events.identity import partition_of
from tidelog_postgres.embedded import EmbeddedPostgres, embedded_folder

T = TypeVar("T")

_SECONDS = 1.0
REQUESTS = 10
"""At the same time, in each process that serves."""
_TIMEOUT_SECONDS = 30.0
_TABLE = (
    "CREATE TABLE IF NOT EXISTS bench_rows (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, value bytea)"
)
_INSERT = "INSERT INTO bench_rows (value) VALUES ($1)"


async def rates(address: str, prefix: str, count: int, rounds: int) -> Mapping[str, list[float]]:
    """How many jobs and rows `count` processes write a second, in turn. There are no rows on Kafka."""
    async with _dsn(address) as dsn:
        commands = ["send"]
        if dsn.startswith("postgres"):
            commands.append("insert")
            connection = await asyncpg.connect(dsn)
            await connection.execute(_TABLE)
            await connection.close()
        program = (sys.executable, "-m", "bench.senders", dsn, prefix)
        # Postgres accepts 100 connections, and each process may need three for everything.
        return await _rates(program, commands, count, rounds) | await _rates(
            program, ["serve"], count, rounds
        )


async def _rates(
    program: Sequence[str], commands: Sequence[str], count: int, rounds: int
) -> dict[str, list[float]]:
    found: dict[str, list[float]] = {command: [] for command in commands}
    processes = [
        await asyncio.create_subprocess_exec(*program, stdin=PIPE, stdout=PIPE) for _ in range(count)
    ]
    try:
        await asyncio.gather(*map(_answer, processes))
        for _ in range(rounds):
            for command, values in found.items():
                for process in processes:
                    _pipe(process.stdin).write(f"{command}\n".encode())
                values.append(sum(await asyncio.gather(*map(_answer, processes))) / _SECONDS)
    finally:
        for process in processes:
            process.kill()
        await asyncio.gather(*(process.wait() for process in processes))
    return found


async def _answer(process: Process) -> int:
    return int(await _pipe(process.stdout).readline())


def _pipe(pipe: T | None) -> T:
    if pipe is None:
        raise MeasureFailed("a process was started without pipes")
    return pipe


@asynccontextmanager
async def _dsn(address: str) -> AsyncIterator[str]:
    """The address of the server itself, if it is embedded."""
    folder = embedded_folder(address)
    if folder is None:
        yield address
        return
    server = await EmbeddedPostgres.start(folder)
    yield server.dsn
    await server.stop()


async def _main(address: str, prefix: str) -> None:
    topics = Topics(prefix)
    topic = topics.commands
    async with await open_log(address) as log, AsyncExitStack() as stack:
        producer = await log.producer()
        partition = partition_of(QUEUE, await log.partitions(topic))
        value = encode_command(NewJob(noop.job()).command())

        async def send() -> None:
            command = encode_command(NewJob(noop.job()).command())
            record = NewRecord(topic, partition, QUEUE.encode(), command)
            await producer.append([record], timeout=_TIMEOUT_SECONDS)

        async def repeat(step: Callable[[], Awaitable[object]], end: float) -> int:
            written = 0
            while time.monotonic() < end:
                await step()
                written += 1
            return written

        async def step_of(command: str) -> Callable[[], Awaitable[object]]:
            match command:
                case "serve":
                    client = await stack.enter_async_context(Client.open(log, topics))
                    return lambda: client.send(noop.job())
                case "insert":
                    return partial((await asyncpg.connect(address)).execute, _INSERT, value)
                case _:
                    return send

        steps: dict[str, Callable[[], Awaitable[object]]] = {}
        _print(0)
        while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
            if command not in steps:
                steps[command] = await step_of(command)
            end = time.monotonic() + _SECONDS
            callers = REQUESTS if command == "serve" else 1
            _print(sum(await asyncio.gather(*(repeat(steps[command], end) for _ in range(callers)))))


def _print(number: int) -> None:
    sys.stdout.write(f"{number}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
