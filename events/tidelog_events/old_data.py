"""Counts the usage in the events of the releases up to 0.12.0. A reader of the package can skip this module.

Only their `enqueued` has the concurrency key, and no event has a duration. So a reader has to follow each
job, and takes the waits and the work from the times of the engine's decisions.
"""

import msgspec
from msgspec.structs import replace

from tidelog_events.instants import Instant, Micros
from tidelog_events.states import LEASED, SCHEDULED
from tidelog_events.transitions import AttemptEnd, JobEvent, JobTransition, Returned
from tidelog_events.usage import Usage, usage_of


class AttemptTimes(msgspec.Struct, gc=False, array_like=True):
    """What a reader remembers of a job between its events.

    Attributes:
        due_at: since when its present or next attempt was due. None if that is not known.
        leased_at: the time of its present lease. None if it has none, or if that is not known.
    """

    due_at: Instant | None = None
    leased_at: Instant | None = None

    def follow(self, event: JobEvent) -> None:
        """Apply the job's next event, of any release."""
        if isinstance(event, JobTransition):
            self.leased_at = event.at if event.state is LEASED else None
        due_time: Instant | None = getattr(event, "due_time", None)
        if event.state is not SCHEDULED or due_time is None:
            return
        # If a worker releases a job before its handler has begun, the same wait continues.
        is_unstarted = type(event) is Returned and event.unstarted
        if not is_unstarted or due_time > event.at or self.due_at is None:
            self.due_at = max(due_time, event.at)


def old_usage_of(event: JobTransition, before: AttemptTimes) -> Usage | None:
    """As `usage_of`, for an event that lacks the facts. `before` has followed the job up to this event."""
    if not isinstance(event, AttemptEnd):
        return usage_of(event)
    started_at = event.started_at or before.leased_at  # the first releases wrote no `started_at`
    if started_at is None:
        return usage_of(event)
    wait = 0 if before.due_at is None else max(started_at - before.due_at, 0)
    work = event.at - started_at
    return usage_of(
        replace(event, started_at=started_at, wait_seconds=Micros(wait), work_seconds=Micros(work))
    )
