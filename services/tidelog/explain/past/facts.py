"""Reads the facts of an event that an answer about the past needs.

It decodes only the fields that it needs, which is several times faster than decoding whole events. No
payload, output or traceback is ever decoded, so none can reach an answer or a temporary file.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Annotated, Final, TypeAlias

import msgspec

from tidelog_events import transitions
from tidelog_events.bounds import MAX_JOB_TAGS
from tidelog_events.codec import Undecodable, decode_transition
from tidelog_events.identity import JobId
from tidelog_events.instants import SECOND
from tidelog_events.states import JobState
from tidelog_events.usage import Usage, usage_from
from tidelog_events.wire import Tag, Tags, Unreadable, decode, read_tag

ENQUEUED: Final = transitions.Enqueued.TYPE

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
    enqueued_at: datetime | None = None
    enqueue_sequence: int | None = None
    started_at: datetime | None = None
    wait_seconds: float = 0.0
    work_seconds: float = 0.0
    unstarted: bool = False
    error: str | None = None
    terminal_cause: str | None = None

    @property
    def is_old(self) -> bool:
        """Whether it is a transition without its job's key and its durations. See `old_data.py`."""
        return self.enqueued_at is None and self.ordinal is not None and self.type != ENQUEUED

    def usage(self, state: JobState) -> Usage | None:
        """What a transition to this state adds."""
        ends_attempt = self.started_at is not None and not self.unstarted
        wait, work = round(self.wait_seconds * SECOND), round(self.work_seconds * SECOND)
        return usage_from(self.type, state, wait, work, ends_attempt=ends_attempt)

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
