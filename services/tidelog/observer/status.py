"""The lag and dead letters of all observers that have run on a log, whichever process runs them."""

import asyncio
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from tidelog.inspection.lag import PartitionLag, committed_lags, held_back
from tidelog.log.port import GroupDescription, Isolation, Log, LogError, TopicPartition, UnknownTopic
from tidelog.log.scan import scan
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.observer.bookmarks import Bookmarks
from tidelog.observer.dead_letters import MAX_LETTERS, open_letters
from tidelog.observer.errors import ObserverRunning, UnknownObserver
from tidelog.topics.groups import SINK, SOURCE, FollowedTopic, Halt, followed_topics, source_topic
from tidelog.util.clock import gather, wall_clock
from tidelog.util.formatting import plural
from tidelog.util.together import both
from tidelog_events.instants import SECOND, Instant

_READ_SECONDS: Final = 10.0
_AT_ONCE: Final = 4
"""How many observers are asked about at the same time. Each one may need a reader."""


@dataclass(frozen=True, slots=True)
class PartitionPosition:
    """The position of an observer in a partition.

    Attributes:
        next_offset: the committed offset. None before the first commit.
        events: how many events are not resolved yet. An upper bound if their numbers cannot be read.
        oldest: the time of the first of them. None if there are none, or if it cannot be read.
        is_in_log: False if the log no longer has the next event. Then the observer has stopped here.
        failing: why the next event has failed so far. After a crash it stays until a process takes over.
    """

    partition: int
    next_offset: int | None
    events: int
    oldest: Instant | None
    is_in_log: bool = True
    failing: str | None = None


@dataclass(frozen=True, slots=True)
class ObserverStatus:
    """The state of an observer.

    Attributes:
        members: how many processes run it.
        positions: one for each partition.
        dead_letters: how many letters were not redriven, up to `dead_letters.MAX_LETTERS`.
        last_error: the error of the newest of them.
        note: why a source or a sink does not advance, or why an observer has lost its position; see `Halt`.
    """

    observer_id: str
    members: int
    positions: tuple[PartitionPosition, ...]
    dead_letters: int
    last_error: str | None
    note: str | None = None

    @property
    def events(self) -> int:
        """How many events are not resolved yet."""
        return sum(position.events for position in self.positions)

    @property
    def lost(self) -> tuple[int, ...]:
        """The partitions in which it has stopped, because the log no longer has the next event."""
        return tuple(position.partition for position in self.positions if not position.is_in_log)

    @property
    def failing(self) -> tuple[PartitionPosition, ...]:
        """The partitions whose next event has failed and is being retried."""
        return tuple(position for position in self.positions if position.failing is not None)

    @property
    def error(self) -> str | None:
        """Why it fails now, or else the error of its newest dead letter."""
        return next((position.failing for position in self.failing), self.last_error)

    def lag_seconds(self, now: Instant) -> float:
        """The age of the oldest unresolved event. 0 if there are none."""
        oldest = [position.oldest for position in self.positions if position.oldest is not None]
        return max(0.0, (now - min(oldest)) / SECOND) if oldest else 0.0


async def consumer_group(log: Log, topics: Topics, observer_id: str) -> GroupDescription:
    """The consumer group of an observer.

    Raises:
        UnknownObserver: no observer with that id has run on this log.
        LogUnavailable: the log does not respond.
    """
    name = topics.observer_group(observer_id)
    for group in await log.groups(name):
        if group.name == name:
            return group
    if observer_id.startswith((SOURCE, SINK)) and observer_id in await followed_topics(log, topics):
        return _without_offsets(name)
    if offsets := (await Bookmarks(log, topics).checked(observer_id)).next_offsets:
        return _as_bookmarked(topics, observer_id, offsets)
    raise UnknownObserver(
        f"There is no observer {observer_id!r}: it has never run here, or it was deleted with `tidelog "
        "observers forget`. `tidelog observers` lists all."
    )


def _without_offsets(name: str) -> GroupDescription:
    """An empty consumer group. Kafka has no group for a source whose topic is missing."""
    return GroupDescription(name, is_stable=True, members=(), committed={})


def _as_bookmarked(topics: Topics, observer_id: str, offsets: Mapping[int, int]) -> GroupDescription:
    """Stands for the group of an observer that has yet to run, or whose offsets Kafka has deleted."""
    committed = {TopicPartition(topics.transitions, number): offset for number, offset in offsets.items()}
    return GroupDescription(
        topics.observer_group(observer_id), is_stable=True, members=(), committed=committed
    )


async def stopped_group(log: Log, topics: Topics, observer_id: str) -> GroupDescription:
    """The consumer group of an observer, if no process runs it.

    Raises:
        UnknownObserver: no observer with that id has run on this log.
        ObserverRunning: a process runs it.
        LogUnavailable: the log does not respond.
    """
    group = await consumer_group(log, topics, observer_id)
    if group.members:
        raise ObserverRunning(
            f"The observer {observer_id!r} runs in {plural(len(group.members), 'process', 'processes')}. "
            "Stop it first. A killed process still counts for some seconds."
        )
    return group


async def observer_statuses(log: Log, topics: Topics) -> list[ObserverStatus]:
    """The status of all observers that have a position on this log, sorted by id.

    Raises:
        LogUnavailable: the log does not respond.
        UnknownTopic: there are no topics yet.
    """
    groups = {
        group.name.removeprefix(topics.observer_groups): group
        for group in await log.groups(topics.observer_groups)
    }
    followed = await followed_topics(log, topics, MAX_LETTERS) if log.is_shared else {}
    groups = {name: _without_offsets(name) for name in followed} | groups
    bookmarks = Bookmarks(log, topics, newest=MAX_LETTERS)
    for name in await bookmarks.observer_ids():
        if name not in groups or not (groups[name].committed or groups[name].members):
            groups[name] = _as_bookmarked(topics, name, (await bookmarks.checked(name)).next_offsets)
    if not groups:
        return []
    observers = [name for name in groups if not name.startswith((SOURCE, SINK))]
    count = await log.partitions(topics.transitions)
    tps = [TopicPartition(topics.transitions, partition) for partition in range(count)]
    letters, newest = await both(
        open_letters(log, topics, observers), newest_records(log, tps, timeout=_READ_SECONDS)
    )
    places, one_source = asyncio.Semaphore(_AT_ONCE), asyncio.Lock()

    async def status(observer_id: str, group: GroupDescription) -> ObserverStatus:
        if observer_id.startswith(SOURCE):
            async with one_source:  # it opens a reader for each partition
                return await _source_status(log, observer_id, group, followed.get(observer_id))
        async with places:
            committed = {tp: group.committed[tp] for tp in tps if tp in group.committed}
            lags = await committed_lags(log, committed, newest)
        positions = tuple(_position(group, tp, lags.get(tp)) for tp in tps)
        if observer_id.startswith(SINK):
            note = next(iter(group.notes.values()), None)
            return ObserverStatus(observer_id, len(group.members), positions, 0, note, note)
        own = letters[observer_id]
        last_error = own[-1][1].error if own else None
        note = next(filter(Halt.EXPIRED.cause_in, group.notes.values()), None)
        return ObserverStatus(observer_id, len(group.members), positions, len(own), last_error, note)

    return await gather(status(*each) for each in sorted(groups.items()))


async def _source_status(
    log: Log, observer_id: str, group: GroupDescription, followed: FollowedTopic | None
) -> ObserverStatus:
    """The status of a source, whose topic does not belong to Tidelog.

    A missing or forbidden topic is reported in a note, because an error would hide the other observers.
    """
    topic, positions = source_topic(group, followed), []
    note = min((note for tp, note in group.notes.items() if tp.topic == topic), default=None)
    try:
        tps = [TopicPartition(topic, number) for number in range(await log.partitions(topic))]
        positions = await gather(_source_position(log, tp, group.committed.get(tp)) for tp in tps)
    except UnknownTopic:
        note = Halt.UNSEEN.note(f"its topic {topic} does not exist")
    except LogError as error:
        if not error.is_denied:
            raise
        note = note or Halt.UNSEEN.note(f"this user may not describe its topic {topic}")
    return ObserverStatus(observer_id, len(group.members), tuple(positions), 0, note, note)


async def _source_position(log: Log, tp: TopicPartition, committed: int | None) -> PartitionPosition:
    start, end = await log.start_offset(tp), await log.end_offset(tp)
    offset = start if committed is None else committed
    if not start <= offset <= await log.end_offset(tp, Isolation.UNCOMMITTED):
        return PartitionPosition(tp.partition, committed, 0, None, is_in_log=False)
    held = (await held_back(log, {tp: offset})).get(tp, 0)
    if offset >= end:
        return PartitionPosition(tp.partition, committed, held, None)
    oldest: Instant | None = None
    try:
        async with aclosing(scan(log, tp, end, begin=offset)) as batches:
            records, _ = await anext(batches, ([], end))
    except Exception:  # noqa: BLE001  operators may lack access to the records, and the source reports damage
        oldest = None
    else:
        if not records:  # only the markers of transactions are left
            return PartitionPosition(tp.partition, committed, held, None)
        # Producers choose the timestamp, so it may be invalid or in the future.
        if 0 < (written := 1_000 * (records[0].written_at or 0)) <= wall_clock():
            oldest = Instant(written)
    return PartitionPosition(tp.partition, committed, end - offset + held, oldest)


def _position(group: GroupDescription, tp: TopicPartition, left: PartitionLag | None) -> PartitionPosition:
    committed = group.committed.get(tp)
    if committed is None:
        return PartitionPosition(tp.partition, None, 0, None)
    if left is None:
        return PartitionPosition(tp.partition, committed, 0, None, is_in_log=False)
    failing = group.notes.get(tp) if left.events else None
    return PartitionPosition(tp.partition, committed, left.events, left.oldest, failing=failing)
