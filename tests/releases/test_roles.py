"""Database roles that were set up for a release work after an upgrade and a rebuild, and see no more."""

import asyncio
from contextlib import asynccontextmanager
from urllib.parse import urlsplit
from uuid import uuid4

import httpx
import pytest
from tests.cli.running import Installation
from tests.projections.log import TOPICS, log_of, write
from tests.projections.story import JOB, Story, batch_of
from tests.projections.tables import Tables
from tests.projections.test_usage import USAGE_TABLES, count
from tests.projections.usage_story import Tenants, has_all
from tests.releases.stored import RELEASES
from tests.releases.test_upgraded_schemas import upgrade

from tidelog import Settings
from tidelog.monitor.app import Access, monitor_app
from tidelog.roles.projector import rebuild
from tidelog.util.clock import wall_clock
from tidelog_projections.projection import Projection

pytestmark = pytest.mark.parametrize(
    "release", [RELEASES[4], *(pytest.param(each, marks=pytest.mark.long) for each in RELEASES[5:])], ids=str
)

BY_COLUMN = """
SELECT format('GRANT %s (%I) ON %I TO %I', $1::text, column_name, table_name, $2::text)
FROM information_schema.columns WHERE table_schema = 'tidelog' AND table_name || '.' || column_name !~ $3
"""
SECURED = """
SELECT format('ALTER TABLE %I ENABLE ROW LEVEL SECURITY; CREATE POLICY open ON %1$I USING (true)', tablename)
FROM pg_tables WHERE schemaname = 'tidelog'
"""
ALL_TABLES = "ALL TABLES IN SCHEMA tidelog"


@pytest.fixture
async def role(postgres_server):
    name = f"role_{uuid4().hex}"
    async with Tables.of(postgres_server) as server:
        await server.rows(f"CREATE ROLE {name} LOGIN PASSWORD 'secret'")
        yield name
        await server.rows(f"DROP ROLE {name}")


@pytest.fixture
async def owner(role, release, postgres_dsn, tmp_path):
    await release.restore(postgres_dsn, tmp_path)
    async with Tables.of(postgres_dsn) as tables:
        await tables.rows(f"GRANT USAGE ON SCHEMA tidelog TO {role}")
        yield tables


@pytest.fixture
def role_dsn(role, postgres_dsn):
    url = urlsplit(postgres_dsn)
    return url._replace(netloc=f"{role}:secret@{url.netloc.rpartition('@')[2]}").geturl()


async def run_each(tables, query, *arguments):
    await tables.connection.execute(";".join(row[0] for row in await tables.tuples(query, *arguments)))


def succeeds(installation, command):
    result = installation.run(*command.split())
    assert result.exit_code == 0, f"{command}: {result.output}"
    return result.output


@pytest.fixture(
    params=[
        "job_steps.value",
        *(pytest.param(each, marks=pytest.mark.long) for each in ("job_steps", "nothing")),
    ]
)
async def hidden(request, role, owner):
    """The role may read each column but these, and those of the notes."""
    await run_each(owner, BY_COLUMN, "SELECT", role, f"^{request.param}|^step_notes")
    return request.param


def test_a_reader_of_single_columns_keeps_its_commands_and_pages(hidden, role_dsn, postgres_dsn, tmp_path):
    async def browse():
        app = monitor_app(
            Settings(postgres=role_dsn, log=postgres_dsn), authorize=lambda _: Access.of("ann", "view")
        )
        web = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1:8377")
        async with app.router.lifespan_context(app), web, await Projection.connect(role_dsn) as projection:
            assert (await projection.diagnose("plain/failed")).may_lack_steps
            assert (await web.get("/api/v1/jobs/plain/waiting")).status_code == 200
            for path in ("/", "/failures?state=retrying"):
                page = await web.get(path)
                assert (page.status_code, "may not read all steps" in page.text) == (200, True)
            if hidden == "nothing":
                assert (await web.get("/jobs/plain/waiting")).status_code == 200

    admin = Installation(tmp_path).having(postgres=postgres_dsn, log=postgres_dsn)
    reader = admin.having(postgres=role_dsn)
    for change in ("init", "rebuild"):
        succeeds(admin, change)
        for command in ("job plain/waiting", "jobs", "doctor --only failures"):
            succeeds(reader, command)
        assert "effect is unknown" in succeeds(reader, "why plain/failed")
        warned = succeeds(reader, "cancel --queue plain --dry-run")
        assert ("It is unknown whether" in warned) == (hidden != "nothing")
        assert (reader.run("steps", "plain/waiting").exit_code == 0) == (hidden == "nothing")
    asyncio.run(browse())


def failing_step():
    story = Story()
    story.enqueue()
    story.claim()
    note = {"name": "charge", "kind": "step", "age": 9, "error": "declined"}
    story.report(outcome="Returned", notes=[note])
    return story


@asynccontextmanager
async def emptied_and_upgraded(owner, dsn):
    await owner.rows("TRUNCATE jobs, projection_position")
    async with await Projection.connect(dsn, migrate=True) as projection:
        yield projection


@pytest.mark.parametrize(
    "policy", ["true", "EXISTS (SELECT FROM jobs j WHERE j.job_id = job_steps.job_id AND queue = 'default')"]
)
async def test_a_projector_under_row_security_writes_notes_and_large_batches(
    policy, role, owner, role_dsn, postgres_dsn
):
    await run_each(owner, SECURED)
    await owner.rows(f"ALTER POLICY open ON job_steps USING ({policy})")
    await owner.rows(f"GRANT SELECT, DELETE ON {ALL_TABLES} TO {role}")
    for privilege in ("INSERT", "UPDATE"):
        await run_each(owner, BY_COLUMN, privilege, role, "^$")
    story, log = failing_step(), await log_of(Story())
    async with emptied_and_upgraded(owner, postgres_dsn) as admin, await Projection.connect(role_dsn) as own:
        for batch in range(2):
            for number in range(100):
                story.enqueue(f"default/{batch}-{number}")
                story.do("cancel", job_id=f"default/{batch}-{number}")
            await own.apply(batch_of(story.events))
            found = await own.diagnose(JOB)
            assert [each.error for each in found.operations] == ["declined"]
            assert found.may_lack_steps == (policy != "true")
            assert len(await own.history(f"default/{batch}-99")) == 2
            write(log, story)
            await rebuild(log, TOPICS, admin)


@pytest.mark.parametrize(
    ("rights", "policy"),
    [
        ("SELECT", "USING (true)"),
        ("ALL", "USING (job_id LIKE 'mail/%')"),
        ("ALL", "USING (kind <> 'Step')"),
        ("ALL", "USING (true); CREATE POLICY few ON job_steps AS RESTRICTIVE USING (child IS NOT NULL)"),
    ],
)
async def test_an_upgrade_shows_no_role_the_notes_that_were_hidden(
    rights, policy, role, owner, role_dsn, postgres_dsn
):
    await owner.connection.execute(
        f"GRANT {rights} ON {ALL_TABLES} TO {role}; CREATE POLICY some_steps ON job_steps {policy};"
        "ALTER TABLE job_steps ENABLE ROW LEVEL SECURITY;"
        "ALTER TABLE IF EXISTS step_notes ENABLE ROW LEVEL SECURITY"
    )
    async with emptied_and_upgraded(owner, postgres_dsn) as admin, await Projection.connect(role_dsn) as own:
        await admin.apply(batch_of(failing_step().events))
        whole, found = await admin.diagnose(JOB), await own.diagnose(JOB)
    assert (len(whole.operations), whole.may_lack_steps) == (1, False)
    assert (found.operations, found.may_lack_steps) == ((), True)


@pytest.fixture
async def locked_steps(owner, postgres_dsn):
    await upgrade(postgres_dsn)
    async with owner.connection.transaction():
        await owner.rows("LOCK job_steps, step_notes")
        yield


@pytest.mark.usefixtures("locked_steps")
def test_reading_one_job_reads_none_of_its_steps(postgres_dsn, tmp_path):
    for command in ("job plain/waiting", "batch billing/open-batch"):
        succeeds(Installation(tmp_path).having(postgres=postgres_dsn), command)


@pytest.mark.parametrize("revoked", ["job_steps", "queues"])
async def test_lost_changes_are_closed_to_roles_without_the_steps(revoked, role, owner, postgres_dsn):
    if await owner.tuples("SELECT WHERE to_regclass('lost_changes') IS NOT NULL"):
        pytest.skip("the release has this table, so its upgrade does not choose the grants")
    await owner.connection.execute(
        f"GRANT SELECT ON {ALL_TABLES} TO {role}; REVOKE ALL ON {revoked} FROM {role};"  # noqa: S608
        f"ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {role}"
    )
    await upgrade(postgres_dsn)
    query = "SELECT has_table_privilege($1, 'lost_changes', 'SELECT')"
    assert await owner.tuples(query, role) == [(revoked == "queues",)]


async def test_a_projector_with_its_own_role_counts_usage_after_an_upgrade(
    role, owner, role_dsn, postgres_dsn
):
    await owner.rows(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {ALL_TABLES} TO {role}")
    story = Tenants()
    story.run(0.5, "acme", "zenith")
    async with emptied_and_upgraded(owner, postgres_dsn), await Projection.connect(role_dsn) as own:
        await count(await log_of(Story()), own, story)
        await own.delete_old(wall_clock())
    assert await has_all(owner, story)


@pytest.mark.parametrize(
    ("rights", "sees_usage"),
    [
        ("GRANT SELECT ON jobs TO {role}", True),
        ("GRANT SELECT (job_id, state) ON jobs TO {role}", False),
        ("GRANT SELECT ON jobs TO {role}; ALTER TABLE jobs ENABLE ROW LEVEL SECURITY", False),
        ("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {role}", False),
    ],
)
async def test_an_upgrade_shows_usage_only_to_roles_that_see_all_keys(
    rights, sees_usage, role, owner, postgres_dsn
):
    await owner.connection.execute(rights.format(role=role))
    await upgrade(postgres_dsn)
    query = "SELECT DISTINCT has_table_privilege($1, name, 'SELECT') FROM unnest($2::text[]) AS name"
    assert await owner.tuples(query, role, USAGE_TABLES) == [(sees_usage,)]
