"""Copies partitions from one log to another, and compares what arrived with what was read."""

from array import array
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import aclosing
from dataclasses import replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from tidelog.log.link_headers import after_commands, commands_before
from tidelog.log.port import Isolation, Log, NewRecord, Record, TopicPartition, record_size
from tidelog.log.scan import scan
from tidelog.log.topics import topic_retention
from tidelog_events.errors import TidelogError

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidelog.log.port import Producer, TopicSpec, Writer
    from tidelog.log.topics import Topics

APPEND_SECONDS: Final = 15.0
_MAX_APPEND_BYTES: Final = 8 * 1024 * 1024
_RECORD_OVERHEAD: Final = 100


class MoveRefused(TidelogError):
    """The log cannot move. The engines continue on the old one."""


async def create_for_copy(
    source: Log, old: Topics, target: Log, new: Topics, specs: Iterable[TopicSpec], fallback: float | None
) -> None:
    """Create all topics except `replies`, for which engines wait.

    The history keeps its retention. If the target refuses that, it gets the `fallback`, if there is one.
    """
    found = await source.describe_topics(old.history)
    wanted = {spec.name: spec for spec in specs if spec.name != new.replies}
    fallbacks = () if fallback is None else (topic_retention(fallback),)
    for was, name in zip(old.history, new.history, strict=True):
        kept = found[was].retention_seconds if was in found else None
        wanted[name] = replace(wanted[name], retention_seconds=kept, fallback_retentions=fallbacks)
    await target.create_topics(list(wanted.values()))


class PartitionCopy:
    """Copies a partition from its start, so that each record keeps its offset.

    The copy is always a prefix of the original. So after a crash, the next attempt continues where the
    copy ends.
    """

    def __init__(self, source: Log, target: Log, tp: TopicPartition) -> None:
        self._source = source
        self._target = target
        self.tp = tp
        self.end = 0

    async def resume(self) -> bool:
        """Continue at the end of the target. Returns False if the target is not a prefix of the original."""
        self.end = await self._target.end_offset(self.tp, Isolation.UNCOMMITTED)
        return self.end <= await self._source.end_offset(self.tp) and (
            await _digest(self._source, self.tp, 0, self.end)
            == await _digest(self._target, self.tp, 0, self.end)
        )

    async def copy_to(self, end: int, producer: Producer, progress: Callable[[int], None]) -> None:
        """Copy up to an offset, and check the copy. Raises `MoveRefused` if another process writes there."""
        original = blake2b()
        if await self._target.end_offset(self.tp, Isolation.UNCOMMITTED) != self.end:
            raise differs(self._target, self.tp)
        async with aclosing(scan(self._source, self.tp, end, begin=self.end)) as batches:
            async for records, _ in batches:
                _add(original, records)
                await producer.append([copy_of(record) for record in records], timeout=APPEND_SECONDS)
                progress(len(records))
        copied = await self._target.end_offset(self.tp, Isolation.UNCOMMITTED)
        if copied != end or original.digest() != await _digest(self._target, self.tp, self.end, end):
            raise differs(self._target, self.tp)
        self.end = end


async def copy_input(
    source: Log,
    target: Log,
    writer: Writer,
    tp: TopicPartition,
    saved: int,
    change: Callable[[NewRecord], NewRecord] = lambda record: record,
) -> tuple[int, int]:
    """Copy what is unread. Returns where it begins in the new log, and where it ends in the old one."""
    end = await source.end_offset(tp)
    begin = await target.end_offset(tp, Isolation.UNCOMMITTED)
    original = blake2b()
    async with aclosing(scan(source, tp, end, begin=saved)) as batches:
        async for records, _ in batches:
            copies = [change(copy_of(record)) for record in records]
            _add(original, copies)
            for chunk in chunks(copies):
                await writer.append(chunk, timeout=APPEND_SECONDS)
    copied = await target.end_offset(tp, Isolation.UNCOMMITTED)
    if original.digest() != await _digest(target, tp, begin, copied):
        raise differs(target, tp)
    return begin, end


async def link_placer(
    target: Log, commands: TopicPartition, saved: int, begin: int
) -> Callable[[NewRecord], NewRecord]:
    """A function that keeps a link behind the same commands, whose copies have other offsets.

    The commands from the offset `saved` on were copied to `begin`. In Postgres, their offsets had no gaps.
    """
    ends = array("q", [0])
    async for record in records_of(target, commands, begin):
        ends.append(record.offset + 1)

    def place(link: NewRecord) -> NewRecord:
        earlier = max(0, commands_before(link.headers) - saved)
        return after_commands(link, ends[min(earlier, len(ends) - 1)])

    return place


async def records_of(log: Log, tp: TopicPartition, begin: int | None = None) -> AsyncGenerator[Record]:
    """Yield a partition's committed records, or nothing if it does not exist: mirrors may lack topics."""
    topic = (await log.describe_topics([tp.topic])).get(tp.topic)
    if topic is not None and tp.partition < topic.partitions and (end := await log.end_offset(tp)):
        async with aclosing(scan(log, tp, end, begin=begin)) as parts:
            async for records, _ in parts:
                for record in records:
                    yield record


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


def differs(target: Log, tp: TopicPartition) -> MoveRefused:
    """The error for a partition that another process has written to during the copy."""
    return MoveRefused(
        f"Another process has written to {tp.topic}[{tp.partition}] at {target.address} during the copy. The"
        " source is unchanged. Stop that process, and repeat the command."
    )


async def _digest(log: Log, tp: TopicPartition, begin: int, end: int) -> bytes:
    digest = blake2b()
    if begin < end:
        async with aclosing(scan(log, tp, end, begin=begin)) as batches:
            async for records, _ in batches:
                _add(digest, records)
    return digest.digest()


def _add(digest: blake2b, records: Iterable[Record | NewRecord]) -> None:
    for record in records:
        digest.update(repr((record.key, record.value, record.headers)).encode())


def copy_of(record: Record) -> NewRecord:
    """A copy of a record, to append to the same partition of another log."""
    return NewRecord(record.topic, record.partition, record.key, record.value, record.headers)
