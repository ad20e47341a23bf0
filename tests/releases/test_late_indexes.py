"""An upgrade builds new indexes beside running jobs. An open snapshot holds a build in its last phase."""

import asyncio
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import pytest
from tests.cli.running import Installation
from tests.projections.log import BOUND
from tests.projections.story import JOB, Story, batch_of
from tests.projections.tables import Tables
from tests.providers.waiting import until
from tests.releases.stored import RELEASES
from tests.releases.test_migrations import output_of
from tests.releases.test_roles import role  # noqa: F401

from tidelog import App, Settings
from tidelog_postgres import holders, indexes
from tidelog_postgres.errors import IndexNotBuilt
from tidelog_postgres.indexes import build_indexes, build_indexes_patiently
from tidelog_projections.projection import Projection
from tidelog_projections.versions import PROJECTION

INDEX = next(index for index in PROJECTION.late_indexes if index.name == "jobs_by_unique_key")
STATE = "SELECT indexrelid, indisvalid FROM pg_index WHERE indexrelid = to_regclass('jobs_by_unique_key')"
HELD_BUILDS = """
SELECT pid FROM pg_stat_progress_create_index WHERE datname = current_database() AND current_locker_pid <> 0
"""


@pytest.fixture
def installed_schemas():
    return ["tables"]


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(indexes, "_POLL_SECONDS", 0.05)
    monkeypatch.setattr(indexes, "_FIRST_RETRY_SECONDS", 0.05)


@pytest.fixture
async def tables(postgres_dsn):
    """The tables as an upgrade leaves them."""
    async with asyncio.timeout(3 * BOUND), Tables.of(postgres_dsn) as tables:
        await tables.rows("DROP INDEX jobs_by_unique_key")
        yield tables


@pytest.fixture
def site(postgres_dsn, tmp_path):
    return Installation.at(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn)


@asynccontextmanager
async def report(dsn):
    """A long transaction that uses none of Tidelog's tables. Yields how messages name it."""
    async with Tables.of(dsn) as tables, tables.connection.transaction(isolation="repeatable_read"):
        await tables.rows("SELECT set_config('application_name', 'report', false)")
        yield f"the session {tables.connection.get_server_pid()} (report"


async def build(dsn, said=None):
    async with await Projection.connect(dsn) as projection:
        await build_indexes(projection.postgres, PROJECTION, ([] if said is None else said).append)


async def held_build(tables):
    """Wait until a build waits for a transaction. Returns the process id of its session."""
    found = await until(lambda: tables.tuples(HELD_BUILDS))
    return found[0][0]


async def is_valid(tables):
    return [valid for _, valid in await tables.tuples(STATE)] == [True]


def through(pooler, dsn):
    return urlsplit(pooler)._replace(path=urlsplit(dsn).path).geturl()


async def limit_statements(tables, limit):
    name = await tables.connection.fetchval("SELECT current_database()")
    await tables.rows(f"ALTER DATABASE {name} SET statement_timeout = '{limit}'")


@pytest.mark.parametrize("installed_schemas", [[]])
async def test_a_new_installation_is_complete_at_once_even_beside_a_report(postgres_dsn):
    async with asyncio.timeout(BOUND), report(postgres_dsn), Tables.of(postgres_dsn) as tables:
        await (await Projection.connect(postgres_dsn, migrate=True)).close()
        assert await is_valid(tables)


@pytest.mark.parametrize("installed_schemas", [[]])
async def test_up_starts_and_runs_jobs_while_it_builds_the_index(postgres_dsn, site, tmp_path):
    await next(each for each in RELEASES if each.version == "0.9.0").restore(postgres_dsn, tmp_path)
    site = site.having(partitions="12")
    async with Tables.of(postgres_dsn) as tables:
        with site.start("up", "shop:app", "--no-monitor") as up:
            async with report(postgres_dsn):
                up.expect("Upgrading the schema tidelog from version 42")
                up.expect("Tidelog is up")
                await held_build(tables)
                async with App(Settings(postgres=postgres_dsn)).client() as client:
                    job_id = await client.enqueue("greet", {"name": "Ada"}, queue="greetings")
                    assert (await client.wait(job_id, BOUND)).output_value == "hello Ada"
                assert not await is_valid(tables)
            await until(lambda: is_valid(tables))
            up.stop()


async def test_init_builds_a_missing_index_and_says_for_whom_it_waits(tables, postgres_dsn, site):
    output_of(site, "init", "--skip-indexes")
    missing = output_of(site, "doctor", "--only", "postgres")
    assert missing.startswith("warning")
    assert "tidelog.jobs_by_unique_key" in missing
    assert "Build it: `tidelog init`" in missing

    async with report(postgres_dsn) as name:
        with site.start("init") as init:
            init.expect(f"waiting for {name}")
            assert "A session is building it" in output_of(site, "doctor", "--only", "postgres")
            assert await holders.blockers(tables.connection, 0) == []
            assert init.end() == 0, "a deploy does not wait for the report"
            assert not await is_valid(tables)
    await until(lambda: is_valid(tables))
    assert output_of(site, "doctor", "--only", "postgres").startswith("ok")


async def test_an_index_that_an_operator_builds_is_awaited_and_accepted(tables, postgres_dsn):
    said = []
    async with Tables.of(postgres_dsn) as operator:
        async with report(postgres_dsn) as name:
            by_hand = asyncio.create_task(operator.rows(INDEX.statement))
            await held_build(tables)
            ((theirs, _),) = await tables.tuples(STATE)
            building = asyncio.create_task(build(postgres_dsn, said))
            await until(lambda: name in str(said))
        await asyncio.gather(by_hand, building)
    assert await tables.tuples(STATE) == [(theirs, True)]


@pytest.mark.parametrize("installed_schemas", [[]])
async def test_an_upgrade_accepts_an_index_that_was_built_beforehand(postgres_dsn, tmp_path):
    await next(each for each in RELEASES if each.version == "0.9.0").restore(postgres_dsn, tmp_path)
    said = []
    async with Tables.of(postgres_dsn) as tables:
        for index in PROJECTION.late_indexes:
            await tables.rows(index.statement)
        before = await tables.tuples(STATE)
        await (await Projection.connect(postgres_dsn, migrate=True)).close()
        await build(postgres_dsn, said)
        assert (await tables.tuples(STATE), said) == (before, [])


async def test_a_build_that_was_killed_is_repeated(tables, postgres_dsn, caplog):
    async with await Projection.connect(postgres_dsn) as projection:
        async with report(postgres_dsn):
            building = asyncio.create_task(build_indexes_patiently(projection.postgres, PROJECTION))
            await tables.rows("SELECT pg_terminate_backend($1, 10000)", await held_build(tables))
        await building
    assert await is_valid(tables)
    assert "The index tidelog.jobs_by_unique_key was not built" in caplog.text


async def test_a_build_outlasts_the_process_that_began_it(tables, postgres_dsn):
    async with report(postgres_dsn):
        building = asyncio.create_task(build(postgres_dsn))
        builder = await held_build(tables)
        building.cancel()
        await asyncio.wait([building])
        await tables.rows("SELECT pg_sleep(2.5)")  # the server looks for Tidelog's other clients every 2 s
        assert await tables.tuples(HELD_BUILDS) == [(builder,)]
    await until(lambda: is_valid(tables))


@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "pgbouncer"])
async def test_processes_that_start_at_once_build_the_index_once(tables, postgres_dsn, is_pooled, request):
    dsn = through(request.getfixturevalue("pgbouncer"), postgres_dsn) if is_pooled else postgres_dsn
    said = [[], [], []]
    async with report(postgres_dsn) as name:
        building = asyncio.gather(*(build(dsn, each) for each in said))
        await held_build(tables)
        ((first, _),) = await tables.tuples(STATE)
        await until(lambda: all(name in str(each) for each in said))
        async with await Projection.connect(dsn) as projection:
            await projection.apply(batch_of(Story().enqueue()))
            assert await projection.job(JOB) is not None
    await building
    assert await tables.tuples(STATE) == [(first, True)]


async def test_a_time_limit_of_the_role_does_not_end_a_build(tables, postgres_dsn):
    await limit_statements(tables, "1s")
    async with report(postgres_dsn):
        building = asyncio.create_task(build(postgres_dsn))
        await held_build(tables)
        await tables.rows("SELECT pg_sleep(1.1)")  # this session began without the limit
    await building
    assert await is_valid(tables)


async def test_behind_a_pooler_a_time_limit_stays_and_the_error_has_the_remedy(
    tables, postgres_dsn, pgbouncer
):
    await limit_statements(tables, "1s")
    pooled = through(pgbouncer, postgres_dsn)
    async with report(postgres_dsn):
        with pytest.raises(IndexNotBuilt, match="`tidelog init` without the connection pooler"):
            await build(pooled)
    async with await Projection.connect(pooled) as projection:
        for _ in range(8):  # each time on another session
            assert await projection.read(lambda each: each.fetchval("SHOW statement_timeout")) == "1s"
    await build(postgres_dsn)
    assert await is_valid(tables)


async def test_a_role_that_does_not_own_the_tables_needs_no_new_right(role, tables, postgres_dsn):  # noqa: F811
    await tables.connection.execute(
        f"GRANT USAGE ON SCHEMA tidelog TO {role}; GRANT ALL ON ALL TABLES IN SCHEMA tidelog TO {role}"
    )
    parts = urlsplit(postgres_dsn)
    dsn = parts._replace(netloc=f"{role}:secret@{parts.netloc.rpartition('@')[2]}").geturl()
    with pytest.raises(IndexNotBuilt, match="`tidelog init` as the role that owns the tables"):
        await build(dsn)
    async with await Projection.connect(dsn, migrate=True) as projection:
        await projection.apply(batch_of(Story().enqueue()))
        assert await projection.job(JOB) is not None


async def test_a_rebuild_does_not_replace_the_tables_for_a_missing_index(tables, site):
    before = await tables.tuples("SELECT 'jobs'::regclass::oid")
    for command in (["init", "--skip-indexes"], ["rebuild", "--force"]):
        output_of(site, *command)
    assert await tables.tuples("SELECT 'jobs'::regclass::oid") == before
