"""Counts the attempts, waits and work of one job from its events.

It decodes only the fields that it needs, which is several times faster than decoding whole events. No
payload, output or traceback is ever decoded, so none can reach an answer or a temporary file.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Annotated, Final, TypeAlias

import msgspec

from tidelog_events import transitions
from tidelog_events.bounds import MAX_JOB_TAGS
from tidelog_events.codec import Undecodable, decode_transition
from tidelog_events.identity import JobId
from tidelog_events.states import LEASED, SCHEDULED, JobState
from tidelog_events.wire import Tag, Tags, Unreadable, decode, read_tag

ENQUEUED: Final = transitions.Enqueued.TYPE
_FAILURES: Final = frozenset(
    cls.TYPE
    for cls in (
        transitions.RetryScheduled,
        transitions.LeaseExpired,
        transitions.DeadLettered,
        transitions.Quarantined,
    )
)
_NO_TIME: Final = timedelta(0)
_MAX_CAUSE_CHARS: Final = 200

WireTags: TypeAlias = tuple[str | dict[str, str], ...]


class EventFacts(msgspec.Struct, gc=False, omit_defaults=True):
    """The fields of an event that count. Only the events of jobs have a `state`."""

    type: str
    at: Annotated[datetime, msgspec.Meta(tz=True)]
    sequence: int
    version: int = 1
    job_id: JobId = JobId("")
    wire_name: str = ""
    state: JobState | None = None
    ordinal: int | None = None
    concurrency_key: str | None = None
    tags: WireTags = ()
    job_tags: WireTags = ()
    add_tags: WireTags = ()
    due_time: datetime | None = None
    started_at: datetime | None = None
    unstarted: bool = False
    error: str | None = None
    terminal_cause: str | None = None

    def tags_after(self, before: WireTags = ()) -> WireTags:
        """The tags of the job after this event. The events of the first releases lack those from `before`."""
        return self.tags or (self.job_tags or before) + self.add_tags


def facts_in(value: bytes | None) -> EventFacts | None:
    """The facts of a record. None if it has no event. Raises `UnknownVersion`."""
    try:
        facts = decode(EventFacts, value or b"")
    except Unreadable:
        facts = None
    if facts is not None and facts.version == 1:
        return facts
    with suppress(Undecodable):
        decode_transition(value)  # it raises if a later release has changed the event's meaning
    return None


def read_tags(tags: WireTags) -> Tags:
    """The tags that a job keeps of those in an event."""
    return Tags(Tags(map(read_tag, tags))[:MAX_JOB_TAGS])


def has_tags(tags: WireTags, groups: Iterable[tuple[Tag, ...]]) -> bool:
    """Whether there is a tag of each group."""
    present = {read_tag(tag) for tag in tags} if len(tags) <= MAX_JOB_TAGS else set(read_tags(tags))
    return not any(map(present.isdisjoint, groups))


class JobTally(msgspec.Struct, gc=False, array_like=True):
    """A job after some of its events.

    An attempt counts in the period in which it ends, with its whole wait and work. So the figures of
    adjacent periods add up to those of both together.

    Attributes:
        sequence: that of its first known event.
        changed_at: the time of its last change of state.
        due_at: since when its present or next attempt was due. None if that is not known.
        leased_at: the time of its last lease. None if that is not known.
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
    due_at: datetime | None = None
    leased_at: datetime | None = None
    attempts: int = 0
    failed_attempts: int = 0
    wait: timedelta = _NO_TIME
    longest_wait: timedelta = _NO_TIME
    work: timedelta = _NO_TIME

    def add(self, event: EventFacts, since: datetime) -> None:
        """Apply the job's next event. An attempt counts only if it ends at or after `since`."""
        at, state = event.at, event.state
        if event.ordinal is not None:
            if event.type == ENQUEUED:
                self.enqueued_at = at
                self.concurrency_key = event.concurrency_key
            elif state is LEASED:
                self.leased_at = at
            elif (self.state is LEASED or event.started_at) and not event.unstarted and at >= since:
                self._count_attempt(event)
            self.state = state
            self.changed_at = at
            self.tags = event.tags_after(self.tags)
            if cause := event.terminal_cause or event.error:
                self.cause = cause[:_MAX_CAUSE_CHARS]
        if state is SCHEDULED and event.due_time is not None:
            # If a worker hands a job back before its handler has begun, the same wait continues.
            continues = event.unstarted and event.due_time <= at and self.due_at is not None
            if not continues:
                self.due_at = max(event.due_time, at)

    def _count_attempt(self, end: EventFacts) -> None:
        started_at = end.started_at or self.leased_at or end.at
        self.attempts += 1
        self.work += end.at - started_at
        if end.type in _FAILURES:
            self.failed_attempts += 1
        if self.due_at is not None and self.due_at < started_at:
            wait = started_at - self.due_at
            self.wait += wait
            self.longest_wait = max(self.longest_wait, wait)
