"""Errors of the projection. Messages show the address of Postgres without the password."""

from typing import Final

from tidelog_postgres.errors import *  # noqa: F403  programs and stored errors name them here
from tidelog_postgres.errors import ProjectionError, ProjectionUnavailable

MISMATCH_ADVICE: Final = (
    "Check TIDELOG_LOG, TIDELOG_PREFIX and TIDELOG_POSTGRES first: if one of them is wrong, "
    "correct it and start again. If Kafka has lost its topics, the unfinished jobs in the tables need "
    "`tidelog restore` (docs/runbooks/kafka-was-lost.md). Only otherwise run `tidelog rebuild`, which "
    "rebuilds the tables from this log, and moves the unfinished jobs that it lacks to tidelog.lost_jobs"
)
"""What to do if Postgres and the log do not match. A rebuild from the wrong log would delete good rows."""


class RowsLocked(ProjectionUnavailable):
    """Another transaction holds a lock that a batch needs. Nothing of the batch was written."""


class BatchesLost(ProjectionError):
    """Postgres no longer has batches that it had confirmed. They must be written again."""


class SequenceGap(ProjectionError):
    """An event is missing in a partition. The projector stops, because it must not skip events."""


class Unstorable(ProjectionError):
    """Postgres cannot store a value in a batch of events. Nothing of the batch was written."""


class RebuildRunning(ProjectionError):
    """Another process is rebuilding this projection."""
