"""A copy of each observer's offsets that outlasts them, and the gaps that it has revealed.

Kafka deletes the offsets of a group that has had no member for a week. The observer then looks new, and
begins at its declared start. A bookmark beside the dead letters shows that it ran before, and about how far.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from contextlib import aclosing, suppress
from typing import Final

import msgspec

from tidelog.log.port import Log, LogError, NewRecord
from tidelog.log.scan import scan
from tidelog.log.topics import Topics, letters_partition
from tidelog.observer.dead_letters import MAX_LETTERS
from tidelog.topics.groups import append_records
from tidelog.util.formatting import at
from tidelog.util.shell import suggest
from tidelog_events.instants import Instant

_logger: Final = logging.getLogger("tidelog.observer")

_KIND: Final = ("kind", b"bookmark")


class OffsetGap(msgspec.Struct, frozen=True):
    """The events that an observer skipped when it started without its offsets.

    Attributes:
        events: how many, at most.
        since: when the oldest of them that the log still had was written. None if it had none.
        until: when the observer started. Both times are in microseconds since 1970.
    """

    events: int
    since: int | None
    until: int

    def advice(self, observer_id: str) -> str:
        """How to close the gap."""
        if self.since is None:
            return "The log no longer has these events."
        seek = suggest("observers seek", observer_id, at(Instant(self.since)))
        return f"To deliver them, stop the observer and run {seek}."


class Bookmark(msgspec.Struct):
    """The offsets of some partitions. With `is_reset`, earlier offsets and gaps do not count."""

    offsets: dict[int, int] = {}
    gaps: list[OffsetGap] = []
    is_reset: bool = False


async def write_bookmark(log: Log, topics: Topics, observer_id: str, bookmark: Bookmark) -> None:
    """Append a bookmark, if offsets can expire in this log. A failure is only logged."""
    if log.is_shared:
        value = msgspec.json.encode(bookmark)
        record = NewRecord(*letters_partition(topics), observer_id.encode(), value, (_KIND,))
        try:
            await append_records(log, [record])
        except LogError as error:
            _logger.warning("The bookmark of observer %s was not saved: %s", observer_id, error)


async def read_bookmarks(log: Log, topics: Topics, since: float = 0) -> dict[str, Bookmark]:
    """The sum of each observer's bookmarks since a time in seconds, by id. Raises `LogError`.

    It reads only the newest records, because an observer may have left any number of dead letters.
    """
    found: dict[str, Bookmark] = defaultdict(Bookmark)
    if not log.is_shared:
        return found
    tp = letters_partition(topics)
    end = await log.end_offset(tp)
    begin = max(await log.offset_at(tp, since), end - MAX_LETTERS)
    async with aclosing(scan(log, tp, end, begin=begin)) as batches:
        async for records, _ in batches:
            for record in (each for each in records if _KIND in each.headers):
                with suppress(ValueError, msgspec.DecodeError):
                    new = msgspec.json.decode(record.value or b"", type=Bookmark)
                    name = (record.key or b"").decode()
                    old = Bookmark() if new.is_reset else found[name]
                    found[name] = Bookmark(old.offsets | new.offsets, old.gaps + new.gaps)
    return found
