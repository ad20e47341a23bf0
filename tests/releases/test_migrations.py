"""What every migration must do, so that an upgrade stops nothing and can be taken back."""

import logging
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest
from tests.cli.running import Installation
from tests.postgres.test_attachments import upgrade
from tests.projections.tables import Tables
from tests.releases.stored import LAST_RELEASE, Release

from tidelog.log.postgres.session import read_schema
from tidelog_postgres.errors import SchemaTooNew
from tidelog_postgres.migration import ensure_schema, find_version, migrate
from tidelog_projections.projection import Projection
from tidelog_projections.versions import PROJECTION

LOG = read_schema()
each_schema = pytest.mark.parametrize("schema", [LOG, PROJECTION], ids=lambda schema: schema.name)

REQUIRED_VERSION = (
    "SELECT max(greatest(version, (to_jsonb(v) ->> 'extended_to')::integer)) FROM {}.schema_version v"
)
# Postgres counts a scan for each index that it builds, and for each constraint that it validates.
WORK = """
SELECT c.oid::regclass::text, relfilenode, pg_stat_get_xact_numscans(c.oid) + (
    SELECT coalesce(sum(pg_stat_get_xact_numscans(indexrelid)), 0) FROM pg_index WHERE indrelid = c.oid
) FROM pg_class c
WHERE relnamespace::regnamespace::text LIKE 'tidelog%' AND relkind = 'r' AND relname <> 'schema_version'
"""


def version_in(release, schema):
    part = "projections" if schema is PROJECTION else "services"
    names = [Path(name).name for name in release.json("release.json")["migrations"] if name.startswith(part)]
    return max(int(name.partition("_")[0]) for name in names)


def followed_by(schema, *scripts):
    """The schema of a later release with these migrations."""
    return replace(schema, migrations={**schema.migrations, **dict(enumerate(scripts, schema.version + 1))})


def compatible_with(version):
    return f"-- Compatible with version {version}.\n"


def output_of(site, *arguments):
    with site.start(*arguments) as process:
        assert process.end() == 0, process.said
        return process.output()


async def tables_worked_through(dsn, schema):
    """Upgrade a schema. Returns the existing tables that this has scanned, indexed or rewritten."""
    async with Tables.of(dsn) as tables, tables.connection.transaction():
        await tables.rows("SET LOCAL search_path = pg_catalog")
        before = set(await tables.tuples(WORK))
        await migrate(tables.connection, schema)
        await tables.rows("SET LOCAL search_path = pg_catalog")
        return {name for name, _, _ in before - set(await tables.tuples(WORK))}


async def test_the_check_of_upgrades_finds_each_kind_of_long_work(postgres_dsn):
    await upgrade(postgres_dsn)
    later = followed_by(
        PROJECTION,
        "CREATE INDEX added ON jobs (queue)",
        "ALTER TABLE audit ADD added float DEFAULT random()",
        "ALTER TABLE job_steps ADD CHECK (position >= 0)",
        "UPDATE job_tags SET value = value",
        "DELETE FROM job_values WHERE job_id > ''",
        "ALTER TABLE queues ADD added integer NOT NULL DEFAULT 0",
        "CREATE INDEX CONCURRENTLY late ON schedules (queue);",
        "CREATE TABLE new (id integer); CREATE INDEX ON new (id)",
    )
    slow = {f"tidelog.{name}" for name in ("jobs", "audit", "job_steps", "job_tags", "job_values")}
    assert await tables_worked_through(postgres_dsn, later) == slow


@each_schema
async def test_the_last_release_may_start_after_an_upgrade(schema, postgres_dsn, tmp_path):
    await LAST_RELEASE.restore(postgres_dsn, tmp_path)
    await upgrade(postgres_dsn)
    async with Tables.of(postgres_dsn) as tables:
        required = await tables.connection.fetchval(REQUIRED_VERSION.format(schema.name))
        assert await find_version(tables.connection, schema) == (schema.version, required)
    version = version_in(LAST_RELEASE, schema)
    assert required <= version, f"Begin each new migration with the line {compatible_with(version)}"


@each_schema
async def test_new_migrations_may_run_again(schema, postgres_dsn):
    """A rebuild of the last release may replace `schema_version`, and leave a table that it does not know."""
    await upgrade(postgres_dsn)
    new = [
        script for number, script in schema.migrations.items() if number > version_in(LAST_RELEASE, schema)
    ]
    again = followed_by(schema, *new)
    async with Tables.of(postgres_dsn) as tables:
        await ensure_schema(tables.connection, again)
        assert (await find_version(tables.connection, again)).newest == again.version


@each_schema
async def test_a_release_starts_on_a_later_schema_until_a_migration_rules_it_out(schema, postgres_dsn):
    await upgrade(postgres_dsn)
    ours = schema.version
    scripts = [
        compatible_with(ours),
        compatible_with(ours),
        compatible_with(ours + 2),
        "-- Needs its release.",
    ]
    releases = [followed_by(schema, *scripts[:count]) for count in range(len(scripts) + 1)]

    async def starts(release):
        try:
            return await ensure_schema(tables.connection, release) == release.version
        except SchemaTooNew:
            return False

    started = []
    async with Tables.of(postgres_dsn) as tables:
        for count in range(1, len(releases)):
            await ensure_schema(tables.connection, releases[count])
            started.append([number for number in range(count + 1) if await starts(releases[number])])
    assert started == [[0, 1], [0, 1, 2], [2, 3], [4]]


async def test_an_older_release_does_not_repair_the_functions_of_a_later_one(postgres_dsn):
    await upgrade(postgres_dsn)
    async with Tables.of(postgres_dsn) as tables:
        await ensure_schema(tables.connection, followed_by(LOG, compatible_with(LOG.version)))
        await tables.rows("DROP FUNCTION tidelog.enqueue")
        with pytest.raises(SchemaTooNew):
            await ensure_schema(tables.connection, LOG)


async def test_init_doctor_and_rebuild_accept_a_compatible_schema_of_a_later_release(postgres_dsn, tmp_path):
    site = Installation.at(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn)
    later = followed_by(PROJECTION, f"{compatible_with(PROJECTION.version)}ALTER TABLE jobs ADD added text")
    output_of(site, "init")
    async with Tables.of(postgres_dsn) as tables:
        await ensure_schema(tables.connection, later)
        assert "schema is up to date" in output_of(site, "init")
        assert output_of(site, "doctor", "--only", "postgres").startswith("ok")
        output_of(site, "rebuild", "--force")
        assert await tables.rows("SELECT added FROM jobs") == []
        assert (await find_version(tables.connection, later)).newest == later.version


async def test_a_role_with_grants_on_single_columns_still_reads_the_version(postgres_dsn, tmp_path):
    await Release("0.10.0").restore(postgres_dsn, tmp_path)  # the last one without the column `added_to`
    role = f"role_{uuid4().hex}"
    async with Tables.of(postgres_dsn) as tables:
        await tables.connection.execute(
            f"BEGIN; CREATE ROLE {role}; GRANT USAGE ON SCHEMA tidelog TO {role};"
            f" GRANT SELECT (version, applied_at) ON schema_version TO {role}"
        )
        await migrate(tables.connection, PROJECTION)
        await tables.rows(f"SET LOCAL ROLE {role}")
        assert (await find_version(tables.connection, PROJECTION)).newest == PROJECTION.version


async def test_only_a_start_that_upgrades_a_schema_says_so(postgres_dsn, caplog, monkeypatch):
    caplog.set_level(logging.WARNING)
    for _ in range(2):
        await upgrade(postgres_dsn)
    assert caplog.messages == []

    ours = PROJECTION.version
    monkeypatch.setitem(PROJECTION.migrations, ours + 1, "SELECT 1 / 0")
    with pytest.raises(Exception, match="division by zero"):
        await Projection.connect(postgres_dsn, migrate=True)
    assert caplog.messages == [f"Upgrading the schema tidelog from version {ours} to {ours + 1}."]
