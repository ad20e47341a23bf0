"""Counts the attempts, waits and work of one job from its events."""

from datetime import datetime
from typing import Final

import msgspec

from tidelog.explain.past.facts import ENQUEUED, EventFacts, WireTags
from tidelog.explain.past.old_data import AttemptTimes
from tidelog_events.identity import JobId
from tidelog_events.states import JobState
from tidelog_events.usage import Usage

_MAX_CAUSE_CHARS: Final = 200


class JobTally(msgspec.Struct, gc=False, array_like=True):
    """A job after some of its events.

    Attributes:
        sequence: that of its enqueue, or else of its first known event.
        changed_at: the time of its last change of state.
        usage: the sum of what its events in the period add.
        longest_wait: of a single attempt, in microseconds.
    """

    job_id: JobId
    wire_name: str
    sequence: int
    changed_at: datetime | None = None
    state: JobState | None = None
    enqueued_at: datetime | None = None
    concurrency_key: str | None = None
    tags: WireTags = ()
    cause: str | None = None
    usage: Usage = msgspec.field(default_factory=Usage)
    longest_wait: int = 0
    old_times: AttemptTimes = msgspec.field(default_factory=AttemptTimes)

    def add(self, event: EventFacts, since: datetime) -> None:
        """Apply the job's next event. It counts only if it is at or after `since`."""
        if event.ordinal is not None and event.state is not None:
            self._identify(event)
            self.state = event.state
            self.changed_at = event.at
            self.tags = event.tags_after(self.tags)
            if event.at >= since:
                self._count(self.old_times.with_durations(event) if event.is_old else event, event.state)
        self.old_times.follow(event)

    def _identify(self, event: EventFacts) -> None:
        if event.type == ENQUEUED:
            self.enqueued_at = event.at
            self.concurrency_key = event.concurrency_key
        elif event.enqueue_sequence is not None:
            self.enqueued_at = event.enqueued_at
            self.sequence = event.enqueue_sequence
            self.concurrency_key = event.concurrency_key

    def _count(self, event: EventFacts, state: JobState) -> None:
        if cause := event.terminal_cause or event.error:
            self.cause = cause[:_MAX_CAUSE_CHARS]
        if (usage := event.usage(state)) is not None:
            self.usage.add(usage)
            self.longest_wait = max(self.longest_wait, usage.wait)
