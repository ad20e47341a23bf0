"""An upgrade while other sessions use the tables."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from tests.cli.running import Installation
from tests.projections.log import BOUND, until
from tests.projections.story import JOB, Story, batch_of
from tests.projections.tables import Tables
from tests.releases.stored import RELEASES

from tidelog.log.postgres import session
from tidelog.log.postgres.log import PostgresLog
from tidelog_postgres import migration
from tidelog_postgres.errors import ProjectionRefused
from tidelog_projections import versions
from tidelog_projections.apply import begin
from tidelog_projections.projection import Projection

ALL_TABLES = (
    "SELECT string_agg(schemaname || '.' || tablename, ',') FROM pg_tables WHERE schemaname ~ '^tidelog'"
)


@asynccontextmanager
async def backup(dsn):
    """A session with the snapshot and the locks of pg_dump. Yields how messages name it."""
    async with Tables.of(dsn) as tables, tables.connection.transaction(isolation="repeatable_read"):
        names = await tables.connection.fetchval(ALL_TABLES)
        await tables.connection.execute(f"SET application_name = pg_dump; LOCK {names} IN ACCESS SHARE MODE")
        yield f"the session {tables.connection.get_server_pid()} (pg_dump"


@pytest.fixture
async def projection(postgres_dsn, monkeypatch):
    """A projection whose next migration locks two tables, in another order than projectors do."""
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        script = "ALTER TABLE job_steps ADD added text; ALTER TABLE jobs ADD added text"
        monkeypatch.setitem(versions.PROJECTION.migrations, versions.SCHEMA_VERSION + 1, script)
        yield projection


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(migration, "_LOCK_SECONDS", 0.1)


async def upgrade(dsn):
    async with await Projection.connect(dsn, migrate=True, retry_seconds=0), Tables.of(dsn) as tables:
        await tables.rows("SELECT added FROM jobs")


@pytest.mark.usefixtures("impatient")
async def test_jobs_and_queries_go_on_while_an_upgrade_waits_for_a_backup(projection, postgres_dsn, caplog):
    async with asyncio.timeout(BOUND):
        async with backup(postgres_dsn) as name:
            upgrading = asyncio.create_task(upgrade(postgres_dsn))
            await until(lambda: name in caplog.text)
            await projection.apply(batch_of(Story().enqueue()))
            assert await projection.job(JOB) is not None
            assert await projection.steps(JOB) == []
            assert not upgrading.done()
        await upgrading


@pytest.mark.usefixtures("impatient", "projection")
async def test_an_upgrade_that_gives_up_names_the_holder(postgres_dsn, monkeypatch):
    monkeypatch.setattr(migration, "_PATIENCE_SECONDS", 0)
    async with backup(postgres_dsn) as name:
        with pytest.raises(ProjectionRefused, match="tidelog init") as refused:
            await upgrade(postgres_dsn)
    assert name in str(refused.value)


@pytest.mark.usefixtures("projection")
async def test_an_upgrade_locks_no_table_while_a_batch_is_written(postgres_dsn):
    async with asyncio.timeout(BOUND), Tables.of(postgres_dsn) as projector:
        async with projector.connection.transaction():
            await begin(projector.connection, "tidelog")
            await projector.rows("LOCK jobs IN ROW EXCLUSIVE MODE")
            upgrading = asyncio.create_task(upgrade(postgres_dsn))
            await projector.until_blocking()
            await projector.rows("LOCK job_steps IN ROW EXCLUSIVE MODE NOWAIT")
        await upgrading


@pytest.mark.usefixtures("impatient")
async def test_the_log_waits_for_a_backup_only_if_a_table_changes(postgres_dsn, monkeypatch, caplog):
    async def open_log():
        await (await PostgresLog.open(postgres_dsn)).close()

    await open_log()
    schema = session.read_schema()
    monkeypatch.setattr(session, "read_schema", lambda: schema)
    async with asyncio.timeout(BOUND), Tables.of(postgres_dsn) as tables:
        async with backup(postgres_dsn) as name:
            schema.migrations[schema.version + 1] = "-- Only the functions change."
            await open_log()
            schema.migrations[schema.version + 1] = "ALTER TABLE topics ADD added text"
            upgrading = asyncio.create_task(open_log())
            await until(lambda: name in caplog.text)
            assert await tables.rows("SELECT FROM tidelog_log.topics") == []
        await upgrading
        assert await tables.rows("SELECT added FROM tidelog_log.topics") == []


@pytest.mark.long
async def test_up_stops_at_the_first_signal_while_its_upgrade_waits(postgres_dsn, tmp_path):
    await next(each for each in RELEASES if each.version == "0.5.0").restore(postgres_dsn, tmp_path)
    site = Installation.at(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn, prefix="other")
    async with backup(postgres_dsn) as name:
        with site.start("up", "shop:app", "--no-monitor") as up:
            up.expect(name)
            up.stop()
