"""Copies partitions from one log to another, and compares what arrived with what was read."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import aclosing
from dataclasses import replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from tidelog.core.changelog import InputPositions, positions_in, relocate
from tidelog.inspection.origin import current_origin
from tidelog.log.port import Isolation, Log, NewRecord, Record, TopicPartition, record_size
from tidelog.log.postgres.moving import Forwarded
from tidelog.log.scan import newest_values, scan
from tidelog_events.errors import TidelogError
from tidelog_events.identity import Partition

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidelog.log.port import Producer, TopicSpec
    from tidelog.log.topics import Topics

APPEND_SECONDS: Final = 15.0
_MAX_APPEND_BYTES: Final = 8 * 1024 * 1024
_RECORD_OVERHEAD: Final = 100


class MoveRefused(TidelogError):
    """The log cannot move. The engines continue on the old one."""


async def create_for_copy(
    source: Log, old: Topics, target: Log, new: Topics, specs: Iterable[TopicSpec]
) -> None:
    """Create all topics except `replies`, for which engines wait. The history keeps its retention."""
    found = await source.describe_topics(old.history)
    kept = {name: found[was] for was, name in zip(old.history, new.history, strict=True) if was in found}
    await target.create_topics(
        [
            replace(spec, retention_seconds=kept[spec.name].retention_seconds) if spec.name in kept else spec
            for spec in specs
            if spec.name != new.replies
        ]
    )


class PartitionCopy:
    """Copies a partition from its start, so that each record keeps its offset.

    The copy is always a prefix of the original. So after a crash, the next attempt continues where the
    copy ends.
    """

    def __init__(self, source: Log, target: Log, tp: TopicPartition) -> None:
        self._source = source
        self._target = target
        self.tp = tp
        self._digests = blake2b(), blake2b()
        self.end = 0

    async def copy_to(self, end: int, producer: Producer, progress: Callable[[int], None]) -> None:
        """Copy up to an offset, and check the copy.

        Raises:
            MoveRefused: the partition of the target has other records.
        """
        if await self._source.start_offset(self.tp):
            raise MoveRefused(
                f"The first records of {self.tp.topic}[{self.tp.partition}] were deleted from"
                f" {self._source.address}, so the others would get new offsets in Kafka."
            )
        original, copy = self._digests
        existing = await self._target.end_offset(self.tp, Isolation.UNCOMMITTED)
        async with aclosing(scan(self._source, self.tp, end, begin=self.end)) as batches:
            async for records, _ in batches:
                _add(original, records)
                missing = [copy_of(record) for record in records if record.offset >= existing]
                await producer.append(missing, timeout=APPEND_SECONDS)
                progress(len(records))
        if await self._target.end_offset(self.tp, Isolation.UNCOMMITTED) == end:
            async with aclosing(scan(self._target, self.tp, end, begin=self.end)) as batches:
                async for records, _ in batches:
                    _add(copy, records)
        if original.digest() != copy.digest():
            raise _differs(self._target, self.tp)
        self.end = end


async def copy_state(source: Log, target: Log, topics: Topics, partition: Partition) -> Forwarded:
    """Copy the state of a partition, and the input that its engine has not read. No engine may be running.

    Each call appends that input again and lets the state point to it, so an earlier attempt does no harm.

    Returns how far the commands are copied.

    Raises:
        MoveRefused: another process writes to the target.
        UnreadableState: a later release wrote the state.
    """
    tp = TopicPartition(topics.state, partition)
    entries = await newest_values(source, tp, await source.end_offset(tp))
    saved = positions_in(entries) or InputPositions(0, 0)
    # An engine that was started on the new log too early is fenced here, or fences this writer.
    writer = await target.writer(topics.transactional_id(partition))
    try:
        links, _ = await _copy_input(source, target, TopicPartition(topics.links, partition), saved.links)
        tp_commands = TopicPartition(topics.commands, partition)
        commands, copied_to = await _copy_input(source, target, tp_commands, saved.commands)
        origin = await current_origin(target, topics, await source.partitions(topics.commands))
        positions = InputPositions(commands, links, origin=origin)
        wanted = relocate(entries, positions, await target.end_offset(tp_commands))
        found = await newest_values(target, tp, await target.end_offset(tp, Isolation.UNCOMMITTED))
        changes = [
            NewRecord(*tp, key.encode(), wanted.get(key))
            for key in (found | wanted)
            if found.get(key) != wanted.get(key)
        ]
        for chunk in chunks(changes):
            await writer.append(chunk, timeout=APPEND_SECONDS)
    finally:
        await writer.close()
    if await newest_values(target, tp, await target.end_offset(tp, Isolation.UNCOMMITTED)) != wanted:
        raise _differs(target, tp)
    return Forwarded(copied_to, await target.end_offset(tp_commands))


async def _copy_input(source: Log, target: Log, tp: TopicPartition, saved: int) -> tuple[int, int]:
    """Copy what is unread. Returns where it begins in the new log, and where it ends in the old one."""
    end = await source.end_offset(tp)
    begin = await target.end_offset(tp, Isolation.UNCOMMITTED)
    original, copy = blake2b(), blake2b()
    producer = await target.producer()
    try:
        async with aclosing(scan(source, tp, end, begin=saved)) as batches:
            async for records, _ in batches:
                _add(original, [record._replace(offset=0) for record in records])
                await producer.append([copy_of(record) for record in records], timeout=APPEND_SECONDS)
    finally:
        await producer.close()
    async with aclosing(scan(target, tp, await target.end_offset(tp), begin=begin)) as batches:
        async for records, _ in batches:
            _add(copy, [record._replace(offset=0) for record in records])
    if original.digest() != copy.digest():
        raise _differs(target, tp)
    return begin, end


def chunks(records: Iterable[NewRecord]) -> Iterator[list[NewRecord]]:
    """Split records into appends that end long before their timeout."""
    chunk: list[NewRecord] = []
    size = 0
    for record in records:
        chunk.append(record)
        size += record_size(record.key, record.value, record.headers) + _RECORD_OVERHEAD
        if size >= _MAX_APPEND_BYTES:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


def _differs(target: Log, tp: TopicPartition) -> MoveRefused:
    return MoveRefused(
        f"{tp.topic}[{tp.partition}] at {target.address} has other records than the old log: another process"
        f" writes to it, or it had records before. Stop everything that uses {target.address}, delete its"
        " topics with this prefix, and try again."
    )


def _add(digest: blake2b, records: Iterable[Record]) -> None:
    for record in records:
        digest.update(repr(record[2:6]).encode())


def copy_of(record: Record) -> NewRecord:
    """A copy of a record, to append to the same partition of another log."""
    return NewRecord(record.topic, record.partition, record.key, record.value, record.headers)
