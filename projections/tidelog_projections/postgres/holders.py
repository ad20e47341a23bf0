"""Who holds a lock or an old snapshot in Postgres. These queries need no rights, and wait for no table."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tidelog_projections.postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own constants

# The text of a query is left out, because it may contain the application's data.
_SESSION: Final = """format(
    'the session %s (%s)', a.pid,
    concat_ws(', ', nullif(a.application_name, ''), coalesce('role ' || a.usename, 'autovacuum'), a.state)
)"""
_HOLDER: Final = f"CASE WHEN a.pid IS NULL THEN 'a prepared transaction' ELSE {_SESSION} END"
_OF_SCHEMA: Final = f"""
SELECT l.virtualtransaction, {_HOLDER} FROM pg_locks l LEFT JOIN pg_stat_activity a USING (pid)
WHERE l.granted AND l.mode <> 'SIReadLock'
    AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND (l.relation IN (SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace($1))
        OR l.locktype = 'advisory' AND l.objid = $2)
"""


async def of_schema(connection: Connection, schema: str, advisory_lock: int | None) -> dict[str, str]:
    """The transactions that hold this advisory lock or a lock in the schema: their ids and descriptions."""
    return {row[0]: row[1] for row in await connection.fetch(_OF_SCHEMA, schema, advisory_lock)}
