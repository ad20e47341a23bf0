"""Lost connections, a server that crashes, a standby that takes over, and a full disk."""

import asyncio
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import asyncpg
import pytest
from tests.at_work import at_work
from tests.log.conformance.cluster import SECONDS, append, read_count, read_to_end, record, values
from tests.providers.proxy import Proxy
from tests.torture.targets import Postgres, running_postgres

from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.log.port import (
    Fenced,
    LogError,
    LogUnavailable,
    OffsetOutOfRange,
    OutcomeUnknown,
    TopicPartition,
    TopicSpec,
)
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog_projections.errors import ProjectionUnavailable
from tidelog_projections.projection import Projection

T = TypeVar("T")
TP = TopicPartition("events", 0)


@pytest.fixture
def killable(own_postgres) -> Iterator[Postgres]:  # noqa: ARG001
    """A server that can be killed."""
    with running_postgres() as postgres:
        yield postgres


async def connected(call: Callable[[], Awaitable[T]]) -> T:
    """Make a call, and repeat it while a connection to the old server is found to be lost."""
    async with asyncio.timeout(SECONDS):
        while True:
            try:
                return await call()
            except LogUnavailable as error:
                if "standby" in str(error):
                    raise


async def test_a_process_on_the_log_of_an_earlier_release_says_what_to_do(
    log: PostgresLog, postgres_dsn: str
) -> None:
    await log.create_topics([TopicSpec(TP.topic, 1)])
    connection = await asyncpg.connect(postgres_dsn)
    await connection.execute("ALTER TABLE tidelog_log.topics RENAME COLUMN cleanup TO former")
    await connection.close()
    async with await PostgresLog.open(postgres_dsn, create=False) as reader:
        with pytest.raises(LogError, match=r"older than this release.*Run `tidelog init`"):
            await reader.partitions(TP.topic)


async def test_a_shared_query_that_fails_after_a_caller_has_left_logs_no_traceback(
    log: PostgresLog, postgres_dsn: str, caplog: pytest.LogCaptureFixture
) -> None:
    connection = await asyncpg.connect(postgres_dsn)
    async with connection.transaction():
        await connection.execute("ALTER TABLE tidelog_log.topics RENAME COLUMN cleanup TO former")
        leaving, staying = (asyncio.create_task(log.partitions(TP.topic)) for _ in range(2))
        await asyncio.sleep(0)
        leaving.cancel()
    await connection.close()
    with pytest.raises(LogError, match="older than this release"):
        await staying
    assert [each for each in caplog.records if each.name == "asyncio"] == []


async def test_a_process_on_the_log_of_a_later_release_does_not_advise_to_drop_it(
    log: PostgresLog, postgres_dsn: str
) -> None:
    await log.session.fetch("INSERT INTO tidelog_log.schema_version (version) VALUES (999)")
    with pytest.raises(
        LogError, match=r"has version 999, .*\. Upgrade this process\. [^.]*follow \S*#going-back$"
    ):
        await PostgresLog.open(postgres_dsn)


async def test_a_connection_that_is_lost_in_a_commit_leaves_the_outcome_unknown(
    log: PostgresLog, postgres_dsn: str
) -> None:
    await log.create_topics([TopicSpec(TP.topic, 1)])
    async with Proxy.running(postgres_dsn) as proxy, await PostgresLog.open(proxy.dsn) as remote:
        producer, writer = await remote.producer(), await remote.writer("engine")
        await producer.append([record(TP.topic, "first")], timeout=SECONDS)
        proxy.swallow = b"of-producer"
        with pytest.raises(OutcomeUnknown):
            await producer.append([record(TP.topic, "of-producer")], timeout=SECONDS)
        await producer.append([record(TP.topic, "next")], timeout=SECONDS)
        proxy.swallow = b"of-writer"
        with pytest.raises(OutcomeUnknown):
            await writer.append([record(TP.topic, "of-writer")], timeout=SECONDS)
        # The next writer waits until that transaction has ended.
        await remote.writer("engine")
        found = values(await read_to_end(log, TP.topic))
    assert found == ["first", "of-producer", "next", "of-writer"]


async def test_a_connection_that_the_server_ended_is_replaced(log: PostgresLog, postgres_dsn: str) -> None:
    """A statement may follow the server's last message, before the end of the connection is noticed."""
    find = "FROM pg_stat_activity WHERE pid = $1"
    async with Proxy.running(postgres_dsn) as proxy, await PostgresLog.open(proxy.dsn) as remote:
        proxy.hides_end = True
        ((pid,),) = await remote.session.fetch("SELECT pg_backend_pid()")
        await log.session.fetch(f"SELECT pg_terminate_backend(pid) {find}", pid)
        while await log.session.fetch(f"SELECT {find}", pid):
            pass
        with pytest.raises(LogUnavailable):
            await remote.session.fetch("SELECT 1")
        ((result,),) = await remote.session.fetch("SELECT 1")
    assert result == 1


async def test_everything_continues_after_a_crash_of_the_server(killable: Postgres) -> None:
    async with await PostgresLog.open(killable.dsn) as log:
        await log.create_topics([TopicSpec(TP.topic, 1)])
        reader, producer, writer = await log.reader({TP: 0}), await log.producer(), await log.writer("engine")
        member = await log.join("group", TP.topic)
        await append(log, record(TP.topic, "before"))
        await read_count(reader, 1)
        await killable.kill(0.0)
        with pytest.raises(Fenced):
            await connected(lambda: writer.append([record(TP.topic, "fenced")], timeout=SECONDS))
        await connected(lambda: producer.append([record(TP.topic, "after")], timeout=SECONDS))
        assert values(await read_count(reader, 1)) == ["after"]
        while await member.committed(0) != 2:  # it comes back with its next heartbeat
            await member.commit({0: 2}, timeout=SECONDS)
            await member.changed(timeout=0.1)


async def test_a_command_that_is_lost_in_a_crash_is_sent_again(killable: Postgres) -> None:
    """A client that waits for a reply does not also wait for the disk."""
    topics = Topics("test")
    async with await PostgresLog.open(killable.dsn) as log:
        await log.create_topics(topics.specs(1))
        ((wal_writer,),) = await log.session.fetch(
            "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'"
        )
        os.kill(wal_writer, signal.SIGSTOP)  # it would write the command to the disk soon
        commands = TopicPartition(topics.commands, 0)
        async with Client.open(log, topics) as client:
            enqueueing = asyncio.create_task(client.enqueue(NewJob("x"), timeout=8))
            while not await log.end_offset(commands):  # noqa: ASYNC110  other readers get no notification
                await asyncio.sleep(0.01)
            await killable.kill(0.0)
            assert await connected(lambda: log.end_offset(commands)) == 0
            async with at_work(Engine(log, topics)):
                await enqueueing


async def test_an_idle_engine_announces_a_takeover_after_a_crash(killable: Postgres) -> None:
    """Workers then repeat the commands that the crash has lost before the engine read them."""
    topics = Topics("test")
    async with await PostgresLog.open(killable.dsn) as log:
        await log.create_topics(topics.specs(1))
        replies = await log.reader({TopicPartition(topics.replies, 0): 0})
        async with at_work(Engine(log, topics)):
            await read_count(replies, 1)
            await killable.kill(0.0)
            (hello,) = await connected(lambda: read_count(replies, 1))
    assert b'"hello"' in hello.value


async def test_the_embedded_server_is_started_again_if_it_dies(own_postgres) -> None:
    with own_postgres() as folder:
        async with await PostgresLog.open(f"embedded:{folder}") as log:
            await log.create_topics([TopicSpec(TP.topic, 1)])
            await append(log, record(TP.topic, "before"))
            pid_file = folder / "data" / "postmaster.pid"
            killed = pid_file.read_text(encoding="utf-8")
            os.kill(int(killed.partition("\n")[0]), signal.SIGKILL)
            async with asyncio.timeout(3 * SECONDS):
                while not pid_file.exists() or pid_file.read_text(encoding="utf-8") == killed:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            await connected(lambda: append(log, record(TP.topic, "after")))
            assert values(await read_to_end(log, TP.topic)) == ["before", "after"]


async def test_a_standby_that_takes_over_fences_writers_that_know_more(
    killable: Postgres, tmp_path: Path
) -> None:
    """An asynchronous standby may have lost the last transactions."""

    def save(data: Path) -> None:
        subprocess.run(["cp", "-a", data, tmp_path / "standby"], check=True)

    def restore(data: Path) -> None:
        shutil.rmtree(data)
        subprocess.run(["cp", "-a", tmp_path / "standby", data], check=True)
        (data / "standby.signal").touch()

    async with await PostgresLog.open(killable.dsn) as log:
        await log.create_topics([TopicSpec(TP.topic, 1)])
        await append(log, record(TP.topic, "kept"))
        await killable.kill(0.0, save)
        writer = await connected(lambda: log.writer("engine"))
        await writer.append([record(TP.topic, "lost")], timeout=SECONDS)
        assert await log.end_offset(TP) == 2
        await killable.kill(0.0, restore)
        connection = await asyncpg.connect(killable.dsn)
        # Its end is lower than a reader's position, which would look like another log.
        with pytest.raises(LogUnavailable, match="standby"):
            await connected(lambda: log.end_offset(TP))
        await connection.execute("SELECT pg_promote()")
        await connection.close()
        with pytest.raises(Fenced):
            await writer.append([record(TP.topic, "fenced")], timeout=SECONDS)
        assert values(await read_to_end(log, TP.topic)) == ["kept"]


async def test_a_reader_is_told_of_records_that_expired_after_their_notification(log: PostgresLog) -> None:
    await log.create_topics([TopicSpec(TP.topic, 1, retention_seconds=0)])
    reader, other = await log.reader({TP: 0}), await log.reader({TP: 0})
    await append(log, record(TP.topic, "read"))
    for each in (reader, other):
        assert values(await each.read(max_records=10, timeout=SECONDS)) == ["read"]
        assert not await each.read(max_records=10, timeout=0.1)  # has got earlier notifications
    await append(log, record(TP.topic, "expired"))
    await read_count(other, 1)  # so both have the notification
    await asyncio.sleep(0.002)  # the retention
    await log.clean()
    with pytest.raises(OffsetOutOfRange, match="retention"):
        await reader.read(max_records=10, timeout=SECONDS)


async def test_a_full_disk_is_reported_and_loses_nothing(log: PostgresLog, postgres_dsn: str) -> None:
    await log.create_topics([TopicSpec(TP.topic, 1)])
    producer, writer = await log.producer(), await log.writer("engine")
    await writer.append([record(TP.topic, "before")], timeout=SECONDS)
    assert await log.end_offset(TP) == 1
    connection = await asyncpg.connect(postgres_dsn)
    # As the server reports it when a table cannot grow.
    await connection.execute(
        """
        CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN RAISE 'could not extend file: No space left on device' USING ERRCODE = 'disk_full'; END $$;
        CREATE FUNCTION fill_now() RETURNS void LANGUAGE plpgsql AS $$
        BEGIN RAISE 'could not write to file "pg_notify/0000"' USING ERRCODE = 'disk_full'; END $$;
        CREATE TRIGGER full_disk AFTER INSERT ON tidelog_log.spans EXECUTE FUNCTION fill();
        """
    )
    for appender in (producer, await log.writer("other")):
        with pytest.raises(OutcomeUnknown):  # it is committed, and then gets its offset
            await appender.append([record(TP.topic, "committed")], timeout=SECONDS)
    await connection.execute(
        """
        DROP TRIGGER full_disk ON tidelog_log.spans;
        CREATE TRIGGER full_disk AFTER INSERT ON tidelog_log.records EXECUTE FUNCTION fill();
        """
    )
    for appender in (producer, writer):
        with pytest.raises(LogUnavailable, match="is full"):
            await appender.append([record(TP.topic, "rejected")], timeout=SECONDS)
    with pytest.raises(OutcomeUnknown):  # the notification after the commit also needs the disk
        await log.session.run_once(lambda other: other.execute("SELECT fill_now()"), timeout=SECONDS)
    await connection.execute("DROP TRIGGER full_disk ON tidelog_log.records")
    await connection.close()
    for appender in (producer, writer):
        await appender.append([record(TP.topic, "after")], timeout=SECONDS)
    found = values(await read_to_end(log, TP.topic))
    assert found == ["before", "committed", "committed", "after", "after"]


async def test_a_connection_may_be_closed_between_the_steps_of_a_statement(
    log: PostgresLog, postgres_dsn: str
) -> None:
    """At its first use of a type, asyncpg sends several queries. A failover may come after any of them."""

    async def work(connection):
        steps = asyncio.ensure_future(connection.fetch("SELECT $1::int8multirange[]", None))
        for _ in range(turns):
            time.sleep(0.005)  # noqa: ASYNC251  so that each turn of the loop finds a reply
            await asyncio.sleep(0)
        connection.terminate()
        return await steps

    async with await Projection.connect(postgres_dsn, retry_seconds=0) as projection:
        for turns in range(1, 10):  # noqa: B007
            with suppress(LogUnavailable):
                await log.session.run(work, timeout=SECONDS)
            with suppress(ProjectionUnavailable):
                await projection.postgres.run(work)
        assert await projection.postgres.run(lambda c: c.fetchval("SELECT 1")) == 1
