"""Keeps the log from confirming a commit that the synchronous standby lacks.

A commit waits for that standby when it is already final on the primary. If the wait is interrupted, Postgres
cannot roll back, so it sends a warning and reports success (`SyncRepWaitForLSN` in its `syncrep.c`).

- `statement_timeout` interrupts only a commit within a procedure, because the timer stops before any other.
  So the log's sessions have no such timeout. Behind a pooler they cannot have settings, so a durable append
  calls no procedure there.
- After `pg_cancel_backend`, the warning makes the outcome unknown.
- `pg_terminate_backend` and a shutdown also close the connection, which has the same effect.
"""

from typing import TYPE_CHECKING, Final
from weakref import WeakSet

if TYPE_CHECKING:
    from asyncpg import PostgresLogMessage

    from tidelog_postgres.asyncpg_driver import Connection

SESSION_SETTINGS: Final = {"statement_timeout": "0", "client_min_messages": "warning"}
"""The log has timeouts of its own."""
SHOW_WARNINGS: Final = "pg_catalog.set_config('client_min_messages', 'warning', true)"
"""For a transaction behind a pooler. The setting lasts until the wait for the standby is over."""


class CancelledWaits:
    """Notices on which connections Postgres has given up a wait for the standby."""

    def __init__(self) -> None:
        self._connections: WeakSet[Connection] = WeakSet()

    def watch(self, connection: Connection) -> None:
        """Call this for each new connection."""
        connection.add_log_listener(self._receive)  # type: ignore[arg-type]  # it is not a pool's proxy

    def take(self, connection: Connection) -> bool:
        """Whether that has happened since the last call. A warning is handled before its statement ends."""
        if connection not in self._connections:
            return False
        self._connections.discard(connection)
        return True

    def _receive(self, connection: Connection, message: PostgresLogMessage) -> None:
        # The warning has no SQLSTATE of its own, and its text is translated.
        if getattr(message, "server_source_function", None) == "SyncRepWaitForLSN":
            self._connections.add(connection)
