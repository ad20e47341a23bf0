"""The consumer groups of sources and sinks: their ids, the notes on their offsets, and their topics.

Kafka deletes a group's offsets with their topic, and when the group has had no member for a week. The group
would then look new, and skip or repeat records. So a record beside the observers' dead letters says which
topic each group follows.
"""

from contextlib import aclosing, suppress
from enum import Enum
from typing import Final, NamedTuple
from urllib.parse import quote

import msgspec

from tidelog.log.port import MAX_NOTE_BYTES, GroupDescription, Isolation, Log, NewRecord
from tidelog.log.scan import scan
from tidelog.log.topics import Topics, letters_partition
from tidelog_events.bounds import cut_text

SOURCE: Final = "source:"
SINK: Final = "sink:"
"""How the ids of sources and sinks begin. An observer's id has no colon."""
RESTORED: Final = "restored"
_APPEND_SECONDS: Final = 10.0
_FOLLOWS: Final = ("kind", b"follows")


def group_id(kind: str, wire_name: str) -> str:
    """The id of a job type's source or sink among the observers."""
    return kind + quote(wire_name, safe="")


def dead_letters_id(wire_name: str) -> str:
    """The id of the sink that writes the dead-letter topic of a job type's source."""
    return group_id(SINK, wire_name) + ":dead-letters"


class Halt(Enum):
    """Why a source or a sink does not advance. Its offsets have a note: this word, a colon, the cause."""

    PAUSED = "paused"
    FAILING = "failing"
    EXPIRED = "expired"
    UNSEEN = "unseen"
    """It is never committed: the reader of the status cannot see the source's topic."""

    def note(self, cause: str) -> str:
        """The note to commit."""
        return cut_text(f"{self.value}: {cause}", MAX_NOTE_BYTES)

    def cause_in(self, note: str | None) -> str | None:
        """The cause in a note of this kind, or None."""
        kind, _, cause = (note or "").partition(": ")
        return cause if kind == self.value else None


class FollowedTopic(NamedTuple):
    """The topic that the offsets of a group belong to.

    Attributes:
        id: None if the topic did not exist yet. `RESTORED` if the offsets may be ahead of the jobs.
        queue: that of a source, which is a part of its job ids.
    """

    name: str
    id: str | None
    queue: str = ""


_DECODER: Final = msgspec.json.Decoder(FollowedTopic | None)


def follows_record(topics: Topics, observer_id: str, topic: FollowedTopic | None) -> NewRecord:
    """The record which says that a group follows a topic from now on. With None, the group is new again."""
    value = msgspec.json.encode(topic)
    return NewRecord(*letters_partition(topics), observer_id.encode(), value, (_FOLLOWS,))


async def follow(log: Log, topics: Topics, observer_id: str, topic: FollowedTopic | None) -> None:
    """Append the `follows_record` of a group. Raises `LogError`."""
    await append_records(log, [follows_record(topics, observer_id, topic)])


async def append_records(log: Log, records: list[NewRecord]) -> None:
    """Append records about a group. Raises `LogError`."""
    producer = await log.producer()
    try:
        await producer.append(records, timeout=_APPEND_SECONDS)
    finally:
        await producer.close()


async def followed_topics(log: Log, topics: Topics, newest: int | None = None) -> dict[str, FollowedTopic]:
    """The topic that each source and sink follows, by id, in all records or the `newest` ones."""
    tp = letters_partition(topics)
    found: dict[str, FollowedTopic | None] = {}
    # The committed end would hide the records behind the open transaction of another group.
    end = await log.end_offset(tp, Isolation.UNCOMMITTED)
    async with aclosing(scan(log, tp, end, begin=newest and end - newest)) as batches:
        async for records, _ in batches:
            for record in records:
                if _FOLLOWS in record.headers:
                    with suppress(ValueError, msgspec.DecodeError):
                        found[(record.key or b"").decode()] = _DECODER.decode(record.value or b"")
    return {observer_id: topic for observer_id, topic in found.items() if topic is not None}


def source_topic(group: GroupDescription, followed: FollowedTopic | None) -> str:
    """The topic of a source, or an empty string. Its group may also have offsets of an earlier one."""
    return next((tp.topic for tp in group.committed), "") if followed is None else followed.name
