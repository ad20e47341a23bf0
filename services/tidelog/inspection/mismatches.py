"""Whether a position in the tables belongs to this log."""

from collections.abc import Mapping
from enum import Enum
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from tidelog.log.port import Isolation, Record, TopicPartition
from tidelog.log.tail import bounds_of, first_records
from tidelog_projections.tables.position import Mark

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_projections.projection import Projection

_DIGEST_BYTES: Final = 16
_COMPARE_SECONDS: Final = 60.0


class Mismatch(Enum):
    """What the log has at the offset of the record that was read."""

    OTHER_RECORD = "another record than the one that was read there"
    NO_RECORD = "no record, where one was read"


def mark_of(record: Record) -> Mark:
    """The offset and digest of a record. Other logs have the same offsets, but with other records."""
    return Mark(record.offset, blake2b(record.value or b"", digest_size=_DIGEST_BYTES).digest())


async def is_of_another_log(projection: Projection, log: Log, topics: Topics) -> bool:
    """Whether the tables were filled from another log. Raises the errors of `find_mismatches`."""
    return any((await foreign_partitions(projection, log, topics)).values())


async def foreign_partitions(projection: Projection, log: Log, topics: Topics) -> dict[int, bool]:
    """Whether each partition of the tables was filled from another log, as far as that is known."""
    count = await log.partitions(topics.transitions)
    found: dict[int, bool] = {}
    marks: dict[TopicPartition, Mark] = {}
    for number, position in (await projection.positions()).items():
        tp = TopicPartition(topics.transitions, number)
        if number >= count or position.next_offset > await log.end_offset(tp, Isolation.UNCOMMITTED):
            found[number] = True
        elif position.last is not None and position.last.offset >= await log.start_offset(tp):
            marks[tp] = position.last
    mismatches = await find_mismatches(log, marks, timeout=_COMPARE_SECONDS)
    return found | {tp.partition: tp in mismatches for tp in marks}


async def find_mismatches(
    log: Log, marks: Mapping[TopicPartition, Mark], *, timeout: float
) -> dict[TopicPartition, Mismatch]:
    """The partitions in which the log does not hold the marked record.

    Partitions whose marked record was deleted by retention are skipped.

    Args:
        log: the log. One short read covers all partitions.
        marks: the mark of a committed record in each partition.
        timeout: the longest wait for progress, in seconds.

    Raises:
        LogUnavailable: the log does not answer in time.
        OffsetOutOfRange: retention has deleted a record just now.
        UnknownTopic: there is no such partition.
    """
    bounds = await bounds_of(log, marks)
    kept = {tp: mark for tp, mark in marks.items() if mark.offset >= bounds[tp][0]}
    spans = {tp: (mark.offset, mark.offset + 1) for tp, mark in kept.items() if mark.offset < bounds[tp][1]}
    records = await first_records(log, spans, timeout=timeout)
    return {
        tp: Mismatch.OTHER_RECORD if tp in records else Mismatch.NO_RECORD
        for tp, mark in kept.items()
        if tp not in records or mark_of(records[tp]) != mark
    }
