"""The table `schema_version`: which migrations a schema has, and which releases may start on it.

A release refuses a schema whose *required* version is above its own. A migration that older releases can bear
leaves that version as it is, so that an upgrade can be taken back.

The required version is the highest number in the columns `version` and `extended_to`, where every release
looks for it. Only the log has the second column. The column `added_to` has the number of a newer migration.
"""

from typing import TYPE_CHECKING, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection


_HAS_TABLE: Final = (
    "SELECT EXISTS (SELECT FROM pg_catalog.pg_tables WHERE schemaname = $1 AND tablename = 'schema_version')"
)
_HAS_COLUMN: Final = (
    "SELECT true FROM pg_attribute WHERE attrelid = to_regclass('schema_version') AND attname = $1"
)
# Every release reads whole rows, so a role with grants on single columns needs each new one.
_COLUMN_READERS: Final = """
SELECT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') FROM pg_attribute, aclexplode(attacl)
WHERE attrelid = to_regclass('schema_version') AND attname = 'version' AND privilege_type = 'SELECT'
"""
# `to_jsonb`, because the columns may be missing.
_READ: Final = """
SELECT coalesce(max(greatest(version, (to_jsonb(v) ->> 'extended_to')::integer)), 0),
    coalesce(max((to_jsonb(v) ->> 'added_to')::integer), 0)
FROM "{schema}".schema_version v
"""


class StoredVersion(NamedTuple):
    """The version of a schema in a database. Both numbers are 0 if there is no such schema.

    Attributes:
        newest: the number of the newest migration that has run.
        required: the lowest version that a release needs to start on this schema.
    """

    newest: int
    required: int


async def read_version(connection: Connection, schema: str) -> StoredVersion:
    """The version of the schema with this name."""
    # Not `to_regclass`: in a transaction that began before the schema was created it may still find nothing.
    if not await connection.fetchval(_HAS_TABLE, schema):
        return StoredVersion(newest=0, required=0)
    ((required, added_to),) = await connection.fetch(_READ.format(schema=schema))
    return StoredVersion(max(required, added_to), required)


async def record_required(connection: Connection, version: int, last_row: int | None) -> None:
    """Refuse the releases below a version, in the schema of the search path. See `Schema.last_row`."""
    if last_row is None or version <= last_row:
        await connection.execute("INSERT INTO schema_version (version) VALUES ($1)", version)
    else:
        await _add_column(connection, "extended_to")
        await connection.execute(
            "UPDATE schema_version SET extended_to = $1 WHERE version = $2", version, last_row
        )


async def record_addition(connection: Connection, version: int) -> None:
    """Note a migration that refuses no release, in the schema of the search path."""
    await _add_column(connection, "added_to")
    await connection.execute(
        "UPDATE schema_version SET added_to = $1 WHERE version = (SELECT max(version) FROM schema_version)",
        version,
    )


async def _add_column(connection: Connection, name: Literal["extended_to", "added_to"]) -> None:
    # `IF NOT EXISTS` would lock the table, which appends read, and so wait for a backup.
    if await connection.fetchval(_HAS_COLUMN, name):
        return
    await connection.execute(f"ALTER TABLE schema_version ADD COLUMN {name} integer")
    for (role,) in await connection.fetch(_COLUMN_READERS):
        await connection.execute(f"GRANT SELECT ({name}) ON schema_version TO {role}")
