"""The time limits of a database role are meant for requests. They end no rebuild, move or restore."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from tests.projections.log import TOPICS, log_of
from tests.projections.story import JOB, Story, batch_of

from tidelog.log.port import TopicSpec
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.moving import MovingLog
from tidelog.roles.projector import rebuild
from tidelog_postgres.errors import ProjectionError
from tidelog_postgres.exclusive import exclusive
from tidelog_projections.projection import Projection
from tidelog_projections.read import lost_jobs

LIMIT = 0.5
WAITS_TOO_LONG = """
SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'
AND query_start < clock_timestamp() - $1::float8 * interval '1 s'
"""


@pytest.fixture
async def story(projection):
    (story := Story()).enqueue()
    await projection.apply(batch_of(story.events))
    return story


@pytest.fixture(params=["statement_timeout", "lock_timeout", "transaction_timeout"])
async def limited(request, story, tables, dsn):  # noqa: ARG001  the story is written without a limit
    if not await tables.tuples("SELECT FROM pg_settings WHERE name = $1", request.param):
        pytest.skip(f"this server has no {request.param}")
    [(database,)] = await tables.tuples("SELECT current_database()")
    await tables.rows(f"ALTER ROLE CURRENT_USER IN DATABASE {database} SET {request.param} = '{LIMIT}s'")
    async with await Projection.connect(dsn) as projection:
        yield projection


async def delayed(work, tables, table):
    """The result of work that has to wait for a table for longer than the limit."""
    async with tables.connection.transaction():
        await tables.rows(f"LOCK {table}")
        task = asyncio.ensure_future(work)
        while not task.done() and not await tables.tuples(WAITS_TOO_LONG, 1.2 * LIMIT):
            await tables.rows("SELECT pg_stat_clear_snapshot(), pg_sleep(0.02)")
    return await task


@pytest.mark.parametrize("table", ["jobs", "lost_changes"])
async def test_a_rebuild_outlasts_the_limit(limited, story, tables, table):
    done = await delayed(rebuild(await log_of(story), TOPICS, limited), tables, table)
    assert done.jobs == 1


async def test_the_lock_and_the_statements_of_a_restore_outlast_the_limit(limited, tables):
    async with exclusive(limited.postgres, 1, ProjectionError()) as lock:
        [partition] = await delayed(limited.read(lost_jobs.partitions_with_jobs), tables, "jobs")
        assert list(await delayed(limited.read(lost_jobs.enqueues, partition), tables, "jobs")) == [JOB]
        await delayed(limited.read(lost_jobs.save, [JOB], lock), tables, "lost_jobs")
        await lock.check()
    assert await limited.read(lost_jobs.count) == (1, 1)


@pytest.fixture
async def _log(dsn):
    async with await PostgresLog.open(dsn) as log:
        await log.create_topics([TopicSpec("commands", 1)])


@pytest.mark.usefixtures("_log", "limited")
async def test_the_last_transaction_of_a_move_outlasts_the_limit(dsn, tables):
    async with await MovingLog.open(dsn) as log:
        leave = log.leave("kafka://new", ["commands"], [], "commands", {}, seconds=60, check=AsyncMock())
        await delayed(leave, tables, "tidelog_log.records")
        assert await log.moved_to("commands") == "kafka://new"
