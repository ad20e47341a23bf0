"""Behind a pooler in transaction mode, each transaction may run on another connection of the server."""

import asyncio
from urllib.parse import urlsplit

import pytest
from tests.projections.log import TOPICS, log_of, project
from tests.projections.story import at_start, random_story
from tests.projections.tables import Tables
from tests.providers.pgbouncer import DEFAULTS, running_pgbouncer
from tests.providers.postgres import in_database
from tests.providers.proxy import Link
from tests.providers.waiting import until

from tidelog.roles.projector import rebuild
from tidelog_projections.errors import RebuildRunning
from tidelog_projections.projection import Projection
from tidelog_projections.read.inspection import inspect
from tidelog_projections.read.jobs import JobFilter, page
from tidelog_projections.rebuild import Rebuild


@pytest.fixture(params=["", DEFAULTS], ids=["transactions", "defaults"])
def pooler(request, postgres_server):
    with running_pgbouncer(postgres_server, request.param) as address:
        yield address


async def test_everything_works_behind_a_pooler(postgres_dsn: str, pooler: str) -> None:
    dsn = in_database(pooler, urlsplit(postgres_dsn).path[1:])
    story = random_story(seed=3, steps=200)
    log = await log_of(story)
    log.store.append(story.changelog(TOPICS))
    projection, other = await asyncio.gather(*(Projection.connect(dsn, migrate=True) for _ in range(2)))
    async with projection, other, Tables.of(postgres_dsn) as tables:
        await project(log, projection, story)
        jobs = (await other.read(page, JobFilter())).jobs
        found = await asyncio.gather(*(other.diagnose(job.job_id) for job in jobs))
        assert [each.job and each.job.version for each in found] == [job.version for job in jobs]

        before = await tables.everything()
        async with Rebuild.begin(projection.postgres):
            for _ in range(4):  # each on another connection of the server
                with pytest.raises(RebuildRunning):
                    async with Rebuild.begin(other.postgres):
                        pass
        await rebuild(log, TOPICS, other, clock=at_start)
        assert await tables.everything() == before
        assert await tables.rows("SELECT FROM pg_locks WHERE locktype = 'advisory'") == []
    last = story.events[-1]
    assert (await inspect(dsn, retry_seconds=0)).positions[last.partition].sequence == last.sequence


@pytest.mark.parametrize(
    "statement", [b"pg_backend_pid", b"start_time", b"START TRANS", b"NULL::bytea[]", b"COMMIT"]
)
async def test_a_cancelled_attempt_to_connect_sends_no_cancel_request(postgres_dsn, pgbouncer, statement):
    """A cancel request needs a connection of its own."""
    async with Link.running(in_database(pgbouncer, urlsplit(postgres_dsn).path[1:])) as link:
        link.fails_at = lambda request: statement in request
        connecting = asyncio.create_task(Projection.connect(link.dsn))
        await link.has_failed.wait()
        opened = link.connections
        connecting.cancel()
        await asyncio.wait([connecting])
        link.restore()
        (await asyncio.open_connection("127.0.0.1", urlsplit(link.dsn).port))[1].close()
        await until(lambda: link.connections > opened)
        assert (connecting.cancelled(), link.connections) == (True, opened + 1)
