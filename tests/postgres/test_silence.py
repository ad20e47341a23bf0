"""A frozen process of Tidelog holds up nobody for long. Slow ones, and the application, are left alone."""

import asyncio
import secrets
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from urllib.parse import urlsplit

import asyncpg
import pytest
from tests.at_work import at_work
from tests.log.conformance.cluster import append, read_count, record
from tests.projections.log import BOUND, TOPICS, log_of, project, reach, until, write
from tests.projections.story import Story, batch_of
from tests.projections.tables import Tables
from tests.providers.pgbouncer import running_pgbouncer
from tests.providers.postgres import in_database
from tests.providers.postgres_pair import running_server
from tests.providers.proxy import Proxy

from tidelog.log.port import Cleanup, TopicPartition, TopicSpec
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.outbox import Outbox
from tidelog.roles.projector import Projector, rebuild
from tidelog_events.identity import Partition
from tidelog_postgres import connector, exclusive, holders, migration, silence
from tidelog_postgres.address import PostgresAddress
from tidelog_postgres.asyncpg_driver import transport_of
from tidelog_postgres.errors import LockLost, ProjectionError
from tidelog_projections import versions
from tidelog_projections.apply import begin
from tidelog_projections.projection import Projection
from tidelog_projections.rebuild import REBUILD_LOCK, Rebuild

LIMIT = 0.5
SLOW_LINK = 250_000
"""2 Mbit/s."""
WAITED = 4 * LIMIT
"""By then, a process that waits has looked for silent sessions."""
EVENTS = TopicPartition("events", 0)


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(silence, "SILENCE_SECONDS", LIMIT)
    monkeypatch.setattr(connector, "_SLOW_SECONDS", LIMIT)
    monkeypatch.setattr(exclusive, "_HEARTBEAT_SECONDS", LIMIT / 20)


@pytest.fixture
def pooled(dsn, pgbouncer):
    return in_database(pgbouncer, urlsplit(dsn).path[1:])


@asynccontextmanager
async def session(dsn):
    """A connection as Tidelog opens it."""
    opener = connector.Connector(PostgresAddress.resolve(dsn), timeout=BOUND)
    connection = await opener.connect()
    try:
        yield connection
    finally:
        connection.terminate()
        await opener.close()


async def between_statements(_connection):
    pass


async def after_preparing(connection):
    await connection.prepare("SELECT 1", name="")


async def while_copying(connection):
    async def rows():
        await asyncio.Event().wait()
        yield b""

    await connection.copy_to_table("projection_rejects", schema_name="tidelog", source=rows())


async def while_receiving(connection):
    transport_of(connection).pause_reading()
    await connection.execute("SELECT repeat('x', 1000000) FROM generate_series(1, 100)")


@asynccontextmanager
async def frozen(connection, moment):
    """The client stops at this moment, and its kernel keeps the connection."""
    task = asyncio.create_task(moment(connection))
    try:
        yield
    finally:
        connection.terminate()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def until_waited(projection):
    async with asyncio.timeout(BOUND):
        while not await projection.read(holders.blockers, WAITED):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def stories_with_a_new_job(projection, count):
    stories = [Story(Partition(number)) for number in range(count)]
    for number, story in enumerate(stories):
        story.enqueue(f"q{number}/first")
    log = await log_of(*stories)
    await project(log, projection, *stories)
    for number, story in enumerate(stories):
        story.enqueue(f"q{number}/second")
        write(log, story)
    return log, stories


@pytest.mark.parametrize("moment", [between_statements, after_preparing, while_copying, while_receiving])
@pytest.mark.parametrize("way", ["direct", "pooled"])
async def test_a_projector_takes_over_from_a_frozen_one(dsn, pooled, way, moment):
    address = dsn if way == "direct" else pooled
    async with await Projection.connect(address) as projection, session(address) as other:
        log, stories = await stories_with_a_new_job(projection, 1)
        await other.execute("BEGIN")
        await begin(other, "tidelog")
        await other.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        await other.execute("SELECT FROM projection_position FOR UPDATE")
        async with frozen(other, moment):
            await project(log, projection, *stories)


async def test_blocked_partitions_stop_no_other_and_the_application_keeps_its_lock(projection, dsn, tables):
    log, (free, *blocked) = await stories_with_a_new_job(projection, 7)  # more than it has connections
    projector = Projector(log, TOPICS, projection)
    async with Tables.of(dsn) as application:
        await application.rows("BEGIN")
        await application.rows("SELECT FROM queue_depths WHERE queue <> 'q0' FOR UPDATE")
        async with at_work(projector):
            await until_waited(projection)  # so `tidelog doctor` sees it
            for number, story in enumerate((free, *blocked)):
                story.enqueue(f"q{number}/third")
                write(log, story)
            await reach(projection, free)
            assert await tables.tuples("SELECT count(*) FROM jobs") == [(3 + len(blocked),)]
            assert projector.complete_until is None
            await application.rows("COMMIT")
            await reach(projection, *blocked)
            await until(lambda: projector.complete_until is not None)
    assert await tables.tuples("SELECT count(*), sum(count)::int FROM queue_depths") == [(7, 21)]


async def test_an_application_keeps_its_lock_in_a_pooled_session_that_tidelog_has_used(
    projection, dsn, postgres_server
):
    (story := Story()).enqueue()
    with running_pgbouncer(postgres_server, "default_pool_size = 1") as pooler:
        address = in_database(pooler, urlsplit(dsn).path[1:])
        async with session(address) as ours:
            await ours.execute("SELECT")
        application = await asyncpg.connect(address)
        await application.execute("BEGIN; LOCK tidelog.jobs")
        writing = asyncio.create_task(projection.apply(batch_of(story.events)))
        await until_waited(projection)
        await application.execute("COMMIT")
        await application.close()
        await writing


@pytest.mark.parametrize("moment", [after_preparing, while_receiving])
@pytest.mark.parametrize("way", ["direct", "pooled"])
async def test_a_writer_of_the_log_gets_past_a_frozen_process(dsn, pooled, way, moment):
    async with await PostgresLog.open(dsn) as log, session(dsn if way == "direct" else pooled) as other:
        await log.create_topics([TopicSpec("events", 1)])
        await log.writer("engine")
        await other.execute("BEGIN; SELECT FROM tidelog_log.writers FOR SHARE")
        async with frozen(other, moment):
            writer = await log.writer("engine")
        await writer.append([record("events", "value")], timeout=BOUND)


async def test_a_reader_holds_no_lock_while_rows_travel(dsn, tables):
    locks = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND pid IN ({})"
    sending = (
        "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'ClientWrite'"
    )
    values = [secrets.token_hex(250_000) for _ in range(16)]
    async with await PostgresLog.open(dsn) as log, Proxy.running(dsn) as proxy:
        await log.create_topics([TopicSpec("events", 1, cleanup=Cleanup.COMPACT)])  # only readers publish it
        await append(log, *(record("events", value, key=value[:9]) for value in values))
        async with await PostgresLog.open(proxy.dsn) as far:
            reader = await far.reader({EVENTS: 0})
            proxy.rate = SLOW_LINK
            reading = asyncio.create_task(read_count(reader, len(values)))
            while not await tables.rows(sending):
                assert not reading.done()
            assert not await tables.rows(locks.format(sending))
            proxy.rate = float("inf")
            assert [each.value.decode() for each in await reading] == values


async def test_a_read_without_publishing_leaves_a_late_commit_for_the_next(dsn, tables):
    insert = "SELECT tidelog_log.append(NULL, NULL, '{1}', '{f}', '{k}', '{v}', '{NULL}')"
    end = "SELECT end_offset, pg_current_xact_id_if_assigned() IS NULL FROM tidelog_log.publish('{1}', $1)"
    async with await PostgresLog.open(dsn) as log, Tables.of(dsn) as late:
        await log.create_topics([TopicSpec("events", 1)])
        async with late.connection.transaction():
            await late.rows(insert)
            await tables.rows(insert)
            assert await tables.tuples(end, 9) == [(1, False)]
        assert await tables.tuples(end, 0) == [(1, True)]
        assert await tables.tuples(end, 9) == [(2, False)]


async def test_an_outbox_is_forwarded_despite_a_frozen_relay_and_an_open_enqueue(dsn, tables):
    async with (
        await Outbox.open(dsn, "tidelog.commands", create=True) as outbox,
        session(dsn) as other,
        Tables.of(dsn) as application,
    ):
        await tables.rows("SELECT enqueue('work')")
        await application.rows("BEGIN")
        await application.rows("SELECT enqueue('work')")
        await other.execute("BEGIN; SELECT tidelog_log.read_outbox('tidelog.commands', 9, 999)")
        async with frozen(other, after_preparing), asyncio.timeout(BOUND):
            while not await outbox.forward(lambda _: asyncio.sleep(0)):
                await outbox.changed(timeout=LIMIT)
        await application.rows("COMMIT")
        assert await outbox.forward(lambda _: asyncio.sleep(0)) == 1


async def test_a_frozen_command_loses_its_lock_to_the_next(projection, monkeypatch):
    monkeypatch.setattr(exclusive, "_HEARTBEAT_SECONDS", BOUND)
    take = partial(exclusive.exclusive, projection.postgres, REBUILD_LOCK, ProjectionError())
    async with take() as first, take(wait_seconds=BOUND / 2):
        with pytest.raises(LockLost):
            await first.check()


async def test_an_upgrade_gets_past_a_frozen_reader(dsn, monkeypatch):
    script = "ALTER TABLE jobs ADD added text"
    monkeypatch.setitem(versions.PROJECTION.migrations, versions.SCHEMA_VERSION + 1, script)
    monkeypatch.setattr(migration, "_LOCK_SECONDS", 0.1)
    async with session(dsn) as other, asyncio.timeout(BOUND):
        await other.execute("BEGIN READ ONLY; SELECT FROM tidelog.jobs")
        await (await Projection.connect(dsn, migrate=True)).close()


async def test_a_rebuild_gets_past_a_frozen_projector(projection, dsn):
    (story := Story()).enqueue()
    async with session(dsn) as other:
        await other.execute("BEGIN")
        await begin(other, "tidelog")
        async with frozen(other, after_preparing):
            assert (await rebuild(await log_of(story), TOPICS, projection)).jobs == 1


@pytest.mark.parametrize("is_frozen", [False, True], ids=["slow", "frozen"])
async def test_projectors_wait_for_a_rebuild_only_while_it_runs(projection, monkeypatch, is_frozen):
    (story := Story()).enqueue()
    writes = []

    async def catch_up():
        writes.append(asyncio.create_task(projection.apply(batch_of(story.events))))
        await (asyncio.wait(writes) if is_frozen else until_waited(projection))

    if is_frozen:
        monkeypatch.setattr(exclusive, "_HEARTBEAT_SECONDS", BOUND)
    has_finished = False
    with suppress(ProjectionError):
        async with Rebuild.begin(projection.postgres) as new, asyncio.timeout(BOUND / 2):
            await new.finish(catch_up)
            has_finished = True
    assert has_finished != is_frozen
    assert (await writes[0]).sequence == story.events[-1].sequence


async def test_a_batch_on_a_slow_link_is_left_alone(projection, dsn, tables, caplog, monkeypatch):
    """Another projector waits for longer than the limit, but each statement arrives within it."""
    monkeypatch.setattr(silence, "SILENCE_SECONDS", WAITED)
    writers = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND backend_xid IS NOT NULL"
    story = Story()
    for number in range(10):
        story.enqueue(f"default/{number}", payload={"text": secrets.token_hex(int(LIMIT * SLOW_LINK / 20))})
    batch, looks = batch_of(story.events), 0
    async with Proxy.running(dsn) as proxy, await Projection.connect(proxy.dsn, retry_seconds=0) as far:
        proxy.rate, proxy.delay = SLOW_LINK, WAITED / 10
        async with asyncio.timeout(BOUND), asyncio.TaskGroup() as tasks:
            slow = tasks.create_task(far.apply(batch))
            while not await tables.rows(f"{writers} AND backend_type = 'client backend'"):
                assert not slow.done()
            waiting = tasks.create_task(projection.apply(batch))
            while not slow.done():
                looks += bool(await holders.blockers(tables.connection, WAITED))
                await silence.end_silent(tables.connection)  # as the waiting one does, but more often
                await asyncio.wait([slow], timeout=0.05)
    assert looks
    assert slow.result().sequence == waiting.result().sequence == story.events[-1].sequence
    assert "Ended" not in caplog.text


async def test_a_statement_may_outlast_the_limit_if_nobody_waits(dsn, caplog):
    story = Story()
    for number in range(10):
        story.enqueue(f"default/{number}", payload={"text": secrets.token_hex(int(WAITED * SLOW_LINK / 20))})
    async with Proxy.running(dsn) as proxy, await Projection.connect(proxy.dsn, retry_seconds=0) as far:
        proxy.rate = SLOW_LINK
        assert (await far.apply(batch_of(story.events))).sequence == story.events[-1].sequence
    assert "Ended" not in caplog.text


async def test_only_a_silent_session_that_is_in_the_way_is_ended(dsn, postgres_dsn, tables):
    """Each bystander differs from that session in one respect, and has been in its state for longer."""
    take = f"pg_advisory_xact_lock_shared({versions.SWAP_LOCK})"
    await tables.rows("CREATE TABLE public.orders ()")

    async def while_computing(connection):
        await connection.execute(f"SELECT pg_sleep({BOUND})")

    async def is_there(pid, wait_event):
        query = "SELECT FROM pg_stat_activity WHERE pid = $1 AND wait_event = $2"
        return bool(await tables.rows(query, pid, wait_event))

    async with AsyncExitStack() as stack, asyncio.timeout(BOUND):

        async def hold(statement, address=dsn, moment=between_statements, wait_event="ClientRead"):
            connection = await stack.enter_async_context(session(address))
            await connection.execute(statement)
            await stack.enter_async_context(frozen(connection, moment))
            while not await is_there(connection.get_server_pid(), wait_event):
                pass
            return connection.get_server_pid(), wait_event

        bystanders = {
            "another database": await hold(f"BEGIN; SELECT {take}", postgres_dsn),
            "another lock": await hold(f"BEGIN; SELECT pg_advisory_xact_lock({REBUILD_LOCK})"),
            "another schema": await hold("BEGIN; SELECT FROM public.orders"),
            "no transaction": await hold(f"SELECT pg_advisory_lock_shared({versions.SWAP_LOCK})"),
            "computes": await hold(f"BEGIN; SELECT {take}", dsn, while_computing, "PgSleep"),
            "gets rows": await hold("BEGIN; SELECT FROM tidelog.jobs", dsn, while_receiving, "ClientWrite"),
        }
        silent = await hold(f"BEGIN; SELECT {take}")
        while await is_there(*silent):
            await silence.end_silent(tables.connection, versions.SWAP_LOCK, "tidelog")
        assert [name for name, each in bystanders.items() if not await is_there(*each)] == []


async def test_a_role_without_the_right_to_end_a_session_waits(dsn, tables):
    role = f"other_{secrets.token_hex(4)}"
    await tables.rows(f"CREATE ROLE {role} IN ROLE pg_read_all_stats")
    async with session(dsn) as other:
        await other.execute(f"BEGIN; SELECT pg_advisory_xact_lock({versions.SWAP_LOCK})")
        await tables.connection.execute(f"SET ROLE {role}; SELECT pg_sleep({2 * LIMIT})")
        await silence.end_silent(tables.connection, versions.SWAP_LOCK)
        await tables.connection.execute(f"RESET ROLE; DROP ROLE {role}")
        await other.execute("COMMIT")


async def test_keepalives_are_set_only_in_our_own_sessions(own_postgres):  # noqa: ARG001
    show = "SELECT current_setting('tcp_keepalives_idle'), current_setting('tcp_user_timeout')"
    with running_server() as server, running_pgbouncer(server.dsn, "default_pool_size = 1") as pooler:
        [usual] = server.sql(show)
        for address, expected in {
            server.dsn: ("10", "20000"),
            f"{server.dsn}?tcp_keepalives_idle=66": ("66", "20000"),
            f"{server.dsn}?options=-c%20tcp_keepalives_idle%3D77": ("77", "20000"),
            pooler: usual,
        }.items():
            async with session(address) as connection:
                assert tuple(await connection.fetchrow(show)) == expected


async def test_a_copy_fails_if_its_connection_is_lost_while_the_send_buffer_is_full(dsn):
    async with Proxy.running(dsn) as proxy, session(proxy.dsn) as connection:
        await connection.execute("CREATE TEMPORARY TABLE copied (value text)")
        proxy.rate = SLOW_LINK
        rows = [("x" * 100_000,)] * 500
        copying = asyncio.create_task(connection.copy_records_to_table("copied", records=rows))
        transport = transport_of(connection)
        await until(lambda: transport.get_write_buffer_size() > transport.get_write_buffer_limits()[1])
        transport.abort()
        await asyncio.wait([copying], timeout=10)
        assert isinstance(copying.exception(), asyncpg.ConnectionDoesNotExistError)
