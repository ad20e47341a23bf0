"""Who holds locks, old snapshots or connections. These queries need no rights, and wait for no table."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own constants

# The text of a query is left out, because it may contain the application's data.
_SESSION: Final = """format(
    'the session %s (%s)', a.pid,
    concat_ws(', ', nullif(a.application_name, ''), coalesce('role ' || a.usename, 'autovacuum'), a.state)
)"""
_END_SESSION: Final = "format('SELECT pg_terminate_backend(%s)', a.pid)"
_PREPARED: Final = "format('the prepared transaction %L', gid), format('ROLLBACK PREPARED %L', gid)"
_HERE: Final = "(SELECT oid FROM pg_database WHERE datname = current_database())"
_OF_SCHEMA: Final = f"""
SELECT l.virtualtransaction, CASE WHEN l.pid IS NULL THEN 'a prepared transaction' ELSE {_SESSION} END
FROM pg_locks l LEFT JOIN pg_stat_activity a USING (pid)
WHERE l.granted AND l.mode <> 'SIReadLock' AND l.database = {_HERE}
    AND (l.relation IN (SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace($1))
        OR l.locktype = 'advisory' AND l.objid = $2)
"""
_BLOCKING: Final = (
    f"SELECT {_SESSION} FROM pg_stat_activity a WHERE pid = ANY(pg_blocking_pids($1)) ORDER BY pid"
)
# It follows each chain of waits to its end. For any prepared transaction, Postgres gives the process id 0.
# A concurrent build of an index waits for a `virtualxid`, which holds up nobody else.
_BLOCKERS: Final = f"""
WITH RECURSIVE chain AS (
    SELECT unnest(pg_blocking_pids(pid)) AS pid, waitstart FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE datid = {_HERE} AND waitstart < now() - make_interval(secs => $1)
    AND locktype <> 'virtualxid' AND (
        application_name = current_setting('application_name') OR pid IN (
            SELECT pid FROM pg_locks JOIN pg_class c ON c.oid = relation
            WHERE relnamespace IN (to_regnamespace('tidelog'), to_regnamespace('tidelog_log'))
        )
    )
    UNION SELECT unnest(pg_blocking_pids(pid)), waitstart FROM chain
), ends AS (
    SELECT pid, extract(epoch FROM now() - min(waitstart))::float8 AS seconds FROM chain
    WHERE pg_blocking_pids(pid) = '{{}}' GROUP BY pid
)
SELECT {_SESSION}, {_END_SESSION}, seconds FROM ends JOIN pg_stat_activity a USING (pid)
UNION ALL
SELECT 'a transaction in pg_prepared_xacts', 'ROLLBACK PREPARED', seconds FROM ends WHERE pid = 0
"""
# Tidelog's newest sessions may be those of the command that asks.
_TIGHTEST_LIMIT: Final = f"""
WITH used AS (
    SELECT datid, usename FROM pg_stat_activity WHERE datid IS NOT NULL AND usesysid IS NOT NULL AND (
        application_name = current_setting('application_name')
            AND backend_start > now() - make_interval(secs => $1)
    ) IS NOT TRUE
)
SELECT * FROM (
    SELECT 'max_connections', (SELECT count(*) FROM used), current_setting('max_connections')::int
        - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true)::int, 0)
    UNION ALL
    SELECT 'the role''s CONNECTION LIMIT', (SELECT count(*) FROM used WHERE usename = rolname), rolconnlimit
    FROM pg_roles WHERE rolname = session_user
    UNION ALL
    SELECT 'the database''s CONNECTION LIMIT', (SELECT count(*) FROM used WHERE datid = d.oid), datconnlimit
    FROM pg_database d WHERE d.oid = {_HERE}
) AS limits (name, used, allowed) WHERE allowed > 0 ORDER BY used::float8 / allowed DESC LIMIT 1
"""
# A transaction that has written holds back every new snapshot of the server, so it comes before those.
# Only privileged roles see when the transactions of others began, but all see their age in transactions.
_OLDEST_SNAPSHOT: Final = f"""
SELECT holder, remedy, age FROM (
    SELECT {_SESSION}, {_END_SESSION}, age(backend_xid), 0, xact_start FROM pg_stat_activity a
    UNION ALL
    SELECT {_PREPARED}, age(transaction), 0, prepared FROM pg_prepared_xacts
    UNION ALL
    SELECT {_SESSION}, CASE WHEN datid IS NOT NULL THEN {_END_SESSION} END, age(backend_xmin), 1, xact_start
    FROM pg_stat_activity a
    WHERE coalesce(datid = {_HERE}, true) AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
    UNION ALL
    SELECT 'the replication slot ' || slot_name,
        CASE WHEN NOT active THEN format('SELECT pg_drop_replication_slot(%L)', slot_name) END,
        age(xmin), 1, NULL FROM pg_replication_slots
) AS found (holder, remedy, age, rank, began)
WHERE age >= $2 OR age > 0 AND began < now() - make_interval(secs => $1) ORDER BY age DESC, rank LIMIT 1
"""


async def of_schema(connection: Connection, schema: str, advisory_lock: int | None) -> dict[str, str]:
    """The transactions that hold this advisory lock or a lock in the schema: their ids and descriptions."""
    return {row[0]: row[1] for row in await connection.fetch(_OF_SCHEMA, schema, advisory_lock)}


async def blocking(connection: Connection, pid: int) -> list[str]:
    """The descriptions of the sessions for which the session with this process id waits."""
    return [description for (description,) in await connection.fetch(_BLOCKING, pid)]


async def blockers(connection: Connection, seconds: float) -> list[tuple[str, str, float]]:
    """Who has kept Tidelog waiting for so long: a description, the SQL that ends it, and the wait."""
    return [(holder, remedy, wait) for holder, remedy, wait in await connection.fetch(_BLOCKERS, seconds)]


async def oldest_snapshot(
    connection: Connection, seconds: float, transactions: int
) -> tuple[str, str | None, int] | None:
    """Who holds back vacuum beyond either limit: a description, the SQL that ends it, and its age.

    There is no such SQL for a running standby.
    """
    row = await connection.fetchrow(_OLDEST_SNAPSHOT, seconds, transactions)
    return None if row is None else (row["holder"], row["remedy"], row["age"])


async def tightest_limit(connection: Connection, own_seconds: float) -> tuple[str, int, int]:
    """The name of the nearest limit on connections, how many are open, and how many it allows.

    Tidelog's sessions of the last `own_seconds` do not count.
    """
    ((name, used, allowed),) = await connection.fetch(_TIGHTEST_LIMIT, own_seconds)
    return name, used, allowed
