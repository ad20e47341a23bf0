"""How far readers are behind the log."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Protocol

from tidelog.log.port import Isolation, Reader, Record, TopicPartition
from tidelog.log.tail import bounds_of, first_records, newest_records
from tidelog.util.clock import gather
from tidelog_events.identity import Partition, Sequence
from tidelog_events.instants import SECOND, Instant, NotAnInstant, parse_instant
from tidelog_events.jsontext import NotJson, loads
from tidelog_projections.tables.position import ProjectionPosition

if TYPE_CHECKING:
    from tidelog.log.port import Log

FRESH_SECONDS: Final = 2.0
"""How long an operator's read waits for Postgres to catch up with the log, before it shows what there is."""
SEARCH_SECONDS: Final = 5.0
"""How long an operator's read waits for a job that Postgres lacks, while that job may be on its way."""
LOG_TIMEOUT: Final = 10.0
"""How long one search in the log may take."""


@dataclass(frozen=True, slots=True)
class PartitionLag:
    """The events of a partition that a reader has not read yet.

    Attributes:
        events: how many; an upper bound if an event's sequence cannot be read, or a transaction is open.
        oldest, newest: when the first and the last of them happened; None if unknown.
    """

    partition: int
    events: int
    oldest: Instant | None
    newest: Instant | None


async def partition_lags(
    log: Log, next_offsets: Mapping[TopicPartition, int], newest: Mapping[TopicPartition, Record]
) -> dict[TopicPartition, PartitionLag]:
    """Count the events from each offset to the newest record. Partitions without any are left out.

    Raises:
        LogUnavailable: the log does not answer.
        OffsetOutOfRange: the log does not hold such an offset.
    """
    spans = {
        tp: (offset, newest[tp].offset + 1)
        for tp, offset in next_offsets.items()
        if tp in newest and newest[tp].offset >= offset
    }
    first = await first_records(log, spans, timeout=LOG_TIMEOUT)
    return {tp: _lag(tp, next_offsets[tp], first.get(tp), newest[tp]) for tp in spans}


def _lag(tp: TopicPartition, next_offset: int, first: Record | None, newest: Record) -> PartitionLag:
    """Offsets have gaps, so this compares sequences."""
    first_sequence, oldest = sequence_and_time(first)
    last_sequence, newest_at = sequence_and_time(newest)
    if first_sequence is None or last_sequence is None:
        return PartitionLag(tp.partition, newest.offset + 1 - next_offset, oldest, newest_at)
    return PartitionLag(tp.partition, last_sequence + 1 - first_sequence, oldest, newest_at)


async def next_records(
    reader: Reader, tp: TopicPartition, end: int, max_records: int, *, timeout: float = LOG_TIMEOUT
) -> list[Record]:
    """The next records before an offset, past any gap. Empty only if there is none."""
    records: list[Record] = []
    while not records and reader.position(tp) < end:
        records = await reader.read(max_records=max_records, timeout=timeout)
    return [record for record in records if record.offset < end]


async def committed_lags(
    log: Log, committed: Mapping[TopicPartition, int], newest: Mapping[TopicPartition, Record]
) -> dict[TopicPartition, PartitionLag]:
    """The lag of a consumer group in each partition that still holds the group's next record.

    Some consumers commit the offset after the last record. On Kafka this is the offset of the transaction's
    marker. After retention has deleted both, the log starts one offset later, and nothing was missed.
    """
    offsets = {
        tp: max(start, committed[tp])
        for tp, (start, end) in (await bounds_of(log, committed)).items()
        if start - 1 <= committed[tp] <= end
    }
    lags = await partition_lags(log, offsets, newest)
    held = await held_back(log, offsets)
    found = {tp: lags.get(tp, PartitionLag(tp.partition, 0, None, None)) for tp in offsets}
    return {tp: replace(lag, events=lag.events + held.get(tp, 0)) for tp, lag in found.items()}


async def held_back(log: Log, offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """How many offsets after the given ones are in or behind an open transaction, and cannot be read yet."""

    async def count(tp: TopicPartition) -> int:
        written = await log.end_offset(tp, Isolation.UNCOMMITTED)  # first, so that no new record counts
        return max(written - max(await log.end_offset(tp), offsets[tp]), 0)

    return dict(zip(offsets, await gather(map(count, offsets)), strict=True)) if log.is_shared else {}


def sequence_and_time(record: Record | None) -> tuple[Sequence | None, Instant | None]:
    """The sequence and time of an event of any type and version; None for what cannot be read."""
    if record is None or record.value is None:
        return None, None
    try:
        event = loads(record.value)
    except NotJson:
        return None, None
    match event:
        case {"sequence": int(sequence), "at": str(at)}:
            try:
                return Sequence(sequence), parse_instant(at)
            except NotAnInstant:
                return Sequence(sequence), None
    return None, None


class HasPositions(Protocol):
    """Knows how far Postgres has read the log."""

    async def positions(self) -> dict[Partition, ProjectionPosition]:
        """The position of each partition that was read from."""
        ...


async def end_of_events(log: Log, topic: str, partition: Partition) -> int:
    """The offset that Postgres must reach to show all that has happened in a partition so far.

    It counts open transactions, since Kafka may show their replies before their events.
    """
    return await log.end_offset(TopicPartition(topic, partition), Isolation.UNCOMMITTED)


async def seconds_behind(
    log: Log, topic: str, positions: Mapping[Partition, ProjectionPosition], now: Instant
) -> float:
    """The age of the oldest event that Postgres does not have yet. 0 if it has all.

    Raises:
        LogUnavailable: the log does not answer.
        OffsetOutOfRange: the positions belong to another log, or retention has deleted the next event.
    """
    partitions = [Partition(each) for each in range(await log.partitions(topic))]
    ends = await gather(log.end_offset(TopicPartition(topic, each)) for each in partitions)
    lags = await projection_lags(
        log, topic, positions, _behind(dict(zip(partitions, ends, strict=True)), positions)
    )
    return max(0, now - min((lag.oldest or now for lag in lags), default=now)) / SECOND


async def projection_lags(
    log: Log, topic: str, positions: Mapping[Partition, ProjectionPosition], partitions: Iterable[Partition]
) -> list[PartitionLag]:
    """The lag of each of these partitions in which Postgres lacks events. Raises as `partition_lags`."""
    newest = await newest_records(
        log, [TopicPartition(topic, one) for one in partitions], timeout=LOG_TIMEOUT
    )
    offsets = {}
    for tp in newest:
        position = positions.get(Partition(tp.partition))
        offsets[tp] = await log.start_offset(tp) if position is None else position.next_offset
    return list((await partition_lags(log, offsets, newest)).values())


def _behind(
    ends: Mapping[Partition, int], positions: Mapping[Partition, ProjectionPosition]
) -> dict[Partition, int]:
    """The end offsets that Postgres has not reached."""
    return {
        partition: end
        for partition, end in ends.items()
        if (positions[partition].next_offset if partition in positions else 0) < end
    }
