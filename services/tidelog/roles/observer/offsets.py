"""The committed offsets of an observer: where it starts the first time, and how to reset or delete them."""

import time
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Final, Literal

from tidelog.log.port import GroupInUse, Log, LogUnavailable, Member, TopicPartition
from tidelog.log.topics import Topics, is_another, letters_partition
from tidelog.observer.bookmarks import Bookmark, followed_topic, write_bookmark
from tidelog.observer.errors import ObserverRunning, OffsetNotInLog
from tidelog.observer.status import stopped_group
from tidelog.topics.groups import (
    RESTORED,
    SINK,
    SOURCE,
    FollowedTopic,
    Halt,
    follow,
    followed_topics,
    source_topic,
)
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND, from_datetime

if TYPE_CHECKING:
    from tidelog.observer.definition import Start

_ASSIGN_SECONDS: Final = 30.0
_COMMIT_SECONDS: Final = 10.0


async def start_offsets(log: Log, topic: str, start: Start) -> dict[int, int]:
    """Where an observer starts if it has never run, by partition.

    Raises:
        LogUnavailable: the log does not respond.
    """
    tps = [TopicPartition(topic, partition) for partition in range(await log.partitions(topic))]
    if start == "beginning":
        return {tp.partition: await log.start_offset(tp) for tp in tps}
    if start == "now":
        return {tp.partition: await log.end_offset(tp) for tp in tps}
    return {tp.partition: await log.offset_at(tp, from_datetime(start) / SECOND) for tp in tps}


async def note_first_starts(log: Log, topics: Topics, observer_ids: Collection[str]) -> None:
    """Let those of these observers that have no offsets start here, if nothing earlier is noted for them.

    Raises:
        LogError: the log does not respond, or this process lacks a right.
    """
    known = {group.name for group in await log.groups(topics.observer_groups) if group.committed}
    if new := [each for each in observer_ids if topics.observer_group(each) not in known]:
        ends = await start_offsets(log, topics.transitions, "now")
        bookmark = Bookmark(first_offsets=ends, first_at=int(wall_clock()))
        for observer_id in new:
            await write_bookmark(log, topics, observer_id, bookmark)


async def _follow_present_topic(log: Log, topics: Topics, observer_id: str) -> None:
    known, present = await followed_topic(log, topics, observer_id)
    if present is None or not is_another(known, present):
        return
    letters = letters_partition(topics)
    member = await log.join(topics.redrive_group(observer_id), letters.topic)
    try:
        await _own_all_partitions(member, observer_id, 1)
        offsets = {letters.partition: await member.committed(letters.partition) or 0}
        await member.commit(offsets, timeout=_COMMIT_SECONDS, notes={letters.partition: present})
    finally:
        await member.close()


async def reset_offsets(
    log: Log, topics: Topics, observer_id: str, start: Start | Literal["retained"]
) -> dict[int, int]:
    """Set where a stopped observer resumes. Returns the new offsets by partition.

    `retained` moves only the partitions whose next record is gone, to their oldest one.

    Raises:
        UnknownObserver: no observer with that id has run on this log.
        ObserverRunning: a process runs it. If it was started during the reset, some offsets may be set.
        LogUnavailable: the log does not respond.
    """
    group = await stopped_group(log, topics, observer_id)
    known = (await followed_topics(log, topics)).get(observer_id) if observer_id.startswith(SOURCE) else None
    topic = source_topic(group, known) if observer_id.startswith(SOURCE) else topics.transitions
    is_adrift = (known is not None and known.id == RESTORED) or any(
        map(Halt.EXPIRED.cause_in, group.notes.values())
    )
    if start == "retained" and is_adrift:
        raise OffsetNotInLog(
            f"{observer_id} does not know where it was, so choose a time. Nothing was changed."
        )
    offsets = await start_offsets(log, topic, "beginning" if start == "retained" else start)
    for tp, offset in group.committed.items() if start == "retained" else ():
        if tp.topic == topic and offsets[tp.partition] <= offset <= await log.end_offset(tp):
            offsets[tp.partition] = offset
    await set_offsets(log, topics, observer_id, offsets, topic)
    if observer_id.startswith((SOURCE, SINK)):
        topic_id = (await log.topic_ids([topic])).get(topic)
        await follow(log, topics, observer_id, FollowedTopic(topic, topic_id, known.queue if known else ""))
    else:
        await write_bookmark(log, topics, observer_id, Bookmark(offsets, is_reset=True))
    return offsets


async def set_offsets(
    log: Log, topics: Topics, observer_id: str, offsets: Mapping[int, int], topic: str | None = None
) -> None:
    """Commit the offsets of all partitions of an observer. Raises `ObserverRunning`, `LogUnavailable`."""
    member = await log.join(topics.observer_group(observer_id), topic or topics.transitions)
    try:
        await _own_all_partitions(member, observer_id, len(offsets))
        await member.commit(offsets, timeout=_COMMIT_SECONDS)
        # A commit silently skips partitions that were reassigned to a process that has just joined.
        if any([await member.committed(partition) != offset for partition, offset in offsets.items()]):
            raise ObserverRunning(
                f"The observer {observer_id!r} was started during the reset, so some partitions keep their "
                "old offsets. Stop it and repeat the command."
            )
    finally:
        await member.close()
    await _follow_present_topic(log, topics, observer_id)


async def delete_offsets(log: Log, topics: Topics, observer_id: str) -> None:
    """Delete the consumer group of an observer. If it runs again, it starts at its declared start.

    Any application may then use its id. Its dead letters stay, and so does its redrive group: without it,
    redriven letters would be open again.

    Raises:
        UnknownObserver: no observer with that id has run on this log, or it was deleted before.
        ObserverRunning: a process runs it. Nothing was deleted.
        LogUnavailable: the log does not respond. The group may be deleted.
    """
    group = await stopped_group(log, topics, observer_id)
    try:
        await log.delete_group(group.name)
    except GroupInUse:
        raise ObserverRunning(
            f"The observer {observer_id!r} has just been started, so nothing was deleted. Stop it first."
        ) from None
    if observer_id.startswith((SOURCE, SINK)):
        await follow(log, topics, observer_id, None)
    else:
        await write_bookmark(log, topics, observer_id, Bookmark(is_reset=True, is_handover=True))
    await _follow_present_topic(log, topics, observer_id)


async def _own_all_partitions(member: Member, observer_id: str, count: int) -> None:
    """Wait until this member owns all partitions: only the owner of a partition may commit."""
    deadline = time.monotonic() + _ASSIGN_SECONDS
    while len(member.assignment) < count:
        if time.monotonic() > deadline:
            raise LogUnavailable(
                f"The consumer group of observer {observer_id!r} did not assign all partitions within "
                f"{_ASSIGN_SECONDS:.0f} s. If one of its processes has just started, stop it and try again."
            )
        await member.changed(timeout=1.0)
