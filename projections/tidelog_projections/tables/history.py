"""The history of jobs: which transitions are kept (docs/postgres.md), and where."""

from enum import StrEnum
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from tidelog_events.identity import Sequence
from tidelog_events.instants import Instant
from tidelog_events.states import JobState
from tidelog_events.transitions import (
    DeadLettered,
    Enqueued,
    JobTransition,
    Leased,
    RetryScheduled,
    Succeeded,
)
from tidelog_postgres.statements import storable

STORED_TRANSITIONS: Final = "stored_transitions"
"""The table of the transitions that are not `FirstTransitions`."""
ALL_TRANSITIONS: Final = "job_transitions"
"""The view of all transitions. If users had built on the table of 0.2.0, it is still that table."""


class History(StrEnum):
    """What Postgres keeps of the history of jobs. The log has all of it in any case."""

    OFF = "off"
    """Nothing."""
    TRANSITIONS = "transitions"
    """Transitions without failure details."""
    DETAIL = "detail"
    """Transitions with failure details."""

    def kept(self, event: JobTransition) -> JobTransition | None:
        """The event as it is stored. None if it is not."""
        match self:
            case History.OFF:
                return None
            case History.TRANSITIONS if isinstance(event, RetryScheduled | DeadLettered):
                return replace(event, failure_detail=None)
            case _:
                return event


class FirstTransitions(Struct, gc=False):
    """The transitions of a job that is enqueued, leased and succeeds: the columns `first_…` of its row.

    The view in `functions.sql` turns them back into rows. None leaves a column as it is.
    """

    due_time: Instant | None = None
    leased_at: Instant | None = None
    lease_expiry: Instant | None = None
    lease_sequence: Sequence | None = None
    success_sequence: Sequence | None = None
    worker_id: str | None = None

    def take(self, event: JobTransition) -> bool:
        """Keep a transition of this job, if the view can show it exactly. Returns whether it was kept."""
        if event.actor is not None:
            return False
        if type(event) is Enqueued and (event.ordinal, event.attempt, event.state, event.worker_id) == (
            0,
            0,
            JobState.SCHEDULED,
            None,
        ):
            self.due_time = event.due_time
        elif type(event) is Leased and event.ordinal == event.attempt == 1:
            self.leased_at, self.lease_expiry = event.at, event.lease_expiry
            self.lease_sequence, self.worker_id = event.sequence, storable(event.worker_id)
        elif (
            type(event) is Succeeded
            and (event.ordinal, event.attempt, event.terminal_at) == (2, 1, event.at)
            and event.worker_id == self.worker_id
        ):
            self.success_sequence = event.sequence
        else:
            return False
        return True
