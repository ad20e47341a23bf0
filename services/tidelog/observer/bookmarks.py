"""What the log remembers of an observer besides its offsets: its owner, and where to go on without them.

An observer has no offsets before its first process runs, and Kafka deletes them after a week without one. It
then continues at its *bookmark*, a record beside the dead letters. A restore copies no bookmark, because it
gives the events other offsets.
"""

import asyncio
from collections import defaultdict
from contextlib import aclosing, suppress
from typing import Final

import msgspec

from tidelog.log.port import Isolation, Log, NewRecord
from tidelog.log.scan import scan
from tidelog.log.topics import Topics, is_another, letters_partition
from tidelog.observer.errors import ForeignObserver
from tidelog.topics.groups import append_records
from tidelog.util.clock import wall_clock
from tidelog.util.shell import suggest
from tidelog_events.instants import SECOND

_KIND: Final = ("kind", b"bookmark")
_FIRST_START: Final = 7 * 86_400 * SECOND
"""An observer that is switched on later than this is no part of that deploy, and must not get its events."""


class Bookmark(msgspec.Struct, frozen=True, omit_defaults=True):
    """One record about an observer, or the sum of all of them.

    Attributes:
        offsets: committed offsets, by partition.
        first_offsets: the ends of the partitions when a worker started whose application declares it.
        first_at: when that was, in microseconds since 1970.
        owner: the name of the application that runs it. Empty after a handover to one without a name.
        is_reset: whether the earlier offsets of both kinds no longer count.
        is_handover: whether the earlier owner no longer counts. Otherwise the first one stays.
    """

    offsets: dict[int, int] = {}
    first_offsets: dict[int, int] = {}
    first_at: int = 0
    owner: str | None = None
    is_reset: bool = False
    is_handover: bool = False

    def followed_by(self, new: Bookmark) -> Bookmark:
        """The sum of this bookmark and a later one."""
        old = Bookmark() if new.is_reset else self
        owner = new.owner if new.is_handover or self.owner is None else self.owner
        first = old if old.first_at else new
        return Bookmark(old.offsets | new.offsets, first.first_offsets, first.first_at, owner)

    @property
    def next_offsets(self) -> dict[int, int]:
        """Where an observer without committed offsets continues, as far as that is known."""
        return (self.first_offsets if self.has_recent_start else {}) | self.offsets

    @property
    def has_recent_start(self) -> bool:
        """Whether `first_offsets` count."""
        return wall_clock() - self.first_at < _FIRST_START


async def write_bookmark(log: Log, topics: Topics, observer_id: str, bookmark: Bookmark) -> None:
    """Append a bookmark. Raises `LogError`."""
    value = msgspec.json.encode(bookmark)
    await append_records(log, [NewRecord(*letters_partition(topics), observer_id.encode(), value, (_KIND,))])


async def followed_topic(log: Log, topics: Topics, observer_id: str) -> tuple[str | None, str | None]:
    """Two ids of the transitions topic: the one that an observer's offsets belong to, and the current one.

    Kafka deletes a group's offsets with their topic, and the observer would then start anew and miss events.
    So the first id is stored as a note on the redrive group's offset, which belongs to another topic. An
    unknown id is None.

    Raises:
        LogUnavailable: the log does not respond.
    """
    present = (await log.topic_ids([topics.transitions])).get(topics.transitions)
    if not present:
        return None, None
    name = topics.redrive_group(observer_id)
    notes = next((group.notes for group in await log.groups(name) if group.name == name), {})
    return notes.get(letters_partition(topics)), present


class Bookmarks:
    """Reads the bookmarks of all observers. There may be many dead letters, so it reads each record once.

    With `newest`, it begins that many records before the end.
    """

    def __init__(self, log: Log, topics: Topics, *, newest: int | None = None) -> None:
        self._newest = newest
        self._log = log
        self._topics = topics
        self._sums: defaultdict[str, Bookmark] = defaultdict(Bookmark)
        self._next_offset = 0
        self._reading = asyncio.Lock()

    async def of(self, observer_id: str) -> Bookmark:
        """The sum of an observer's bookmarks up to now. Raises `LogError`."""
        async with self._reading:
            await self._read_new_records()
        return self._sums[observer_id]

    async def observer_ids(self) -> list[str]:
        """The observers that have `next_offsets`. Raises `LogError`."""
        async with self._reading:
            await self._read_new_records()
        return [name for name, each in self._sums.items() if each.next_offsets]

    async def checked(self, observer_id: str) -> Bookmark:
        """As `of`. But if the topic of the events was replaced, all of the new one is unread."""
        bookmark = await self.of(observer_id)
        if bookmark.next_offsets and is_another(*await followed_topic(self._log, self._topics, observer_id)):
            return Bookmark(dict.fromkeys(bookmark.next_offsets, 0))
        return bookmark

    async def own(self, observer_id: str, application: str | None) -> None:
        """Record that an application runs an observer, unless it has no name.

        Raises:
            ForeignObserver: another application owns the observer's id.
            LogError: the log cannot be used.
        """
        owner = (await self.of(observer_id)).owner
        if owner is None and application is not None:
            await write_bookmark(self._log, self._topics, observer_id, Bookmark(owner=application))
            owner = (await self.of(observer_id)).owner  # another one may have been quicker
        if owner not in (None, application or ""):
            command = suggest("observers hand-over", observer_id, *filter(None, [application]))
            whose = f"the application {owner!r}" if owner else "an application without a name"
            raise ForeignObserver(
                f"The observer {observer_id!r} belongs to {whose}, and two applications"
                " would each get only a part of its events. Give this observer another id. If the"
                f" application was renamed, or the observer has moved to this one, run {command}."
            )

    async def _read_new_records(self) -> None:
        tp = letters_partition(self._topics)
        # The committed end would hide the records behind the open transaction of a sink.
        end = await self._log.end_offset(tp, Isolation.UNCOMMITTED)
        if end < self._next_offset:  # the topic was replaced
            self._next_offset = 0
        if self._newest is not None:
            self._next_offset = max(self._next_offset, end - self._newest)
        if end == self._next_offset:
            return
        async with aclosing(scan(self._log, tp, end, begin=self._next_offset)) as batches:
            async for records, next_offset in batches:
                for record in (each for each in records if _KIND in each.headers):
                    with suppress(ValueError, msgspec.DecodeError):
                        name = (record.key or b"").decode()
                        new = msgspec.json.decode(record.value or b"", type=Bookmark)
                        self._sums[name] = self._sums[name].followed_by(new)
                self._next_offset = next_offset
        self._next_offset = end
