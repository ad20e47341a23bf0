"""Turns records of the transitions topic into entries of a batch, and rejects those that are invalid."""

from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, TypeAlias

from tidelog.inspection.mismatches import mark_of
from tidelog.log.port import TopicPartition
from tidelog.log.scan import scan
from tidelog_events.codec import Undecodable, decode_transition
from tidelog_events.identity import Partition, Sequence
from tidelog_events.jsontext import NotJson, loads
from tidelog_events.transitions import JobTransition
from tidelog_projections.errors import Unstorable
from tidelog_projections.tables.position import (
    EventBatch,
    LogEntry,
    LoggedEvent,
    ProjectionPosition,
    SkippedRecord,
)

if TYPE_CHECKING:
    from tidelog.log.port import Log, Record

Apply: TypeAlias = Callable[[EventBatch], Awaitable[ProjectionPosition]]
"""Writes a batch to Postgres, atomically. Returns the position after it."""


def entry_of(record: Record) -> LogEntry:
    """Decode a record. It is rejected if it is invalid, and skipped if this release does not know its type.

    Raises:
        UnknownVersion: only a later release can read the event.
    """
    try:
        event = decode_transition(record.value)
    except Undecodable as error:
        return _rejected(record, str(error))
    if event is None:
        return SkippedRecord(record.offset, _sequence_of(record))
    if event.partition != record.partition:
        return _rejected(record, f"an event of partition {event.partition} in partition {record.partition}")
    return LoggedEvent(record.offset, event)


def _rejected(record: Record, reason: str) -> SkippedRecord:
    return SkippedRecord(record.offset, _sequence_of(record), reason, record.value)


def _sequence_of(record: Record) -> Sequence | None:
    try:
        match loads(record.value or b""):
            case {"sequence": int(sequence), "partition": int(partition)} if partition == record.partition:
                return Sequence(sequence)
    except NotJson:
        pass
    return None


async def store(
    apply: Apply, partition: Partition, records: list[Record], entries: list[LogEntry], next_offset: int
) -> tuple[ProjectionPosition, list[SkippedRecord]]:
    """Write consecutive records of a partition. Returns the position after them, and the rejected ones.

    If Postgres cannot store an event, it is found by bisection and rejected.

    Args:
        apply: writes a batch.
        partition: the partition.
        records: the records.
        entries: what `entry_of` returned for them.
        next_offset: where to continue reading.
    """
    last = mark_of(records[-1]) if records else None
    try:
        position = await apply(EventBatch(partition, entries, next_offset, last))
    except Unstorable as error:
        if len(entries) > 1:
            half = len(entries) // 2
            _, first = await store(apply, partition, records[:half], entries[:half], records[half].offset)
            position, second = await store(apply, partition, records[half:], entries[half:], next_offset)
            return position, first + second
        entries = [_rejected(records[0], str(error))]
        position = await apply(EventBatch(partition, entries, next_offset, last))
    rejected = [entry for entry in entries if isinstance(entry, SkippedRecord) and entry.reason is not None]
    return position, rejected


async def has_had_jobs(log: Log, transitions: str) -> bool:
    """Whether the log has an event of a job, or may have had one that retention has deleted."""
    for partition in range(await log.partitions(transitions)):
        source = TopicPartition(transitions, partition)
        if await log.start_offset(source):
            return True
        async with aclosing(scan(log, source, await log.end_offset(source))) as batches:
            async for records, _ in batches:
                events = (entry.event for entry in map(entry_of, records) if isinstance(entry, LoggedEvent))
                if any(isinstance(event, JobTransition) for event in events):
                    return True
    return False
