"""Errors of Postgres. Messages show its address without the password.

The classes are named after the projection, since users catch them there. The log converts them to its own.
"""

from typing import Final

from tidelog_events.errors import TidelogError

_TOO_MANY_CONNECTIONS: Final = "53300"


class ProjectionError(TidelogError):
    """Base class of the errors of the projection."""


class ProjectionUnavailable(ProjectionError):
    """Postgres cannot be reached or does not respond. A batch is written whole or not at all: try again."""

    __module__ = "tidelog_projections.errors"  # its public name, which stored errors have
    is_refusal = False
    """Whether the connection has failed for a reason that waiting does not change."""


class InvalidAddress(ProjectionUnavailable):
    """The address of Postgres cannot be used. The message quotes nothing of it."""

    is_refusal = True

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"The address of Postgres is invalid: {self.reason}. Correct TIDELOG_POSTGRES or TIDELOG_LOG"


class QueryTimeout(ProjectionUnavailable):
    """Postgres responds, but this query took too long. Others may be faster."""


class ProjectionRefused(ProjectionError):
    """Postgres rejected the connection or a statement.

    A permission is missing, the schema was changed, or the server is too old.
    """


class IndexNotBuilt(ProjectionError):
    """An index that an upgrade has left out is still missing. Everything works, but some queries are slow."""


class SchemaTooNew(ProjectionError):
    """A later release has changed the schema in a way that this one cannot bear."""


class LockLost(ProjectionError):
    """An operator's command has lost its exclusive lock, so another process may be changing its target."""


class InvalidQuery(ProjectionError):
    """The limit or the cursor of a query is invalid, or Postgres refuses a query that a user has written."""


class EmbeddedPostgresError(ProjectionError):
    """The embedded Postgres could not be started or stopped."""


def no_free_connection(address: str, error: Exception) -> str:
    """The message for a server, a database or a role that has reached its limit on connections."""
    return (
        f"Postgres at {address} has no free connection ({error}). Run fewer processes, make the pools of"
        " your application smaller, or raise that limit. `pg_stat_activity` shows who has the connections"
    )


def is_full(error: BaseException) -> bool:
    """Whether an error was caused by a limit on connections. Waiting helps, as in a rolling deploy."""
    if getattr(error, "sqlstate", None) == _TOO_MANY_CONNECTIONS:
        return True
    return error.__cause__ is not None and is_full(error.__cause__)
