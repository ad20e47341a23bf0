"""Release 0.2.0 knew no blocks, and its log got none until it was finalized. An upgrade now finalizes it."""

import pytest
from tests.log.conformance.cluster import append, fold, read_to_end, record
from tests.projections.tables import Tables
from tests.releases.stored import Release

from tidelog.log.postgres.log import PostgresLog
from tidelog.log.topics import Topics

TOPICS = Topics()
KEPT_TOPICS = (TOPICS.commands, TOPICS.transitions, TOPICS.state, TOPICS.observer_dead_letters)
STORED_RECORDS = """
SELECT t.name, p.partition, r.key, r.value FROM tidelog_log.records r
JOIN tidelog_log.partitions p ON p.id = r.partition_id JOIN tidelog_log.topics t ON t.id = p.topic_id
WHERE t.name = ANY($1) ORDER BY t.name, p.partition, r.id
"""
COUNTS = "SELECT count(*) - count(block), count(block) FROM tidelog_log.stored WHERE partition_id < 3000000"
"""Rows and blocks, without replies."""


@pytest.fixture
async def tables(postgres_dsn, tmp_path):
    await Release("0.2.0").restore(postgres_dsn, tmp_path)
    async with Tables.of(postgres_dsn) as tables:
        yield tables


async def records_of(log):
    found = {}
    for topic in sorted(KEPT_TOPICS):
        for partition in range(await log.partitions(topic)):
            found[topic, partition] = await read_to_end(log, topic, partition)
    return found


async def test_it_opens_whole_and_is_then_packed_and_compacted(tables, postgres_dsn):
    stored = await tables.tuples(STORED_RECORDS, KEPT_TOPICS)

    async with await PostgresLog.open(postgres_dsn) as log:
        before = await records_of(log)
        [(rows, blocks)] = await tables.tuples(COUNTS)
        await log.clean()
        after = await records_of(log)

    assert [(*tp, each.key, each.value) for tp, records in before.items() for each in records] == stored
    assert blocks == 0
    assert sum((await tables.tuples(COUNTS))[0]) < rows / 5
    superseded = 0
    for (topic, partition), records in after.items():
        if topic == TOPICS.state:
            assert fold(records) == fold(before[topic, partition])
            assert len({each.key for each in records}) == len(records)
            superseded += len(before[topic, partition]) - len(records)
        else:
            assert records == before[topic, partition]
    assert superseded > 0


async def test_appends_write_blocks_at_once(tables, postgres_dsn):
    async with await PostgresLog.open(postgres_dsn) as log:
        await append(log, record(TOPICS.transitions, "x" * 20_000))
    [(_, blocks)] = await tables.tuples(COUNTS)
    assert blocks == 1
