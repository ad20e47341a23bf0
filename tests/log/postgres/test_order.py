"""Appends in long transactions. A record gets its offset when it is committed, not when it is inserted."""

import asyncio
import os
import random
from collections import defaultdict
from typing import TYPE_CHECKING

import asyncpg
from tests.log.conformance.cluster import SECONDS, read_to_end, values

from tidelog.log.port import Log, TopicPartition, TopicSpec
from tidelog.log.postgres.log import PostgresLog

if TYPE_CHECKING:
    from asyncpg.transaction import Transaction

    Connection = asyncpg.Connection[asyncpg.Record]

SEED = int(os.environ.get("TIDELOG_TEST_SEED", "0")) or random.randrange(1_000_000)  # noqa: S311
PRODUCERS = 12
TRANSACTIONS = 30
PARTITIONS = 3
READERS = 3
APPEND_WITH_GAPS = """
SELECT tidelog_log.append(NULL, NULL, ARRAY[p.id], '{f}', '{k}', '{v}', '{NULL}'),
    nextval('tidelog_log.record_ids_' || p.id)
FROM tidelog_log.partitions p, generate_series(1, $1) WHERE p.partition = 0
"""
"""Appends so many records to partition 0, and skips an id after each, as a rollback does."""


async def insert(connection: Connection, partition_ids: list[int], texts: list[str]) -> None:
    """Append as an application may do it in a transaction of its own."""
    count = len(texts)
    await connection.execute(
        "SELECT tidelog_log.append(NULL, NULL, $1, $2, $3, $4, $3)",
        partition_ids,
        [False] * count,
        [None] * count,
        [text.encode() for text in texts],
    )


class Producer:
    """Runs random transactions, one after another. `committed` has what must be in the log, by partition."""

    def __init__(self, name: str, dsn: str, partition_ids: list[int]) -> None:
        self._name = name
        self._dsn = dsn
        self._ids = partition_ids
        self._random = random.Random(f"{SEED} {name}")  # noqa: S311
        self._count = 0
        self.committed: defaultdict[int, list[str]] = defaultdict(list)

    async def run(self) -> None:
        connection = await asyncpg.connect(self._dsn)
        for _ in range(TRANSACTIONS):
            transaction = connection.transaction()
            await transaction.start()
            inserted = [
                item for _ in range(self._random.randint(1, 4)) for item in await self._insert(connection)
            ]
            if await self._end(transaction):
                for partition, text in inserted:
                    self.committed[partition].append(text)
        await connection.close()

    async def _insert(self, connection: Connection) -> list[tuple[int, str]]:
        """Insert records in a savepoint. Returns them, unless they were rolled back."""
        new: list[tuple[int, str]] = []
        for _ in range(self._random.choice((1, 1, 3))):
            self._count += 1
            new.append((self._random.randrange(PARTITIONS), f"{self._name}-{self._count}"))
        savepoint = connection.transaction()
        await savepoint.start()
        await insert(connection, [self._ids[partition] for partition, _ in new], [text for _, text in new])
        await asyncio.sleep(self._random.choice((0, 0, 0, 0.001, 0.03)))
        return new if await self._end(savepoint) else []

    async def _end(self, transaction: Transaction) -> bool:
        """Commit it (True), or roll it back (False)."""
        if self._random.random() < 0.2:
            await transaction.rollback()
            return False
        await transaction.commit()
        return True


async def follow(dsn: str, topic: str, ends: asyncio.Future[list[int]]) -> list[list[tuple[int, str]]]:
    """Read all partitions while records are appended, up to the ends. Returns offsets and values."""
    found: list[list[tuple[int, str]]] = [[] for _ in range(PARTITIONS)]
    tps = [TopicPartition(topic, partition) for partition in range(PARTITIONS)]
    async with await PostgresLog.open(dsn) as log:
        reader = await log.reader(dict.fromkeys(tps, 0))
        while not ends.done() or [reader.position(tp) for tp in tps] != ends.result():
            for item in await reader.read(max_records=50, timeout=0.05):
                found[item.partition].append((item.offset, (item.value or b"").decode()))
    return found


async def test_every_reader_gets_every_committed_record_once_and_in_the_same_order(
    log: Log, postgres_dsn: str
) -> None:
    await log.create_topics([TopicSpec("random", PARTITIONS)])
    connection = await asyncpg.connect(postgres_dsn)
    ids = [
        row["id"]
        for row in await connection.fetch("SELECT id FROM tidelog_log.partitions ORDER BY partition")
    ]
    await connection.close()
    ends: asyncio.Future[list[int]] = asyncio.get_running_loop().create_future()
    following = [asyncio.create_task(follow(postgres_dsn, "random", ends)) for _ in range(READERS)]
    producers = [Producer(str(number), postgres_dsn, ids) for number in range(PRODUCERS)]
    await asyncio.gather(*(producer.run() for producer in producers))
    ends.set_result([await log.end_offset(TopicPartition("random", number)) for number in range(PARTITIONS)])
    first, *others = await asyncio.wait_for(asyncio.gather(*following), SECONDS)

    assert others == [first] * len(others), f"seed {SEED}"
    for partition, found in enumerate(first):
        assert [offset for offset, _ in found] == list(range(len(found)))
        by_producer: defaultdict[str, list[str]] = defaultdict(list)
        for _, value in found:
            by_producer[value.partition("-")[0]].append(value)
        expected = {str(n): p.committed[partition] for n, p in enumerate(producers) if p.committed[partition]}
        assert by_producer == expected, f"seed {SEED}"


async def test_many_gaps_take_little_room_and_a_late_commit_still_fills_one(
    log: PostgresLog, postgres_dsn: str
) -> None:
    """Each append that is rolled back leaves a gap in the ids. They add up while nobody reads."""
    await log.create_topics([TopicSpec("events", 1)])
    late = await asyncpg.connect(postgres_dsn)
    async with late.transaction():
        await insert(late, [await late.fetchval("SELECT id FROM tidelog_log.partitions")], ["late"])
        await log.session.fetch(APPEND_WITH_GAPS, 500)
        assert await log.end_offset(TopicPartition("events", 0)) == 500
    assert await late.fetchval("SELECT sum(pg_column_size(s)) FROM tidelog_log.spans s") < 500 * 200
    await late.close()
    assert values(await read_to_end(log, "events")) == [*["v"] * 500, "late"]
