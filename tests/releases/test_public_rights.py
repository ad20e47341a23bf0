"""A role gets nothing from Tidelog's schemas that nobody has granted to it."""

import asyncio
from dataclasses import replace
from urllib.parse import urlsplit

import pytest
from tests.cli.running import Installation
from tests.postgres.test_attachments import upgrade
from tests.projections.tables import Tables
from tests.providers.roles import reader_of
from tests.releases.stored import LAST_RELEASE, RELEASES
from tests.releases.test_roles import succeeds
from tests.releases.test_upgraded_schemas import LOG, next_release

from tidelog_postgres.migration import ensure_schema
from tidelog_projections.versions import PROJECTION

RELATIONS = """
SELECT c.oid::regclass::text, relkind::text, EXISTS (
    SELECT FROM pg_attribute, aclexplode(relacl || attacl) WHERE attrelid = c.oid AND grantee = 0
) FROM pg_class c WHERE relnamespace::regnamespace::text LIKE 'tidelog%' AND relkind NOT IN ('i', 'I')
"""
WITH_RIGHTS_OF_THE_OWNER = """
SELECT proname, prorettype::regtype::text FROM pg_proc
WHERE pronamespace::regnamespace::text LIKE 'tidelog%' AND prosecdef
    AND has_function_privilege('public', oid, 'EXECUTE')
"""
OTHER_TABLES = """
SELECT relname, string_agg(quote_ident(attname), ', ')
FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0
WHERE relnamespace = 'tidelog'::regnamespace AND relkind IN ('r', 'v') AND relname <> 'installation'
    AND NOT attisdropped
GROUP BY 1
"""


async def public_relations(tables):
    relations = await tables.tuples(RELATIONS)
    assert {kind for _, kind, _ in relations} >= {"r", "v", "S"}
    return [name for name, _, is_public in relations if is_public]


@pytest.mark.parametrize("release", [None, RELEASES[0], LAST_RELEASE], ids=str)
async def test_nothing_is_granted_to_public(release, postgres_dsn, tmp_path):
    if release is not None:
        await release.restore(postgres_dsn, tmp_path)
    await upgrade(postgres_dsn)
    async with Tables.of(postgres_dsn) as tables:
        assert await public_relations(tables) == []
        assert await tables.tuples(WITH_RIGHTS_OF_THE_OWNER) == [("repair_sequences", "void")]


@pytest.mark.parametrize("by_column", [False, True])
def test_a_role_that_has_relied_on_the_public_grant_keeps_working(by_column, postgres_dsn, tmp_path):
    async def create_version_48(tables):
        migrations = {number: script for number, script in PROJECTION.migrations.items() if number <= 48}
        await ensure_schema(tables.connection, replace(PROJECTION, migrations=migrations))

    async def grant_other_tables(tables):
        for name, columns in await tables.tuples(OTHER_TABLES):
            listed = f"({columns})" if by_column else ""
            await tables.rows(f"GRANT SELECT {listed} ON {name} TO {urlsplit(dsn).username}")

    async def as_owner(work):
        async with Tables.of(postgres_dsn) as tables:
            return await work(tables)

    admin = Installation(tmp_path).having(postgres=postgres_dsn, log=postgres_dsn)
    asyncio.run(as_owner(create_version_48))
    with reader_of(postgres_dsn, "schema_version") as dsn:
        asyncio.run(as_owner(grant_other_tables))
        for change in ("init", "rebuild --force"):
            succeeds(admin, change)
            succeeds(admin.having(postgres=dsn), "doctor --only postgres")
            assert asyncio.run(as_owner(public_relations)) == []


async def test_later_upgrades_keep_what_an_operator_has_granted_to_public(postgres_dsn):
    await upgrade(postgres_dsn)
    async with Tables.of(postgres_dsn) as tables:
        await tables.rows("GRANT SELECT ON installation TO PUBLIC")
        for schema in (LOG, PROJECTION):
            await ensure_schema(tables.connection, next_release(schema))
        assert await public_relations(tables) == ["installation"]
