"""Completes the events of the releases up to 0.12.0. A reader of the package can skip this module.

Only their `enqueued` has the concurrency key, and no event has a duration. So the reader searches backwards
for the enqueue of each such job, and takes its waits and its work from the times of the engine's decisions.
"""

from datetime import datetime

import msgspec
from msgspec.structs import replace

from tidelog.explain.past.facts import EventFacts
from tidelog_events.states import LEASED, SCHEDULED


class AttemptTimes(msgspec.Struct, gc=False, array_like=True):
    """What the reader remembers of a job between its events.

    Attributes:
        due_at: since when its present or next attempt was due. None if that is not known.
        leased_at: the time of its present lease. None if it has none, or if that is not known.
    """

    due_at: datetime | None = None
    leased_at: datetime | None = None

    def follow(self, event: EventFacts) -> None:
        """Apply the job's next event. It may be of any release, since a rollback may follow it."""
        if event.ordinal is not None:
            self.leased_at = event.at if event.state is LEASED else None
        if event.state is SCHEDULED and event.due_time is not None:
            # If a worker releases a job before its handler has begun, the same wait continues.
            continues = event.unstarted and event.due_time <= event.at and self.due_at is not None
            if not continues:
                self.due_at = max(event.due_time, event.at)

    def with_durations(self, event: EventFacts) -> EventFacts:
        """The job's next transition, with the wait and the work of the attempt that it ends."""
        started_at = event.started_at or self.leased_at  # the first releases wrote no `started_at`
        if started_at is None:
            return event
        wait = 0.0 if self.due_at is None else max((started_at - self.due_at).total_seconds(), 0.0)
        work = (event.at - started_at).total_seconds()
        return replace(event, started_at=started_at, wait_seconds=wait, work_seconds=work)
