"""A packaged Postgres compiles none of our statements, even if it finds them all expensive."""

import asyncio
import os
import signal
from contextlib import AsyncExitStack, nullcontext
from urllib.parse import urlsplit

import asyncpg
import pytest
from tests.log.conformance.cluster import append, read_count, record
from tests.projections.story import JOB, START, Story, batch_of, random_story
from tests.projections.tables import Tables
from tests.providers.pgbouncer import running_pgbouncer
from tests.providers.postgres import create_database, in_database, packaged_postgres

from tidelog.log.port import TopicPartition, TopicSpec
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.outbox import Outbox
from tidelog_projections.projection import Projection
from tidelog_projections.read.inspection import inspect
from tidelog_projections.read.jobs import JobFilter

pytestmark = pytest.mark.usefixtures("own_postgres")

COMPILED = "SELECT query FROM public.pg_stat_statements WHERE jit_functions > 0"
SETTINGS = "SELECT current_setting('jit'), current_setting('jit_above_cost')"
# Large tables, for the planner.
INFLATE = """
UPDATE pg_class SET relpages = 1, reltuples = 1e9
WHERE relkind = 'r' AND (relnamespace = 'tidelog'::regnamespace OR relname ~ '^(records_|blocks_|spans)')
"""


@pytest.fixture(scope="module")
def server():
    settings = "shared_preload_libraries = pg_stat_statements", "pg_stat_statements.track = all"
    with packaged_postgres(*settings, "jit_above_cost = 1000", "autovacuum = off") as dsn:
        yield dsn


async def use_everything(dsn, application, story):
    async with await PostgresLog.open(dsn) as log:
        await log.create_topics([TopicSpec("events", 1, retention_seconds=1_000)])
        await log.join("group", "events")
        await append(log, *[record("events", "value")] * 200)
        assert await read_count(await log.reader({TopicPartition("events", 0): 0}), 200)
        await log.groups("")
        await log.partition_bytes("events")
        await log.clean()
    async with await Outbox.open(dsn, "tidelog.commands", create=True) as outbox:
        async with application.connection.transaction():
            await application.rows("SELECT tidelog.enqueue('work')")
            assert await application.tuples(SETTINGS) == [("on", "1000")]
        assert (await outbox.status()).jobs == 1
        assert await outbox.newest_id()
        assert await outbox.forward(lambda _: asyncio.sleep(0)) == 1
    async with await Projection.connect(dsn, migrate=True) as projection:
        await projection.apply(batch_of(random_story(1, 100, story).take()))
        await projection.delete_old(START)
        [job] = (await projection.page(JobFilter(), limit=1, after=None)).jobs
        await projection.diagnose(job.job_id)
        await projection.job(job.job_id)
    await inspect(dsn, retry_seconds=0)


@pytest.mark.parametrize("way", [nullcontext, running_pgbouncer], ids=["direct", "pooled"])
async def test_nothing_is_compiled_and_the_application_keeps_its_settings(server, way):
    direct, story = await create_database(server), Story()
    with way(server) as address:
        dsn = in_database(address, urlsplit(direct).path[1:])

        async def settings_of_all_sessions():
            async with AsyncExitStack() as stack:
                found = set()
                for _ in range(4):  # the size of the pooler's pool
                    connection = await asyncpg.connect(dsn, statement_cache_size=0)
                    stack.push_async_callback(connection.close)
                    await stack.enter_async_context(connection.transaction())
                    found.add(tuple(await connection.fetchrow(SETTINGS)))
                return found

        before = await settings_of_all_sessions()
        async with Tables.of(direct) as tables:
            await tables.rows("CREATE EXTENSION pg_stat_statements SCHEMA public")
            await tables.rows("SELECT public.pg_stat_statements_reset()")
            await use_everything(dsn, tables, story)
            await tables.rows(INFLATE)
            async with Tables.of(direct) as application:
                await use_everything(dsn, application, story)
            await tables.rows("SELECT sum(attempt) FROM jobs")
            assert await tables.tuples(COMPILED) == [("SELECT sum(attempt) FROM jobs",)]
        assert await settings_of_all_sessions() == before == {("on", "1000")}


async def test_a_job_can_be_read_through_a_pooler_that_allows_no_transactions(server):
    async with await Projection.connect(server, migrate=True) as projection:
        await projection.apply(batch_of(Story().enqueue()))
    with running_pgbouncer(server, "pool_mode = statement") as address:
        async with await Projection.connect(address) as projection:
            assert await projection.job(JOB) is not None


async def test_a_pooled_query_can_be_cancelled_while_the_server_is_silent(server):
    async def go_silent(connection):
        backend = await connection.fetchval("SELECT pg_backend_pid()")
        query = asyncio.create_task(connection.fetch("SELECT pg_sleep(60)"))
        async with Tables.of(server) as other:
            while not await other.rows("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'"):
                pass
        os.kill(backend, signal.SIGSTOP)
        try:
            query.cancel()
            await asyncio.wait([query])
        finally:
            os.kill(backend, signal.SIGCONT)

    with running_pgbouncer(server, "default_pool_size = 1") as address:
        async with asyncio.timeout(30), await Projection.connect(address) as projection:
            await projection.read(go_silent)
            assert await projection.read(lambda connection: connection.fetchval("SELECT 1")) == 1
