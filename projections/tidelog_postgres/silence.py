"""Frees the locks of a process of Tidelog that is frozen, or whose host has vanished.

No setting of the server does all of that. A frozen process still answers keepalives, and so does a pooler.
`idle_in_transaction_session_timeout` misses a session that waits in the middle of a statement. So whoever
needs the lock ends the silent session, which takes no right beyond the privileges of the session's role.
A session that is in nobody's way may be as slow as it likes.
"""

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeAlias

import asyncpg

if TYPE_CHECKING:
    from asyncpg.pool import PoolConnectionProxy

    _Connection: TypeAlias = "asyncpg.Connection[asyncpg.Record] | PoolConnectionProxy[asyncpg.Record]"

_logger: Final = logging.getLogger("tidelog_projections.postgres.silence")

SILENCE_SECONDS: Final = 20
KEEPALIVES: Final = {
    "tcp_keepalives_idle": 10,
    "tcp_keepalives_interval": 5,
    "tcp_keepalives_count": 2,
    "tcp_user_timeout": SILENCE_SECONDS * 1_000,
}
"""With these, the server itself drops a vanished host, whatever its role. By default it takes hours."""
OUTBOX_LOCK: Final = 0x71DE_0000
"""The first key of the advisory lock in `read_outbox`. Other locks that only Tidelog takes follow it."""
_OWN_LOCK: Final = 0x71DE_0007
MARK_SESSION: Final = f"pg_try_advisory_lock_shared({_OWN_LOCK})"
MARK_TRANSACTION: Final = f"SELECT pg_try_advisory_xact_lock_shared({_OWN_LOCK})"
"""Shows what is Tidelog's. A name would not do: PgBouncer leaves it on sessions that it lends to others."""
VOUCHED_LOCK: Final = 0x71DD_0000
"""The first key of an advisory lock. Its holder is spared while the session in the second key speaks.

With 0 there, it is always spared.
"""

# A session that only sends the rows of a query may be on a slow network.
_END: Final = f"""
WITH locks AS MATERIALIZED (SELECT * FROM pg_locks), quiet AS MATERIALIZED (
    SELECT * FROM pg_stat_activity
    WHERE datname = current_database() AND state_change < now() - make_interval(secs => $1)
        AND xact_start IS NOT NULL AND wait_event_type = 'Client' AND pg_has_role(usesysid, 'USAGE')
)
SELECT pid, pg_terminate_backend(pid, 1000) FROM quiet q WHERE (
    SELECT bool_or(classid = {OUTBOX_LOCK} OR classid = 0 AND objid BETWEEN {OUTBOX_LOCK} AND {_OWN_LOCK})
    AND (q.wait_event = 'ClientRead' OR q.backend_xid IS NOT NULL OR bool_or(objid <> {_OWN_LOCK}))
    AND (
        q.pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM locks WHERE NOT granted)
        OR bool_or($2 IN (classid, objid))
        OR bool_or(relation IN (SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace($3)))
    ) AND bool_or(classid = {VOUCHED_LOCK} AND objid::bigint IN (
        SELECT pid FROM pg_stat_activity EXCEPT SELECT pid FROM quiet UNION SELECT 0
    )) IS NOT TRUE
    FROM locks l WHERE l.pid = q.pid
)
"""  # noqa: S608


async def end_silent(connection: _Connection, lock: int | None = None, schema: str | None = None) -> None:
    """End Tidelog's silent sessions that block another, or hold this advisory lock or a lock in this schema.

    The connection must be outside of a transaction.
    """
    with suppress(asyncpg.InsufficientPrivilegeError):  # `tidelog doctor` still names the session
        for pid, _ in await connection.fetch(_END, SILENCE_SECONDS, lock, schema):
            _logger.warning(
                "Ended the session %d in Postgres, which held a lock for another process of Tidelog. That"
                " process has been silent for %g s: it is frozen, its host is gone, or its network is"
                " very slow.",
                *(pid, SILENCE_SECONDS),
            )
