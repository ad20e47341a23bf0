"""Two cleaners that repack a log in Postgres all the time, and get `kill -9` in the middle of rewrites.

    python -m tests.torture.cleaners DSN SEED PAUSE_SECONDS

It prints a line for each rewrite and each kill, and ends when its standard input does.
"""

import asyncio
import os
import random
import select
import signal
import sys
import traceback
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from zlib import crc32

from tidelog.log.port import Log, LogUnavailable, Record, TopicPartition
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.scan import scan

_CLEANERS = 2
_KILL_PROBABILITY = 0.1
_KILL_WITHIN_SECONDS = 0.003
_STOP_SECONDS = 30.0


@asynccontextmanager
async def repacking(dsn: str, seed: int, counts: Counter[str], *, pause: float) -> AsyncIterator[None]:
    """Run the cleaners during the block, then add what they did to `counts`."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", __name__, dsn, str(seed), str(pause)),
        cwd=Path(__file__).parents[2],
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )

    async def count() -> None:
        async for line in process.stdout:
            name, _, number = line.decode().rpartition(" ")
            counts[f"cleaners: {name}"] += int(number)

    counting = asyncio.create_task(count())
    try:
        yield
    finally:
        process.stdin.close()
        await asyncio.wait_for(asyncio.gather(process.wait(), counting), _STOP_SECONDS)
    assert process.returncode == 0, "a cleaner has failed"


@asynccontextmanager
async def unchanged(log: Log, topic: str, problems: list[str]) -> AsyncIterator[None]:
    """Read a topic while it is written. After the block, it must still have the same bytes and offsets."""
    tps = [TopicPartition(topic, partition) for partition in range(await log.partitions(topic))]
    reader = await log.reader(dict.fromkeys(tps, 0))
    first, second = Counter[int](), Counter[int]()

    def add(checksums: Counter[int], records: list[Record]) -> None:
        for record in records:
            checksums[record.partition] = crc32(repr(record).encode(), checksums[record.partition])

    async def follow() -> None:
        while True:
            with suppress(LogUnavailable):
                add(first, await reader.read(max_records=1_000, timeout=1.0))

    following = asyncio.create_task(follow())
    try:
        yield
    finally:
        following.cancel()
        with suppress(asyncio.CancelledError):
            await following
        await reader.close()
    for tp in tps:
        async with aclosing(scan(log, tp, reader.position(tp))) as parts:
            async for records, _ in parts:
                add(second, records)
    if first != second:
        problems.append(f"repacking has changed records of {topic}")


def _say(name: str, number: int) -> None:
    os.write(1, f"{name} {number}\n".encode())


async def _clean(dsn: str, rng: random.Random, pause: float) -> None:
    async def fetch(sql: str, *arguments, **options):
        if "replace_stored" not in sql:
            return await plain_fetch(sql, *arguments, **options)
        rewrite = asyncio.ensure_future(plain_fetch(sql, *arguments, **options))
        if rng.random() < _KILL_PROBABILITY:
            await asyncio.wait([rewrite], timeout=rng.uniform(0, _KILL_WITHIN_SECONDS))
            _say("kill -9 during a rewrite", 1)
            os.kill(os.getpid(), signal.SIGKILL)
        rows = await rewrite
        if rows[0][0]:
            _say("rewrites", 1)
            _say("records rewritten", arguments[5])
        else:
            _say("conflicts", 1)
        return rows

    while True:
        with suppress(LogUnavailable):  # Postgres is killed, too
            async with await PostgresLog.open(dsn, create=False) as log:
                plain_fetch, log.session.fetch = log.session.fetch, fetch
                while True:
                    await log.clean()
                    await asyncio.sleep(rng.uniform(0, 2 * pause))
        await asyncio.sleep(0.5)


def main(dsn: str, seed: str, pause: str) -> int:
    rng = random.Random(seed)  # noqa: S311
    children: set[int] = set()
    try:
        while not select.select([sys.stdin], [], [], 0.02)[0]:
            if len(children) < _CLEANERS:
                own = random.Random(rng.random())  # noqa: S311
                if (child := os.fork()) == 0:  # much faster than starting Python again
                    try:
                        asyncio.run(_clean(dsn, own, float(pause)))
                    finally:
                        traceback.print_exc()
                        os._exit(1)
                children.add(child)
            child, status = os.waitpid(-1, os.WNOHANG)
            children.discard(child)
            if child and not os.WIFSIGNALED(status):
                return 1
        return 0
    finally:
        for child in children:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
