"""The log that release 0.1.0 kept in SQLite is imported once, whole, and only where it belongs."""

import asyncio
import sqlite3
import time
from contextlib import closing

import psycopg
import pytest
from tests.at_work import at_work
from tests.cli.running import Installation
from tests.providers.waiting import wait_until
from tests.releases.stored import Release

from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.port import TopicPartition, TopicSpec
from tidelog.log.scan import scan
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine


@pytest.fixture
async def installation(postgres_dsn, tmp_path, monkeypatch):
    await Release("0.1.0").restore(postgres_dsn, tmp_path)
    monkeypatch.chdir(tmp_path)
    return Installation(tmp_path).having(postgres=postgres_dsn)


@pytest.fixture
def database(postgres_dsn):
    with psycopg.connect(postgres_dsn, autocommit=True) as connection:
        yield connection


def in_file(file, query):
    with closing(sqlite3.connect(file, isolation_level=None)) as connection:
        return connection.execute(query).fetchall()


def records_in_file(file):
    return in_file(
        file,
        "SELECT t.name, p.partition, position - (p.id << 40), key, value FROM records"
        " JOIN partitions p ON p.id = position >> 40 JOIN topics t ON t.id = p.topic_id ORDER BY 1, 2, 3",
    )


def records_in_log(dsn):
    async def read():
        found = []
        async with await open_log(dsn) as log:
            for spec in Topics().specs():
                for tp in (TopicPartition(spec.name, number) for number in range(spec.partitions)):
                    async for records, _ in scan(log, tp, await log.end_offset(tp)):
                        found += [tuple(record[:5]) for record in records]
        return sorted(found)

    return asyncio.run(read())


def test_an_import_may_be_killed_and_repeated(installation, database, postgres_dsn, tmp_path):
    file = (tmp_path / ".tidelog/log.db").rename(tmp_path / "my jobs.db")
    installation = installation.having(log="sqlite:my jobs.db")
    # Compaction leaves holes, and retention moves the start.
    state = "(SELECT min(p.id) FROM partitions p JOIN topics t ON t.id = topic_id"
    state += " WHERE name = 'tidelog.state' AND next_offset > 3)"
    in_file(file, f"DELETE FROM records WHERE position = ({state} << 40) + 1")  # noqa: S608
    replies = "topic_id = (SELECT id FROM topics WHERE name = 'tidelog.replies')"
    in_file(file, f"DELETE FROM records WHERE position >> 40 IN (SELECT id FROM partitions WHERE {replies})")  # noqa: S608
    in_file(file, f"UPDATE partitions SET start_offset = next_offset WHERE {replies}")  # noqa: S608
    assert installation.run("rebuild").exit_code == 3
    asyncio.run(_create_schema(postgres_dsn))
    with database.transaction():
        database.execute("LOCK TABLE tidelog_log.group_offsets")  # it is written after the records
        with installation.start("init") as killed:
            wait_until(lambda: database.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
            killed.popen.kill()
            killed.end()
    assert database.execute("SELECT count(*) FROM tidelog_log.topics").fetchone() == (0,)

    before, expected = file.read_bytes(), records_in_file(file)
    assert f"Imported {len(expected)} records from {file}" in " ".join(
        installation.run("init").output.split()
    )
    assert "Imported" not in installation.run("init").output
    assert records_in_log(postgres_dsn) == expected
    assert file.read_bytes() == before

    in_file(file, "UPDATE partitions SET next_offset = next_offset + 2 WHERE id = 1")
    assert "has written 2 records" in installation.run("init").output


async def _create_schema(dsn, topics=()):
    async with await open_log(dsn) as log:
        await log.create_topics(topics)


def test_an_empty_log_beside_the_file_erases_nothing(installation, database, postgres_dsn, tmp_path):
    """Release 0.2.0 created one, and advised to rebuild the tables from it."""
    asyncio.run(_create_schema(postgres_dsn, [*Topics().specs(), TopicSpec("other", 1)]))
    database.execute(
        "INSERT INTO tidelog_log.groups (name, topic_id) SELECT name, id FROM tidelog_log.topics"
    )
    database.execute("CREATE MATERIALIZED VIEW public.frozen AS SELECT queue FROM tidelog.queue_stats")
    database.execute("GRANT SELECT ON tidelog.queue_stats TO pg_monitor")
    count = "SELECT count(*) FROM tidelog.jobs"
    jobs = database.execute(count).fetchone()
    refused = installation.run("rebuild")
    assert (refused.exit_code, database.execute(count).fetchone()) == (1, jobs)
    assert ("`tidelog init`" in refused.output, "--force" in refused.output) == (True, False)
    assert "public.frozen shows only the statistics from before" in refused.output

    assert "Imported" in installation.run("init").output
    assert records_in_log(postgres_dsn) == records_in_file(tmp_path / ".tidelog/log.db")
    assert database.execute("SELECT 1 FROM tidelog_log.groups WHERE name = 'other'").fetchone()
    # The user's view has the old rows, and gets new ones.
    database.execute(
        "INSERT INTO tidelog.queue_activity VALUES (now(), 60, 'new', 'x', 1, 1, 1, 0, 0, 0, 0, 0, '{}',"
        " '{}')"
    )
    assert len(database.execute("SELECT * FROM public.throughput").fetchall()) == 3
    granted = "SELECT has_table_privilege('pg_monitor', 'tidelog.queue_stats', 'SELECT')"
    assert database.execute(granted).fetchone() == (True,)
    assert database.execute("SELECT count(updated_at) FROM tidelog.queue_stats").fetchone() == (3,)


def test_tables_that_were_rebuilt_from_the_empty_log_come_back(installation, database, postgres_dsn):
    async def write_an_event():
        async with await open_log(postgres_dsn) as log:
            await log.create_topics(Topics().specs())
            async with at_work(Engine(log, Topics())), Client.open(log, Topics()) as client:
                await client.pause_queue("mail")

    asyncio.run(write_an_event())
    count = "SELECT count(*) FROM tidelog.jobs"
    jobs = database.execute(count).fetchone()
    database.execute("DROP VIEW public.throughput")
    assert (installation.run("rebuild", "--force").exit_code, database.execute(count).fetchone()) == (0, (0,))
    assert installation.run("init").exit_code == 0
    assert database.execute(count).fetchone() == jobs


def test_a_file_that_cannot_be_imported_stops_the_start(installation, database, tmp_path):
    file = tmp_path / ".tidelog/log.db"
    in_file(file, f"INSERT INTO members VALUES (1, 'engine', {int(time.time() + 3_600) * 1_000})")  # noqa: S608
    assert "Stop them all" in " ".join(installation.run("init").output.split())
    file.write_bytes(b"no database" * 100)
    damaged = installation.run("init")
    assert damaged.exit_code != 0
    assert "log.db, the log of Tidelog 0.1.0, cannot be read" in " ".join(damaged.output.split())
    assert database.execute("SELECT count(*) FROM tidelog_log.topics").fetchone() == (0,)


def test_a_file_from_a_trial_is_not_imported_into_another_database(installation, database, postgres_dsn):
    database.execute("DROP SCHEMA tidelog CASCADE")
    for _ in range(2):
        result = installation.run("init")
        assert (result.exit_code, "so it is not imported" in result.output) == (0, True), result.output
    database.execute("SELECT tidelog.enqueue('x'), tidelog.enqueue('y')")
    for replaced in (2, 0):  # first they are rows, then a block
        named = installation.having(log="sqlite:.tidelog/log.db").run("init")
        assert named.exit_code != 0
        assert "two logs cannot be merged" in " ".join(named.output.split())
        assert asyncio.run(_clean(postgres_dsn)) == replaced


async def _clean(dsn):
    async with await open_log(dsn) as log:
        return await log.clean()
