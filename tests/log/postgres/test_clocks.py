"""The clock of a role's host, or that of the server, is wrong."""

import asyncio
import time

import asyncpg
import pytest
from tests.log.conformance.cluster import SECONDS, append, read_to_end, record, values

from tidelog.log.port import Cleanup, NewRecord, TopicSpec
from tidelog.log.postgres import cleaner
from tidelog.log.postgres.log import PostgresLog

DAY = 86_400
YEAR = 365 * DAY


@pytest.fixture
async def database(log, postgres_dsn):
    await log.create_topics([TopicSpec("events", 1, retention_seconds=DAY)])
    await log.create_topics([TopicSpec("state", 1, Cleanup.COMPACT)])
    await append(
        log,
        record("events", "today"),
        NewRecord("state", 0, b"gone", None),
        NewRecord("state", 0, b"kept", b"1"),
    )
    connection = await asyncpg.connect(postgres_dsn)
    yield connection
    await connection.close()


@pytest.fixture
def clean_as_a_role(postgres_dsn, monkeypatch):
    async def clean(ahead):
        readings = asyncio.Semaphore(0)

        def clock():
            readings.release()
            return time.time() + ahead

        async with await PostgresLog.open(postgres_dsn, clock=clock) as log, asyncio.timeout(SECONDS):
            await log.join("group", "events")
            for _ in range(3):  # each round reads the clock once
                await readings.acquire()

    monkeypatch.setattr(cleaner, "_ROUND_SECONDS", 0.01)
    return clean


@pytest.mark.parametrize(
    ("host", "server", "left"), [(YEAR, 0, ["today"]), (0, YEAR, ["today"]), (YEAR, YEAR, [])]
)
async def test_a_record_expires_only_by_both_clocks(log, database, clean_as_a_role, host, server, left):
    await database.execute(
        "CREATE OR REPLACE FUNCTION tidelog_log.now_ms() RETURNS bigint LANGUAGE sql"
        f" RETURN (extract(epoch FROM clock_timestamp()) + {server}) * 1000"
    )
    await clean_as_a_role(host)
    assert values(await read_to_end(log, "events")) == left


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("ahead", [YEAR, -YEAR])
async def test_a_tombstone_stays_for_an_hour_after_a_wrong_clock_has_marked_it(log, clean_as_a_role, ahead):
    await clean_as_a_role(ahead)
    await log.clean()
    assert len(await read_to_end(log, "state")) == 2
    await log.clean(ahead=DAY)
    assert values(await read_to_end(log, "state")) == ["1"]


async def test_a_dead_member_loses_its_partitions_after_the_servers_clock_was_set_back(log, database):
    await (await log.join("group", "events")).close()
    await database.execute(
        "INSERT INTO tidelog_log.members SELECT id, 'dead', '{0}' FROM tidelog_log.groups;"
        "INSERT INTO tidelog_log.heartbeats SELECT id, now() + interval '1 day', 'dead'"
        " FROM tidelog_log.groups"
    )
    member = await log.join("group", "events")
    await member.changed(timeout=SECONDS)
    assert member.assignment == {0}
