"""A real primary and standby: switchovers, a silent primary, an absent synchronous standby, and a move."""

import asyncio
import threading
from contextlib import suppress

import asyncpg
import psycopg
import pytest
from tests.cli.running import SECONDS, Installation
from tests.log.conformance.cluster import append, read_to_end, record, values
from tests.providers.postgres_pair import running_pair
from tests.providers.waiting import wait_until

from tidelog.log.port import LogUnavailable, OutcomeUnknown, TopicSpec
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.outbox import Outbox
from tidelog_projections.projection import Projection

OURS = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'tidelog'"


@pytest.fixture
def pair(own_postgres):  # noqa: ARG001
    with running_pair() as pair:
        yield pair


@pytest.mark.long
def test_jobs_continue_on_the_new_primary(pair, tmp_path):
    def run_job(key):
        pair.primary.sql(f"""SELECT tidelog.enqueue('greet', '{{"name": "x"}}', 'greetings', '{key}')""")
        state = f"SELECT state FROM tidelog.jobs WHERE job_id = 'greetings/{key}'"  # noqa: S608
        wait_until(lambda: pair.primary.sql(state) == [("Succeeded",)])

    with Installation.at(tmp_path).having(log=pair.dsn, postgres=pair.dsn).start("up", "shop:app") as up:
        up.expect("Tidelog is up")
        run_job("before")

        pair.switch_over()
        # The name lags, until the processes have tried the demoted server many times.
        wait_until(lambda: (pair.standby.data / "log").read_text().count("during recovery") >= 8)
        wait_until(lambda: any("is a standby, or read-only" in line for line in up.said))
        pair.point_to_primary()
        run_job("after-switchover")
        wait_until(lambda: pair.standby.sql(OURS) == [(0,)])
        # One line for each cause, such as the lost connection and the standby.
        warnings = [line for line in up.said if "WARNING" in line]
        assert sum("is a standby, or read-only" in line for line in warnings) == 1
        assert len(warnings) < 15, warnings

        wait_until(lambda: len(pair.standby.sql("SELECT 1 FROM tidelog.jobs WHERE state = 'Succeeded'")) == 2)
        pair.primary.pause()
        pair.fail_over()
        pair.point_to_primary()
        run_job("after-silence")
        up.stop()


async def test_connections_find_the_primary_and_do_not_pile_up(pair):
    async def is_on_primary(projection):
        return not await projection.postgres.run(lambda c: c.fetchval("SELECT pg_is_in_recovery()"))

    both = f"postgresql://postgres@127.0.0.1:{pair.standby.port},127.0.0.1:{pair.primary.port}/postgres"
    async with await PostgresLog.open(both) as log, await Projection.connect(pair.dsn) as reader:
        await log.create_topics([TopicSpec("events", 1)])
        producer = await log.producer()
        await asyncio.to_thread(pair.switch_over)
        assert not await is_on_primary(reader)  # reading on a standby is no error
        pair.point_to_primary()
        async with asyncio.timeout(SECONDS):
            while not await is_on_primary(reader):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

        pair.make_synchronous()
        await asyncio.to_thread(pair.standby.stop)
        errors = []
        for number in range(20):
            with pytest.raises((OutcomeUnknown, LogUnavailable)) as failed:
                await producer.append([record("events", f"unconfirmed {number}")], timeout=0.15)
            errors.append(str(failed.value))
        assert "synchronous standby" in errors[-1]
        assert pair.primary.sql(f"{OURS} AND wait_event = 'SyncRep'") <= [(4,)]
        # A cancelled commit would be visible, although only the primary has it.
        assert pair.primary.sql("SELECT count(*) FROM tidelog_log.records") == [(0,)]

        await asyncio.to_thread(pair.standby.start)
        async with asyncio.timeout(SECONDS):
            while "confirmed" not in values(await _append_if_available(log)):  # noqa: ASYNC110
                await asyncio.sleep(0.1)


async def _append_if_available(log):
    with suppress(LogUnavailable):
        await append(log, record("events", "confirmed"))
        return await read_to_end(log, "events")
    return []


def move_by_logical_replication(old, new):
    """Copy the rows to the other server. Its sequences stay at their start."""
    schema = str(old.data / "schema.sql")
    old.run("pg_dump", "--schema-only", "--file", schema, old.dsn)
    new.run("psql", "--set", "ON_ERROR_STOP=1", "--file", schema, new.dsn)
    old.sql("CREATE PUBLICATION move FOR ALL TABLES")
    new.sql(f"CREATE SUBSCRIPTION move CONNECTION '{old.dsn}' PUBLICATION move")
    wait_until(lambda: not new.sql("SELECT 1 FROM pg_subscription_rel WHERE srsubstate NOT IN ('r', 's')"))
    new.sql("DROP SUBSCRIPTION move")


async def test_no_record_is_lost_after_a_move_without_sequences(pair):
    def enqueue(server, name):
        with psycopg.connect(server.dsn) as connection:
            connection.execute("SELECT tidelog.enqueue('x', key => %s)", [name])

    async def forwarded(server):
        found = []

        async def send(commands):
            found.extend(commands)

        async with await Outbox.open(server.dsn, "tidelog.commands", create=True) as outbox:
            await outbox.forward(send)
        return len(found)

    old, new = pair.primary, pair.standby
    await asyncio.to_thread(new.promote)
    assert await forwarded(old) == 0
    for number in range(5):
        enqueue(old, f"forwarded-{number}")
    assert await forwarded(old) == 5
    enqueue(old, "waiting")
    async with await PostgresLog.open(old.dsn) as log:
        await log.create_topics([TopicSpec("events", 1)])
        await append(log, record("events", "a"), record("events", "b"))
        await log.clean()  # they become a block
        await (await log.join("old group", "events")).commit({0: 1}, timeout=SECONDS)
    await asyncio.to_thread(move_by_logical_replication, old, new)

    # The application is first on the new server, with many connections at once.
    threads = [threading.Thread(target=enqueue, args=(new, f"new-{number}")) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert await forwarded(new) == 9

    async def set_back(connection):
        for (name,) in await connection.fetch("SELECT oid::regclass::text FROM pg_class WHERE relkind = 'S'"):
            await connection.execute(f"SELECT setval('{name}', 1)")

    # Other tools copy sequences only now and then. Each way to a new id must notice that.
    connection = await asyncpg.connect(new.dsn)
    async with await PostgresLog.open(new.dsn, create=False) as log:
        for step in (
            lambda: append(log, record("events", "c")),
            lambda: append(log, record("events", "d"), record("events", "e")),
            lambda: append(log, *[record("events", "f")] * 10),  # a block, as are the next
            lambda: append(log, *[record("events", "g")] * 10),
            lambda: log.create_topics([TopicSpec("more", 2)]),
            lambda: log.join("second group", "events"),
            lambda: log.join("third group", "events"),
        ):
            await set_back(connection)
            await step()
        assert values(await read_to_end(log, "events")) == list("abcde" + "f" * 10 + "g" * 10)
    await connection.close()


async def test_serializable_transactions_enqueue_without_a_conflict(postgres_dsn):
    async with await Outbox.open(postgres_dsn, "tidelog.commands", create=True) as outbox:
        connections = [await asyncpg.connect(postgres_dsn) for _ in range(2)]
        await connections[0].execute("SELECT tidelog.enqueue('first')")
        for statement in (
            "BEGIN ISOLATION LEVEL SERIALIZABLE",
            *["SELECT tidelog.enqueue('x')"] * 2,
            "COMMIT",
        ):
            for connection in connections:
                await connection.execute(statement)
        await asyncio.gather(*(connection.close() for connection in connections))
        assert (await outbox.status()).jobs == 5
