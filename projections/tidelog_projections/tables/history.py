"""The setting `TIDELOG_HISTORY` (contract section 11)."""

from __future__ import annotations

from enum import StrEnum

from msgspec.structs import replace

from tidelog_events.transitions import DeadLettered, JobTransition, RetryScheduled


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
