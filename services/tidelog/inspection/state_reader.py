"""Reads the state of a partition from the log: its entries, and the events that they lack (docs/adr/0013).

A takeover, an observer and a rebuild all read it this way. Each keeps the entries where it needs them.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import chain
from typing import NamedTuple

from tidelog.core.changelog import Change, dirty_range
from tidelog.core.entries import POSITION_KEY
from tidelog.core.state.checkpoint import collect_deferred
from tidelog.log.port import Isolation, Log, TopicPartition
from tidelog.log.scan import scan, scan_events
from tidelog.log.topics import Topics
from tidelog_events.identity import JobId, Sequence
from tidelog_events.transitions import JobEvent


class DeferredEvents(NamedTuple):
    """The events to `replay` on the entries of jobs. `lost` counts those that the log no longer has."""

    events: list[JobEvent]
    lost: int


class StateReader:
    """Reads one partition. All methods may raise `LogError`.

    Attributes:
        state, transitions: this partition in each of the two topics.
    """

    def __init__(self, log: Log, topics: Topics, partition: int) -> None:
        self._log = log
        self.state = TopicPartition(topics.state, partition)
        self.transitions = TopicPartition(topics.transitions, partition)

    async def end(self) -> int:
        """The offset after the entries of every transaction that has begun.

        It is the uncommitted end: an open transaction holds back the committed one, and entries may become
        visible later than the events of their transaction.
        """
        return await self._log.end_offset(self.state, Isolation.UNCOMMITTED)

    async def entries(self) -> AsyncGenerator[list[Change]]:
        """Yield all entries in the order of the log, while an engine writes. The last one of a key counts.

        Compaction may meanwhile remove entries in favour of newer ones, which lie behind the end. So this
        also reads what was written during the first pass, and continues until that has included a position.
        """
        begin, end = None, await self.end()
        while begin != end:
            has_position = False
            async with aclosing(self.parts(end, begin=begin)) as parts:
                async for entries, _ in parts:
                    has_position = has_position or any(key == POSITION_KEY for key, _ in entries)
                    yield entries
            if has_position and begin is not None:
                return
            begin, end = end, await self.end()

    async def parts(self, end: int, *, begin: int | None = None) -> AsyncGenerator[tuple[list[Change], int]]:
        """Yield the entries between two offsets. Each list comes with the offset after it."""
        async with aclosing(scan(self._log, self.state, end, begin=begin)) as parts:
            async for records, offset in parts:
                yield [Change((record.key or b"").decode(), record.value) for record in records], offset

    async def deferred_events(self, position: bytes | None, last: Sequence | None = None) -> DeferredEvents:
        """Read the events that the entries of jobs lack.

        Args:
            position: the newest position entry; None if there is none.
            last: leave out the events after this one.

        Raises:
            UnreadableState, UnknownVersion: a later release wrote the position or an event.
        """
        wanted = range(0) if position is None else dirty_range(position)
        if last is not None:
            wanted = range(wanted.start, min(wanted.stop, last + 1))
        found: dict[JobId, list[JobEvent]] = {}
        count = 0
        async with aclosing(scan_events(self._log, self.transitions, wanted)) as parts:
            async for events in parts:
                count += len(events)
                for event in events:
                    if isinstance(event, JobEvent):
                        collect_deferred(found, event)
        return DeferredEvents(list(chain.from_iterable(found.values())), max(len(wanted) - count, 0))
