"""Reads which enqueues wait in the outbox of a database, with any connection to that database."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_IS_READABLE: Final = """
SELECT count(*) = 3 FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = 'tidelog_log' AND c.relname IN ('topics', 'partitions', 'records')
    AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
"""
# A topic with a retention belongs to a log, and not to an outbox.
_NEWEST: Final = """
SELECT max(newest.id) FROM tidelog_log.topics t JOIN tidelog_log.partitions p ON p.topic_id = t.id,
LATERAL (SELECT max(r.id) AS id FROM tidelog_log.records r WHERE r.partition_id = p.id AND r.id <= $2) newest
WHERE t.name = $1 AND t.retention_ms IS NULL
"""


async def has_readable_outbox(connection: Connection) -> bool:
    """Whether the database has the tables of an outbox, and this role may read them."""
    return bool(await connection.fetchval(_IS_READABLE))


async def newest_waiting(connection: Connection, commands: str, up_to: int = 2**63 - 1) -> int | None:
    """The highest id of an enqueue that waits to be forwarded to the topic `commands`. None if none does."""
    newest: int | None = await connection.fetchval(_NEWEST, commands, up_to)
    return newest
