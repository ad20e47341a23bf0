"""A log of 0.2.0 gets blocks only after `tidelog init --finalize`, and then refuses that release.

`make upgrade` shows this with its real processes. Here, its statements stand for them.
"""

from __future__ import annotations

import asyncio
from functools import partial

import psycopg
import pytest
from tests.cli.running import Installation
from tests.log.conformance.cluster import append, fold, read_to_end, record
from tests.releases.stored import Release

from tidelog.cli.exits import exit_code
from tidelog.log.port import LogUnavailable, OldReleaseRuns
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.topics import Topics

TOPICS = Topics()
OLD_READ = """
SELECT r.value FROM tidelog_log.partitions p JOIN tidelog_log.topics t ON t.id = p.topic_id,
    tidelog_log.publish_and_read(ARRAY[p.id], '{0}', 1000, 8000000) r
WHERE t.name = 'tidelog.transitions' AND p.partition = 0 AND r.end_offset IS NULL
"""
OLD_HEARTBEAT = "SELECT * FROM tidelog_log.heartbeat(1, 'old', 1)"
LONG_AGO = "SELECT setval('tidelog_log.old_release_seen_at', tidelog_log.now_ms() - %s)"
COUNTS = "SELECT count(*) - count(block), count(block) FROM tidelog_log.stored WHERE partition_id < 3000000"
"""Rows and blocks, without replies."""


async def content(log):
    """All records. Of `state`, what compaction must keep."""
    found = {}
    for topic in (TOPICS.commands, TOPICS.transitions, TOPICS.state, TOPICS.observer_dead_letters):
        for partition in range(await log.partitions(topic)):
            records = await read_to_end(log, topic, partition)
            found[topic, partition] = fold(records) if topic == TOPICS.state else records
    return found


async def write_and_clean(dsn):
    async with await PostgresLog.open(dsn) as log:
        await append(log, *[record(TOPICS.transitions, "x" * 20_000)] * 10)
        await append(log, *[record(TOPICS.state, "x")] * 10)
        await log.clean()
        assert [item.key for item in await read_to_end(log, TOPICS.state)].count(b"key") == 1
        return await content(log)


async def clean(dsn):
    async with await PostgresLog.open(dsn) as log:
        await log.clean()
        return await content(log)


async def finalize_beside(dsn, old_process):
    async with await PostgresLog.open(dsn) as log:
        finalizing = asyncio.create_task(log.finalize_upgrade())
        while not (await asyncio.wait([finalizing], timeout=0.1))[0]:
            old_process()
        await finalizing


@pytest.fixture
def old(postgres_dsn, tmp_path):
    asyncio.run(Release("0.2.0").restore(postgres_dsn, tmp_path))
    with psycopg.connect(postgres_dsn, autocommit=True) as connection:
        yield connection


def test_blocks_are_written_only_once_the_old_release_is_gone(old, postgres_dsn, tmp_path):
    def doctor():
        [finding] = installation.json("doctor", "--only", "log")["findings"]
        return finding["health"], f"{finding['message']} {finding['advice']}"

    installation = Installation(tmp_path).having(postgres=postgres_dsn)
    assert doctor()[0] == "ok"  # before `tidelog init`, nothing says that the old release is gone
    before = asyncio.run(write_and_clean(postgres_dsn))
    rows, blocks = old.execute(COUNTS).fetchone()
    assert blocks == 0
    assert old.execute(OLD_READ).fetchall() == [(item.value,) for item in before[TOPICS.transitions, 0]]
    health, text = doctor()
    assert (health, "may still be running" in text) == ("ok", True)

    for statement in (OLD_READ, OLD_HEARTBEAT):
        old.execute(LONG_AGO, [0])
        with pytest.raises(OldReleaseRuns, match="Upgrade all roles and applications") as raised:
            asyncio.run(finalize_beside(postgres_dsn, partial(old.execute, statement)))
        assert exit_code(raised.value) == 1  # not 3, which says that trying again may help

    old.execute(LONG_AGO, [60_000])
    health, text = doctor()
    assert (health, "`tidelog init --finalize`" in text) == ("warning", True)
    old.execute("ALTER FUNCTION tidelog_log.finalize SET lock_timeout = '10ms'")
    with old.transaction():
        old.execute(COUNTS)
        with pytest.raises(LogUnavailable, match="A long transaction"):
            asyncio.run(finalize_beside(postgres_dsn, lambda: None))
    old.execute("ALTER FUNCTION tidelog_log.finalize RESET lock_timeout")
    assert "The upgrade is finalized" in installation.run("init", "--finalize").output
    assert "finalize" not in doctor()[1]

    assert asyncio.run(clean(postgres_dsn)) == before
    assert sum(old.execute(COUNTS).fetchone()) < rows / 5
    for statement in (OLD_READ, OLD_HEARTBEAT):
        with pytest.raises(psycopg.Error, match=r"0\.2\.0 cannot read\. Upgrade this process"):
            old.execute(statement)
    # Its workers compare this with 9.
    assert old.execute("SELECT max(version) FROM tidelog_log.schema_version").fetchone() > (9,)
