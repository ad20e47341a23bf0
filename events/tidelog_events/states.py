"""The states of a job and their ordinals (docs/protocol/events.md)."""

from enum import StrEnum
from typing import Final


class JobState(StrEnum):
    """The state of a job."""

    SCHEDULED = "Scheduled"
    AWAITING_PARENT = "AwaitingParent"
    LEASED = "Leased"
    SUCCEEDED = "Succeeded"
    CANCELLED = "Cancelled"
    DEAD_LETTERED = "DeadLettered"
    QUARANTINED = "Quarantined"

    def __init__(self, value: str) -> None:
        self.is_terminal = value not in ("Scheduled", "AwaitingParent", "Leased")
        """Whether a job in this state has ended. A requeue may start it again."""

    @property
    def ordinal(self) -> int:
        """The number of the state, for databases. It never changes."""
        return STATE_ORDINALS[self]

    # `Enum.__hash__` is written in Python, and would slow down each lookup in a set or dict of states.
    __hash__ = str.__hash__


SCHEDULED: Final = JobState.SCHEDULED
AWAITING_PARENT: Final = JobState.AWAITING_PARENT
LEASED: Final = JobState.LEASED
SUCCEEDED: Final = JobState.SUCCEEDED
"""Aliases for hot paths: reading a member of an enum takes twice as long."""

STATE_ORDINALS = {
    JobState.SCHEDULED: 0,
    JobState.AWAITING_PARENT: 1,
    JobState.LEASED: 2,
    JobState.SUCCEEDED: 3,
    JobState.CANCELLED: 4,
    JobState.DEAD_LETTERED: 5,
    JobState.QUARANTINED: 6,
}
"""These numbers must never change, because databases contain them (docs/protocol/events.md)."""

TERMINAL_STATES = frozenset(state for state in JobState if state.is_terminal)
WAITING_STATES = frozenset({JobState.SCHEDULED, JobState.AWAITING_PARENT})
"""The job has not ended, and no worker runs it."""
LIVE_STATES = WAITING_STATES | {JobState.LEASED}
"""The job has not ended."""
REQUEUEABLE_STATES = frozenset({JobState.DEAD_LETTERED, JobState.QUARANTINED})


class DependencyMode(StrEnum):
    """When a job with parents runs."""

    ON_SUCCESS = "OnSuccess"
    """When all parents have succeeded. If one ends in another state, the job is cancelled immediately."""
    ON_ANY_TERMINAL = "OnAnyTerminal"
    """When all parents have ended, in any state."""
    ON_FAILURE = "OnFailure"
    """As soon as one parent is DeadLettered or Quarantined. If none is, the job is cancelled."""


class OnConflict(StrEnum):
    """What happens to a new job if another one has its unique key."""

    REJECT = "Reject"
    """It is not created."""
    REPLACE = "Replace"
    """The new job replaces the jobs that wait. Jobs that run or have recorded steps continue."""
    REPLACE_HALF_DONE = "ReplaceHalfDone"
    """The new job replaces waiting jobs, even with recorded steps. Running jobs finish their attempt."""


class CatchUp(StrEnum):
    """What happens to the ticks that a schedule missed during an outage."""

    SKIP = "Skip"
    """They are skipped."""
    COALESCE = "Coalesce"
    """The latest one creates a job, and the others are skipped."""
