"""Whatever the cleaner packs, and whenever it dies, readers get the same records at the same offsets."""

import asyncio
import base64
import os
import random
import time
import tracemalloc
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress

import asyncpg
import cramjam
import msgspec
import pytest
from tests.log.conformance.cluster import SECONDS, append, fold, read_count, read_to_end, record, values
from tests.torture.cleaners import repacking

from tidelog.log.port import Cleanup, LogError, NewRecord, TopicPartition, TopicSpec
from tidelog.log.postgres import cleaner
from tidelog.log.postgres.blocks import DamagedBlock, pack, unpack
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.moving import Forwarded, MovingLog
from tidelog.log.postgres.repacking import Repacker

SEED = int(os.environ.get("TIDELOG_TEST_SEED", "0")) or random.randrange(1_000_000)  # noqa: S311
HOUR = 3_600.0
DAY = 24 * HOUR
EVENTS, STATE, COMMANDS = "events", "state", "x.commands"
APPEND = """
SELECT tidelog_log.append(NULL, NULL, ARRAY[p.id], ARRAY[t.cleanup = 'compact'], '{late}', '{late}', '{}')
FROM tidelog_log.partitions p JOIN tidelog_log.topics t ON t.id = p.topic_id WHERE t.name = $1
"""


@pytest.fixture
async def database(log: PostgresLog, postgres_dsn: str) -> AsyncIterator[asyncpg.Connection]:
    await log.create_topics(
        [
            TopicSpec(EVENTS, 1),
            TopicSpec(STATE, 1, Cleanup.COMPACT),
            TopicSpec(COMMANDS, 1, retention_seconds=7 * DAY),
        ]
    )
    connection = await asyncpg.connect(postgres_dsn)
    yield connection
    await connection.close()


async def rows_and_blocks(database: asyncpg.Connection) -> tuple[int, int]:
    query = "SELECT count(*) - count(block), count(block) FROM tidelog_log.stored"
    return tuple(await database.fetchrow(query))


def random_records(rng: random.Random, topic: str) -> list[NewRecord]:
    count = rng.choice((1, 1, 1, 2, 7, 8, 30, 30, 1_100))
    sizes = (None, 0, 5, 200) if count > 30 else (None, 0, 5, 200, 200, 3_000, 20_000)
    return [
        NewRecord(
            topic,
            0,
            b"key-%d" % rng.randrange(1_500) if topic == STATE else rng.choice((None, b"", b"\xff")),
            None if size is None else rng.randbytes(size),
            rng.choice(((), (), (("é", b"\x00\xff"), ("é", b"")))),
        )
        for size in rng.choices(sizes, k=count)
    ]


async def test_no_record_changes_while_cleaners_repack_and_are_killed(log, database, postgres_dsn) -> None:
    rng = random.Random(SEED)  # noqa: S311
    written: dict[str, list[tuple]] = {EVENTS: [], STATE: [], COMMANDS: []}
    writer, counts = await log.writer("engine"), Counter[str]()

    async def write(topic: str) -> None:
        """Sometimes around a transaction that commits late or is rolled back, so that ids jump."""
        transaction = database.transaction() if rng.random() < 0.2 else None
        commits = topic != STATE and rng.random() < 0.5
        if transaction is not None:
            await transaction.start()
            await database.execute(APPEND, topic)
            if not commits:
                await transaction.rollback()
        records = random_records(rng, topic)
        await writer.append(records, timeout=SECONDS)
        written[topic] += [new[2:5] for new in records]
        if transaction is not None and commits:
            await log.end_offset(TopicPartition(topic, 0))
            await transaction.commit()
            written[topic].append((b"late", b"late", ()))

    async def read_somewhere(topic: str) -> None:
        offset = rng.randrange(len(written[topic]))
        reader = await log.reader({TopicPartition(topic, 0): offset})
        limit = rng.choice((1, 3, 700))
        found = await reader.read(max_records=limit, timeout=SECONDS)
        await reader.close()
        assert 0 < len(found) <= limit
        assert [item[3:6] for item in found] == [written[topic][item.offset] for item in found]
        offsets = [item.offset for item in found]
        assert offsets == (sorted({*offsets}) if topic == STATE else [*range(offset, offset + len(found))])
        assert offsets[0] >= offset

    print(f"TIDELOG_TEST_SEED={SEED}")  # noqa: T201
    async with asyncio.timeout(5 * SECONDS), repacking(postgres_dsn, SEED, counts, pause=0.005):
        while counts["cleaners: kill -9 during a rewrite"] < 5 or not all(written.values()):
            topic = rng.choice([*written])
            await write(topic)
            await read_somewhere(topic)
            await asyncio.sleep(0.01 if counts else 0.1)  # until the cleaners have started, less is enough
    await log.clean()
    for topic in (EVENTS, COMMANDS):
        assert [item[2:6] for item in await read_to_end(log, topic)] == [
            (offset, *content) for offset, content in enumerate(written[topic])
        ]
    newest = {content[0]: (offset, *content) for offset, content in enumerate(written[STATE])}
    assert [item[2:6] for item in await read_to_end(log, STATE)] == sorted(newest.values())


async def test_writers_that_append_blocks_at_the_same_time_lose_nothing(log, database) -> None:
    async def write(name: str, count: int) -> None:
        writer = await log.writer(name)
        for step in range(10):
            await writer.append([record(EVENTS, f"{name}{step}")] * count, timeout=SECONDS)

    lengths = {"a": 900, "b": 900, "c": 1, "d": 1}
    await asyncio.gather(*(write(name, count) for name, count in lengths.items()))
    found = values(await read_to_end(log, EVENTS))
    for name, count in lengths.items():
        assert [value for value in found if value[0] == name] == [
            f"{name}{step}" for step in range(10) for _ in range(count)
        ]
    assert await rows_and_blocks(database) == (20, 20)


async def test_the_rows_of_a_quiet_log_become_one_block_whose_records_expire_one_by_one(
    log, database
) -> None:
    tp = TopicPartition(EVENTS, 0)
    for day in range(10):
        await database.execute(
            "UPDATE tidelog_log.records SET appended_at = appended_at - 86400000;"
            " UPDATE tidelog_log.blocks SET appended_at = appended_at - 86400000"
        )
        await append(log, *[record(EVENTS, f"day {day}" * 50)] * 5)
        await log.clean()
    assert await rows_and_blocks(database) == (0, 1)
    assert await database.fetchval("SELECT count(*) FROM tidelog_log.spans") == 1
    assert 100 < sum(await log.partition_bytes(EVENTS)) < 1_000
    assert await log.offset_at(tp, time.time() - 2.5 * DAY) == 35

    await log.set_retention(EVENTS, 2.5 * DAY)
    await log.clean()
    assert await log.start_offset(tp) == 35
    assert [item.offset for item in await read_to_end(log, EVENTS)] == [*range(35, 50)]
    await log.clean(ahead=3 * DAY)
    assert await rows_and_blocks(database) == (0, 0)
    await append(log, record(EVENTS, "next"))
    assert [item.offset for item in await read_to_end(log, EVENTS)] == [50]


@pytest.mark.usefixtures("database")
async def test_a_tombstone_stays_for_an_hour_after_its_compaction(log, monkeypatch) -> None:
    monkeypatch.setattr(cleaner, "_KEYS_AT_ONCE", 10)  # so it takes several passes
    keys = [f"key-{number}" for number in range(20)]
    await append(log, *(record(STATE, "old", key=key) for key in keys))
    reader = await log.reader({TopicPartition(STATE, 0): 0})
    found = await read_count(reader, 5)
    await append(log, *(record(STATE, None, key=key) for key in keys[1:]), record(STATE, "new", key="last"))
    for hours in (5, 5.9, 6.5, 7.4):
        await log.clean(ahead=hours * HOUR)
        assert len(await read_to_end(log, STATE)) == 21
    found += await read_count(reader, 20)
    assert fold(found) == {b"key-0": b"old", b"last": b"new"}
    await log.clean(ahead=7.6 * HOUR)
    assert [(item.offset, item.key) for item in await read_to_end(log, STATE)] == [
        (0, b"key-0"),
        (39, b"last"),
    ]


async def test_a_round_in_progress_drops_no_tombstone_that_a_reader_has_asked_for(log, database, monkeypatch):
    await append(log, record(STATE, None, key="gone"), record(STATE, "new", key="last"))
    await log.clean()
    await database.execute("UPDATE tidelog_log.packing SET horizon_at = horizon_at - $1", 2_000 * HOUR)
    repack = Repacker.repack

    async def ask_first(*arguments):
        monkeypatch.undo()
        assert await log.keep_tombstones(TopicPartition(STATE, 0))
        return await repack(*arguments)

    monkeypatch.setattr(Repacker, "repack", ask_first)
    await log.clean()
    assert len(await read_to_end(log, STATE)) == 2
    await log.clean(ahead=1.1 * HOUR)
    assert len(await read_to_end(log, STATE)) == 1


async def test_a_record_is_not_dropped_for_a_newer_one_that_a_failover_has_lost(log, database) -> None:
    await append(log, *(record(STATE, "old", key=f"key-{number}") for number in range(3)))
    # Ids jump, so the old records are rewritten without the new one.
    await database.execute("SELECT nextval(oid) FROM pg_class WHERE relname LIKE 'record_ids_%'")
    await append(log, record(STATE, "lost", key="key-0"))
    async with database.transaction(), asyncio.timeout(SECONDS):
        await database.execute("SELECT pg_advisory_xact_lock(1910374410, id) FROM tidelog_log.partitions")
        cleaning = asyncio.create_task(log.clean())
        blocked = "SELECT true FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"
        while not await database.fetchval(blocked):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        # What a promoted standby has, if the last transaction did not reach it.
        await database.execute(
            "DELETE FROM tidelog_log.writers; DELETE FROM tidelog_log.records WHERE value = 'lost';"
            " DELETE FROM tidelog_log.spans WHERE start_offset = 3"
        )
    await cleaning
    assert values(await read_to_end(log, STATE)) == ["old"] * 3


async def test_the_roles_clean_by_themselves_but_leave_an_outbox_alone(log, database, monkeypatch) -> None:
    monkeypatch.setattr(cleaner, "_ROUND_SECONDS", 0.02)
    await log.create_topics([TopicSpec("outbox.commands", 1)])
    for topic in (EVENTS, STATE, COMMANDS, "outbox.commands"):
        await append(log, *[record(topic, "x" * 500)] * 5)
    await log.join("group", EVENTS)
    async with asyncio.timeout(SECONDS):
        while await rows_and_blocks(database) != (5, 3):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    assert len(await database.fetch("SELECT * FROM tidelog_log.read_outbox('outbox.commands', 9, 9999)")) == 5


async def test_a_log_that_has_moved_refuses_blocks_of_commands(log, database, postgres_dsn) -> None:
    large = record(COMMANDS, "x" * 20_000)
    await append(log, large)
    async with await MovingLog.open(postgres_dsn) as moving:
        await moving.leave(
            "kafka://new:9092",
            [COMMANDS],
            [],
            COMMANDS,
            {0: Forwarded(1, 1)},
            seconds=-1,
            check=lambda: asyncio.sleep(0),
        )
    with pytest.raises(LogError, match="kafka://new:9092"):
        await append(log, large)
    assert await rows_and_blocks(database) == (0, 1)


async def test_a_damaged_block_is_reported_and_stops_no_other_partition(log, database) -> None:
    await append(log, *[record(EVENTS, "x")] * 9)
    await database.execute("UPDATE tidelog_log.blocks SET block = substring(block FOR 20)")
    await append(log, record(EVENTS, "y"), *[record(STATE, "x")] * 3)
    for action in (read_to_end(log, EVENTS), log.clean()):
        with pytest.raises(DamagedBlock, match="offset 8 is damaged"):
            await action
    assert len(await read_to_end(log, STATE)) == 1


def test_no_flipped_bit_gives_other_records() -> None:
    contents = [(b"key", random.Random(number).randbytes(20), ()) for number in range(5)]  # noqa: S311
    block = pack(contents, is_compacted=False).block
    for bit in range(8 * len(block)):
        with suppress(DamagedBlock):
            flipped = (int.from_bytes(block) ^ 1 << bit).to_bytes(len(block))
            assert unpack(flipped, 4) == unpack(block, 4)
    # This is how the releases up to 0.12.0 read it.
    assert msgspec.msgpack.decode(cramjam.zstd.decompress(block))[2] == [[k, v, []] for k, v, _ in contents]


def test_a_block_without_a_checksum_opens_up_to_a_limit() -> None:
    large = bytes(5_000_000)  # `tidelog.enqueue` of 0.2.0 had no limit
    block = bytes(cramjam.zstd.compress(msgspec.msgpack.encode([[], [], [[None, large, []]]])))
    assert unpack(block, 0).contents == [(None, large, ())]
    bomb = bytes(cramjam.zstd.compress(msgspec.msgpack.encode([[], [], [[None, bytes(70_000_000), []]]]), 1))
    tracemalloc.start()
    try:
        with pytest.raises(DamagedBlock):
            unpack(bomb, 0)
        assert tracemalloc.get_traced_memory()[1] < 70_000_000
    finally:
        tracemalloc.stop()


def test_a_block_of_this_format_stays_readable() -> None:
    stored = base64.b64decode("KLUv/SAtaQEAk5IBBpPR/BjNA+j/k5PEAWHEBWZpcnN0kJPAxACRkqRuYW1lxAH/k8QBY8CQ")
    assert unpack(stored, 17, 5_000) == (
        [10, 11, 17],
        [4_000, 5_000, 4_999],
        [(b"a", b"first", ()), (None, b"", (("name", b"\xff"),)), (b"c", None, ())],
    )
