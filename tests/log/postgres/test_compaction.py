"""Compaction keeps the newest record of a key, and appends stay together after deletes."""

import asyncio

import asyncpg
from tests.log.conformance.cluster import append, fold, read_to_end, record

from tidelog.log.port import Cleanup, TopicSpec
from tidelog.log.postgres.log import PostgresLog


async def test_compaction_changes_no_value_after_overlapping_transactions(
    log: PostgresLog, postgres_dsn: str
) -> None:
    await log.create_topics([TopicSpec("state", 1, Cleanup.COMPACT)])
    connection = await asyncpg.connect(postgres_dsn)
    transaction = connection.transaction()
    await transaction.start()
    await connection.execute(
        "SELECT tidelog_log.append(NULL, NULL, ARRAY[id], '{t}', '{key}', '{first}', '{NULL}')"
        " FROM tidelog_log.partitions"
    )
    other = asyncio.create_task(append(log, record("state", "second")))
    await asyncio.wait([other], timeout=0.2)  # it may wait for the first one
    await read_to_end(log, "state")
    await transaction.commit()
    await other
    await connection.close()
    before = fold(await read_to_end(log, "state"))
    await log.clean()
    assert fold(await read_to_end(log, "state")) == before
    assert len(await read_to_end(log, "state")) == 1


async def test_appends_do_not_fill_the_gaps_between_kept_records(log: PostgresLog, postgres_dsn: str) -> None:
    await log.create_topics([TopicSpec("kept", 1), TopicSpec("short", 1, retention_seconds=0.001)])

    async def append_single_rows(count: int, *topics: str) -> None:
        for _ in range(count // 5):  # more at once would become a block
            await append(log, *(record(topic, "x" * 500) for _ in range(5) for topic in topics))

    await append_single_rows(1_000, "kept", "short")
    await read_to_end(log, "short")
    connection = await asyncpg.connect(postgres_dsn)
    # Only the retention, because the cleaner would also pack the kept rows.
    while await connection.fetchval("SELECT tidelog_log.clean(tidelog_log.now_ms() + 1000, 0)"):
        pass
    assert await read_to_end(log, "short") == []
    await connection.execute("VACUUM tidelog_log.records")
    await append_single_rows(500, "kept")
    pages = await connection.fetchval(
        "SELECT count(DISTINCT (ctid::text::point)[0]) FROM ("
        " SELECT ctid FROM tidelog_log.records WHERE value IS NOT NULL ORDER BY id DESC LIMIT 500) newest"
    )
    await connection.close()
    assert 25 < pages < 50  # a page has 8 KB
