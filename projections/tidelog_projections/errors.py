"""Errors of the projection. Messages show the address of Postgres without the password."""

from __future__ import annotations

from typing import Final

from tidelog_events.errors import TidelogError

MISMATCH_ADVICE: Final = (
    "Check TIDELOG_LOG, TIDELOG_PREFIX and TIDELOG_POSTGRES first: if one of them is wrong, "
    "correct it and start again. If Kafka has lost its topics, the unfinished jobs in the tables need "
    "`tidelog restore` (docs/runbooks/kafka-was-lost.md). Only otherwise run `tidelog rebuild`, which "
    "rebuilds the tables from this log, and moves the unfinished jobs that it lacks to tidelog.lost_jobs"
)
"""What to do if Postgres and the log do not match. A rebuild from the wrong log would delete good rows."""


class ProjectionError(TidelogError):
    """Base class of the errors of the projection."""


class ProjectionUnavailable(ProjectionError):
    """Postgres cannot be reached or does not respond. A batch is written whole or not at all: try again."""


class InvalidAddress(ProjectionUnavailable):
    """The address of Postgres cannot be used. The message quotes nothing of it."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"The address of Postgres is invalid: {self.reason}. Correct TIDELOG_POSTGRES or TIDELOG_LOG"


class QueryTimeout(ProjectionUnavailable):
    """Postgres responds, but this query took too long. Others may be faster."""


class RowsLocked(ProjectionUnavailable):
    """Another transaction holds a lock that a batch needs. Nothing of the batch was written."""


class ProjectionRefused(ProjectionError):
    """Postgres rejected the connection or a statement.

    A permission is missing, the schema was changed, or the server is too old.
    """


class SchemaTooNew(ProjectionError):
    """A later release upgraded the schema, so this one must not write to it."""


class BatchesLost(ProjectionError):
    """Postgres no longer has batches that it had confirmed. They must be written again."""


class SequenceGap(ProjectionError):
    """An event is missing in a partition. The projector stops, because it must not skip events."""


class Unstorable(ProjectionError):
    """Postgres cannot store a value in a batch of events. Nothing of the batch was written."""


class RebuildRunning(ProjectionError):
    """Another process is rebuilding this projection."""


class LockLost(ProjectionError):
    """An operator's command has lost its exclusive lock, so another process may be changing its target."""


class InvalidQuery(ProjectionError):
    """The limit or the cursor of a query is invalid, or Postgres refuses a query that a user has written."""


class EmbeddedPostgresError(ProjectionError):
    """The embedded Postgres could not be started or stopped."""
