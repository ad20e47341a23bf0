"""An upgrade replaces only what it must."""

import asyncio
import re
from dataclasses import replace

import pytest
from tests.postgres.test_attachments import PG_DUMP, upgrade
from tests.projections.tables import Tables
from tests.providers.postgres import create_database, drop_database

from tidelog.log.postgres.session import read_schema
from tidelog_postgres.errors import SchemaTooNew
from tidelog_postgres.migration import ensure_schema
from tidelog_projections.versions import PROJECTION

LOG = read_schema()
SECONDS = 20
ROW_VERSIONS = """
SELECT oid, xmin::text FROM pg_proc WHERE pronamespace::regnamespace::text LIKE 'tidelog%'
UNION ALL SELECT oid, xmin::text FROM pg_class WHERE relnamespace::regnamespace::text LIKE 'tidelog%'
ORDER BY 1
"""
VIEWS = """
SELECT format('CREATE OR REPLACE VIEW %I.%I AS %s', schemaname, viewname, definition)
FROM pg_views WHERE schemaname LIKE 'tidelog%'
"""
ENQUEUE = """
SELECT proargnames[pronargs], prosecdef, proconfig, proacl::text, obj_description(oid, 'pg_proc')
FROM pg_proc WHERE proname = 'enqueue'
"""


async def respell_views(dsn):
    """Create each view again from its dump, as a restore does. Postgres then adds aliases to some columns."""
    async with Tables.of(dsn) as tables:
        for (statement,) in await tables.tuples(VIEWS):
            await tables.rows(statement)


async def definitions(dsn):
    """What pg_dump writes for each object of Tidelog's schemas, except for the sequences of topics."""
    await respell_views(dsn)
    process = await asyncio.create_subprocess_exec(
        *(PG_DUMP, "--schema-only", "--schema=tidelog*", dsn), stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0
    script = output.decode().partition("--\n-- PostgreSQL database dump complete")[0]
    # Postgres 18 names these after the table's first name, or after its present one in a dump of Postgres 16.
    script = re.sub(r"CONSTRAINT \w+_not_null (?=NOT NULL)", "", script)
    _, *parts = re.split(r"--\n-- Name: (.*)\n--\n", script)
    found = {}
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        lines = [line for line in text.splitlines() if line and not line.startswith("SET default_")]
        if not name.startswith("record_ids_"):
            found[name] = lines
    return found


def next_release(schema, old="", new=""):
    """The schema of a release that changes only its functions."""
    assert old in schema.functions
    migrations = {**schema.migrations, schema.version + 1: "-- Only the functions change."}
    return replace(schema, migrations=migrations, functions=schema.functions.replace(old, new))


@pytest.fixture
async def new_dsn(postgres_server):
    dsn = await create_database(postgres_server)
    await upgrade(dsn)
    yield dsn
    await drop_database(postgres_server, dsn)


async def test_a_start_on_current_schemas_waits_for_no_upgrade_and_changes_nothing(new_dsn):
    async with Tables.of(new_dsn) as tables, tables.connection.transaction():
        before = await tables.tuples(ROW_VERSIONS)
        await tables.rows("SELECT pg_advisory_xact_lock(x'71DE0001'::integer)")
        await asyncio.wait_for(upgrade(new_dsn), SECONDS)
        assert await tables.tuples(ROW_VERSIONS) == before


@pytest.mark.parametrize("is_restored", [False, True])
async def test_an_upgrade_does_not_wait_for_the_users_of_unchanged_views_and_triggers(new_dsn, is_restored):
    if is_restored:
        await respell_views(new_dsn)
    async with Tables.of(new_dsn) as user, Tables.of(new_dsn) as admin, user.connection.transaction():
        await user.connection.execute(
            "LOCK workers, queue_stats, job_transitions, data_keys, tidelog_log.stored, tidelog_log.topics"
            " IN ROW EXCLUSIVE MODE"
        )
        await admin.rows("SET lock_timeout = '100ms'")
        for schema in (LOG, PROJECTION):
            await ensure_schema(admin.connection, next_release(schema))


async def test_a_changed_view_is_replaced_below_the_view_of_a_user(new_dsn):
    later = next_release(PROJECTION, "[1] AS left_because\n", "[1] AS left_because, 1 AS added\n")
    async with Tables.of(new_dsn) as tables:
        await tables.rows("CREATE VIEW public.busy AS SELECT worker_id FROM workers WHERE leases > 0")
        await ensure_schema(tables.connection, later)
        assert await tables.rows("SELECT added FROM workers NATURAL JOIN public.busy") == []


async def test_a_new_parameter_of_enqueue_keeps_its_settings_and_an_older_release_leaves_it(new_dsn):
    last = ") RETURNS text LANGUAGE plpgsql SECURITY DEFINER"
    async with Tables.of(new_dsn) as tables:
        await tables.connection.execute(
            "GRANT EXECUTE ON FUNCTION enqueue TO pg_monitor; COMMENT ON FUNCTION enqueue IS 'mine';"
            "ALTER FUNCTION enqueue SET lock_timeout = '7s'"
        )
        ((_, *settings),) = await tables.tuples(ENQUEUE)
        await ensure_schema(tables.connection, next_release(LOG, last, f", added text DEFAULT NULL{last}"))
        assert await tables.tuples(ENQUEUE) == [("added", *settings)]
        with pytest.raises(SchemaTooNew):
            await ensure_schema(tables.connection, LOG)
        assert await tables.tuples(ENQUEUE) == [("added", *settings)]


@pytest.mark.parametrize("schema", [LOG, PROJECTION], ids=lambda schema: schema.name)
def test_numbered_files_define_no_functions_views_or_triggers(schema):
    definition = re.compile(r"CREATE (OR REPLACE )?(FUNCTION|PROCEDURE|AGGREGATE|VIEW|TRIGGER)")
    assert [number for number, script in schema.migrations.items() if definition.search(script)] == []
