"""The tables `large_values` and `unused_values`, and the search for references in the other tables."""

from typing import TYPE_CHECKING, Final, cast

from tidelog_postgres.errors import ProjectionRefused

if TYPE_CHECKING:
    from collections.abc import Collection

    from tidelog_events.instants import Instant
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

ID_IN_JSON: Final = r'"\$large":"([0-9a-f]{32})"'
INSERT: Final = """
INSERT INTO tidelog.large_values SELECT CAST({} AS text), CAST({} AS bytea) FROM (
    SELECT count(set_config('synchronous_commit', 'on', true))
    WHERE current_setting('synchronous_commit') = 'off'
) durably ON CONFLICT DO NOTHING
"""
"""Takes two placeholders. Its transaction waits for the disk, since a reference may outlive a crash."""
_SCAN_SECONDS: Final = 3_600.0
_WITH_VALUES: Final = {
    "jobs": ("payload", "output", "signal"),
    "jobs_archive": ("payload", "output", "signal"),
    "job_steps": ("value",),
    "lost_jobs": ("record",),
}
# The search is a single statement, so it cannot miss a job that moves to the archive meanwhile. It scans the
# tables, because an index would slow down the projectors of all installations.
_REFERENCED: Final = " UNION ".join(
    f"SELECT (regexp_matches(text, $1, 'g'))[1] FROM (SELECT concat({', '.join(columns)}) AS text"
    f" FROM tidelog.{table}) rows WHERE strpos(text, '\"$large\"') > 0"
    for table, columns in _WITH_VALUES.items()
)
_BLIND_SPOT: Final = """
SELECT format('row security hides rows of %s from this role. Use one with BYPASSRLS', name)
FROM unnest($1::text[]) name WHERE row_security_active('tidelog.' || name)
UNION ALL
SELECT 'the tables lack the events in projection_rejects. Run `tidelog rebuild`'
FROM tidelog.projection_rejects LIMIT 1
"""
_MARK: Final = """
WITH unused AS (SELECT unnest($1::text[]) COLLATE "C" AS id),
used AS (DELETE FROM tidelog.unused_values v WHERE NOT EXISTS (SELECT FROM unused WHERE unused.id = v.id)),
new AS (INSERT INTO tidelog.unused_values (id) SELECT id FROM unused ORDER BY id ON CONFLICT DO NOTHING)
SELECT id FROM tidelog.unused_values JOIN unused USING (id)
WHERE since <= $2::timestamptz - make_interval(secs => $3)
"""
_DATABASE_ID: Final = """
SELECT system_identifier || '/' || oid FROM pg_control_system(), pg_database
WHERE datname = current_database()
"""


async def put(connection: Connection, value_id: str, text: bytes) -> None:
    """Store a value durably."""
    await connection.execute(INSERT.format("$1", "$2"), value_id, text)


async def get(connection: Connection, value_id: str) -> bytes | None:
    """A value, or None."""
    found = await connection.fetchval("SELECT value FROM tidelog.large_values WHERE id = $1", value_id)
    return cast("bytes | None", found)


async def ids(connection: Connection) -> list[str]:
    """The ids of all values."""
    return [
        each
        for (each,) in await connection.fetch("SELECT id FROM tidelog.large_values", timeout=_SCAN_SECONDS)
    ]


async def delete(connection: Connection, ids: Collection[str]) -> None:
    """Delete values."""
    await connection.execute("DELETE FROM tidelog.large_values WHERE id = ANY($1::text[])", list(ids))


async def referenced(connection: Connection) -> set[str]:
    """The ids to which any row refers. Raises `ProjectionRefused` if rows may be missing."""
    if reason := await connection.fetchval(_BLIND_SPOT, list(_WITH_VALUES)):
        raise ProjectionRefused(reason)
    return {each for (each,) in await connection.fetch(_REFERENCED, ID_IN_JSON, timeout=_SCAN_SECONDS)}


async def mark_unused(connection: Connection, ids: Collection[str], at: Instant, seconds: float) -> set[str]:
    """Mark these values as unused, and remove all other marks.

    Returns the ids whose marks were at least `seconds` old at the time `at`.
    """
    return {each for (each,) in await connection.fetch(_MARK, list(ids), at, seconds, timeout=_SCAN_SECONDS)}


async def unmark(connection: Connection, ids: Collection[str]) -> None:
    """Remove the marks of deleted values."""
    await connection.execute("DELETE FROM tidelog.unused_values WHERE id = ANY($1::text[])", list(ids))


async def now(connection: Connection) -> Instant:
    """The time of the clock that dates the marks."""
    return cast("Instant", await connection.fetchval("SELECT now()"))


async def database_id(connection: Connection) -> str:
    """A string that differs between databases, even if one was filled from a dump of the other."""
    return str(await connection.fetchval(_DATABASE_ID))
