"""Compaction keeps the newest record of a key, and appends stay together after deletes."""

from __future__ import annotations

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
    # Single rows, as before an upgrade is finalized.
    await log.session.fetch("DELETE FROM tidelog_log.schema_version WHERE version > 9")
    value = "x" * 500
    await append(log, *(record(topic, value) for _ in range(1_000) for topic in ("kept", "short")))
    await read_to_end(log, "short")
    await log.clean()
    assert await read_to_end(log, "short") == []
    connection = await asyncpg.connect(postgres_dsn)
    await connection.execute("VACUUM tidelog_log.records")
    await append(log, *(record("kept", value) for _ in range(500)))
    pages = await connection.fetchval(
        "SELECT count(DISTINCT (ctid::text::point)[0]) FROM ("
        " SELECT ctid FROM tidelog_log.records WHERE value IS NOT NULL ORDER BY id DESC LIMIT 500) newest"
    )
    await connection.close()
    assert 25 < pages < 50  # a page has 8 KB
