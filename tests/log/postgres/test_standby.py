"""While the synchronous standby is away, no append is confirmed, however the server ends the wait for it."""

import asyncio
from contextlib import ExitStack

import pytest
from tests.cli.running import SECONDS, Installation
from tests.log.conformance.cluster import read_to_end, record, values
from tests.providers.pgbouncer import running_pgbouncer
from tests.providers.postgres_pair import running_server
from tests.providers.waiting import until

from tidelog.log.port import LogUnavailable, OutcomeUnknown, TopicPartition, TopicSpec
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.outbox import Outbox

pytestmark = pytest.mark.usefixtures("own_postgres", "pgbouncer")

WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
KINDS = ["command", "commands", "large command", "transaction", "large transaction", "outbox"]


@pytest.fixture
def server():
    with running_server() as server:
        yield server


@pytest.fixture(params=["direct", "pooled"])
def dsn(request, server):
    with ExitStack() as stack:
        pooled = request.param == "pooled"
        yield (
            stack.enter_context(running_pgbouncer(server.dsn, "default_pool_size = 20"))
            if pooled
            else server.dsn
        )


async def prepare(server, setting):
    async with await PostgresLog.open(server.dsn) as log:
        await log.create_topics([TopicSpec("events", 1)])
    async with await Outbox.open(server.dsn, "tidelog.commands", create=True):
        server.sql("SELECT tidelog.enqueue('job')")
    server.sql("CREATE TABLE control (n int)")
    server.sql(f"ALTER ROLE postgres SET {setting}")


async def lose_standby(server):
    """Returns once commits wait. Postgres applies the setting some time after the reload."""
    server.sql("ALTER SYSTEM SET synchronous_standby_names = 'away'")
    server.sql("SELECT pg_reload_conf()")
    while not server.sql(f"SELECT pid {WAITING}"):
        control = asyncio.ensure_future(asyncio.to_thread(server.sql, "INSERT INTO control VALUES (1)"))
        await until(lambda control=control: control.done() or server.sql(f"SELECT pid {WAITING}"))
    server.sql(f"SELECT pg_cancel_backend(pid) {WAITING}")
    await control


async def appends(log, outbox):
    """For each kind of append, a function that makes one."""
    producer, small, large = await log.producer(), record("events", "a"), record("events", "a" * 20_000)
    writers = [await log.writer(name) for name in ("first", "second")]

    async def send(_commands):
        await producer.append([small], timeout=SECONDS)

    return {
        "command": lambda: producer.append([small], timeout=SECONDS),
        "commands": lambda: producer.append([small] * 2, timeout=SECONDS),
        "large command": lambda: producer.append([large], timeout=SECONDS),
        "transaction": lambda: writers[0].append([small], timeout=SECONDS),
        "large transaction": lambda: writers[1].append([large], timeout=SECONDS),
        "outbox": lambda: outbox.forward(send),
    }


@pytest.mark.parametrize("kind", KINDS)
async def test_an_append_outlasts_the_statement_timeout(server, dsn, kind):
    await prepare(server, "statement_timeout = '500ms'")
    async with (
        await PostgresLog.open(dsn, create=False) as log,
        await Outbox.open(dsn, "tidelog.commands") as outbox,
    ):
        append = (await appends(log, outbox))[kind]
        await lose_standby(server)
        appending = asyncio.ensure_future(append())
        overdue = f"SELECT pid {WAITING} AND query_start < clock_timestamp() - interval '800 ms'"
        await until(lambda: appending.done() or server.sql(overdue))
        assert not appending.done()
        assert await read_to_end(log, "events") == []

        server.sql("ALTER SYSTEM RESET synchronous_standby_names")
        server.sql("SELECT pg_reload_conf()")
        await appending
        assert await read_to_end(log, "events")


@pytest.mark.parametrize("function", ["pg_cancel_backend", "pg_terminate_backend"])
async def test_an_interrupted_wait_confirms_nothing(server, dsn, function):
    await prepare(server, "client_min_messages = error")
    async with (
        await PostgresLog.open(dsn, create=False) as log,
        await Outbox.open(dsn, "tidelog.commands") as outbox,
    ):
        by_kind = await appends(log, outbox)
        await lose_standby(server)
        for kind in KINDS:
            appending = asyncio.ensure_future(by_kind[kind]())
            await until(lambda: server.sql(f"SELECT {function}(pid) {WAITING}"))
            with pytest.raises((OutcomeUnknown, LogUnavailable) if kind == "outbox" else OutcomeUnknown):
                await appending
        assert (await outbox.status()).jobs == 1

        server.sql("ALTER SYSTEM RESET synchronous_standby_names")
        server.sql("SELECT pg_reload_conf()")
        await by_kind["command"]()


async def test_an_append_behind_a_pooler_wakes_a_direct_reader(server, monkeypatch):
    monkeypatch.setattr("tidelog.log.postgres.session._POLL_SECONDS", 3_600)
    await prepare(server, "statement_timeout = '1min'")
    with running_pgbouncer(server.dsn) as pooled:
        async with await PostgresLog.open(server.dsn) as log, await PostgresLog.open(pooled) as other:
            reader, producer = await log.reader({TopicPartition("events", 0): 0}), await other.producer()
            for text in "abc":
                assert await reader.read(max_records=10, timeout=0.1) == []
                await producer.append([record("events", text)], timeout=SECONDS)
                assert values(await reader.read(max_records=10, timeout=SECONDS)) == [text]


def test_the_queries_of_an_operator_keep_their_limit(server, tmp_path):
    site = Installation.at(tmp_path).having(log=server.dsn, postgres=server.dsn)
    assert site.run("init").exit_code == 0
    server.sql("ALTER ROLE postgres SET statement_timeout = '7s'")
    assert "7s" in site.run("sql", "SELECT current_setting('statement_timeout')").stdout
