"""Reads the log's events once, for all streams of a monitor.

However many streams are open, there are at most two readers. The *tail* reader follows the end of the log and
keeps the newest events in memory. Streams that are further behind take turns with the *history* reader until
they have caught up. So a slow client delays nobody, and misses nothing that the log still has.
"""

import asyncio
import logging
from bisect import bisect_left
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from tidelog.log.port import LogError, LogUnavailable, Reader, Record, TopicPartition
from tidelog.monitor.security.visible import visible
from tidelog_events.jsontext import NotJson, loads
from tidelog_events.wire import WireObject, encode

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from tidelog.monitor.connections import Connections
    from tidelog.monitor.security.access import Access, Grants

_logger = logging.getLogger(__name__)

_KEPT_BYTES: Final = 8 * 1024 * 1024
"""How many bytes of the newest records stay in memory, in all partitions together."""
_BATCH_BYTES: Final = 128 * 1024
"""A batch ends with the record that reaches this size. A stream holds one while its client does not read."""
_BATCH_RECORDS: Final = 200
_READ_SECONDS: Final = 1.0


class Event:
    """A record of the log. `queue` is None if it is not an event of a queue."""

    __slots__ = ("_shown", "_text", "offset", "queue", "size", "type")

    def __init__(self, record: Record) -> None:
        self.offset = record.offset
        self._text = record.value or b""
        self.size = len(self._text)
        self._shown: tuple[Grants, bytes] | None = None
        document = self._document()
        queue, kind = document.get("queue"), document.get("type")
        self.queue = queue if isinstance(queue, str) else None
        self.type = kind if isinstance(kind, str) else None

    def _document(self) -> WireObject:
        try:
            document = loads(self._text)
        except NotJson:
            return {}
        return document if isinstance(document, dict) else {}

    def shown_to(self, access: Access) -> bytes:
        """The event as JSON, without what the user may not see. Most streams have the same scopes."""
        if self._shown is None or self._shown[0] != access.grants:
            self._shown = access.grants, encode(visible(access, self._document(), self.queue or ""))
        return self._shown[1]


@dataclass(slots=True)
class _Tail:
    """All events of a partition from the offset `start` up to `end`."""

    start: int
    end: int
    events: list[Event] = field(default_factory=list)
    size: int = 0

    def trim(self, max_bytes: int) -> None:
        """Forget the oldest events."""
        count = 0
        while self.size > max_bytes:
            self.size -= self.events[count].size
            self.start = self.events[count].offset + 1
            count += 1
        del self.events[:count]


class Feed:
    """The readers that the open streams share. After an error of the log, it ends permanently."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._tails: dict[TopicPartition, _Tail] = {}
        self._history: Reader | None = None
        self._turn = asyncio.Lock()
        self._changed = asyncio.Event()
        self.has_ended = False
        self.streams = 0
        self.task = asyncio.create_task(self._follow())

    @property
    def changed(self) -> asyncio.Event:
        """Set when there are more events than now, or when the feed ends."""
        return self._changed

    async def read(self, source: TopicPartition, offset: int) -> tuple[list[Event], int]:
        """The next events of a partition, and the offset after them. Does not wait for new ones.

        Raises:
            LogError: the feed has ended, or retention has deleted the offset.
        """
        self._check_running()
        tail = self._tails.get(source)
        if tail is None or offset >= tail.end:
            return [], offset
        if offset < tail.start:
            return await self._read_history(source, offset)
        first = bisect_left(tail.events, offset, key=attrgetter("offset"))
        events = _batch(tail.events[first : first + _BATCH_RECORDS])
        return events, tail.end if first + len(events) == len(tail.events) else events[-1].offset + 1

    async def _read_history(self, source: TopicPartition, offset: int) -> tuple[list[Event], int]:
        async with self._turn:
            self._check_running()
            if self._history is None:
                log = await self._connections.log()
                self._history = await log.reader({each: tail.end for each, tail in self._tails.items()})
                for each in self._tails:
                    self._history.pause(each)
            reader = self._history
            if reader.position(source) != offset:
                reader.seek(source, offset)
            reader.resume(source)
            try:
                records = await reader.read(max_records=_BATCH_RECORDS, timeout=_READ_SECONDS)
            finally:
                reader.pause(source)
            events = _batch(map(Event, records))
            return events, reader.position(source) if len(events) == len(records) else events[-1].offset + 1

    def _check_running(self) -> None:
        if self.has_ended:
            raise LogUnavailable("The monitor no longer reads the events of the log.")

    async def _follow(self) -> None:
        reader = None
        try:
            log, topic = await self._connections.log(), self._connections.settings.topics.transitions
            sources = [TopicPartition(topic, number) for number in range(await log.partitions(topic))]
            ends = {source: await log.end_offset(source) for source in sources}
            reader = await log.reader(ends)
            self._tails = {source: _Tail(end, end) for source, end in ends.items()}
            while True:
                self._wake()
                await self._read_tail(reader)
        except LogError as error:
            _logger.warning("The streams of events end, and their clients will connect again: %s", error)
        finally:
            self.has_ended = True
            self._wake()
            if reader is not None:
                await reader.close()
            async with self._turn:
                if self._history is not None:
                    await self._history.close()

    async def _read_tail(self, reader: Reader) -> None:
        for record in await reader.read(max_records=_BATCH_RECORDS, timeout=_READ_SECONDS):
            tail, event = self._tails[TopicPartition(record.topic, record.partition)], Event(record)
            tail.events.append(event)
            tail.size += event.size
        for source, tail in self._tails.items():
            tail.end = reader.position(source)
            tail.trim(_KEPT_BYTES // len(self._tails))

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


def _batch(events: Iterable[Event]) -> list[Event]:
    """The first events, at least one if there is any."""
    found, size = [], 0
    for event in events:
        found.append(event)
        size += event.size
        if size >= _BATCH_BYTES:
            break
    return found


class Feeds:
    """Runs one feed while any stream needs it. Belongs to one event loop."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._feed: Feed | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @contextmanager
    def share(self) -> Iterator[Feed]:
        """The feed for a stream."""
        if self._feed is None or self._feed.has_ended:
            self._feed = Feed(self._connections)
            self._tasks.add(self._feed.task)
            self._feed.task.add_done_callback(self._tasks.discard)
        feed = self._feed
        feed.streams += 1
        try:
            yield feed
        finally:
            feed.streams -= 1
            if not feed.streams:
                self._stop(feed)

    def _stop(self, feed: Feed) -> None:
        if not feed.has_ended:  # otherwise it is closing its readers
            feed.has_ended = True
            feed.task.cancel()
        if self._feed is feed:
            self._feed = None

    async def close(self) -> None:
        """Stop reading, and wait until the readers are closed."""
        if self._feed is not None:
            self._stop(self._feed)
        if self._tasks:
            await asyncio.wait(self._tasks)
