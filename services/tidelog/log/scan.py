"""Reading a partition up to a known end: for takeovers, rebuilds, and the history of a job."""

import time
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

import msgspec

from tidelog.log.port import Isolation, LogUnavailable, Record, TopicPartition
from tidelog_events.codec import Undecodable, decode_transition

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog_events.transitions import Transition

_BATCH_RECORDS: Final = 1_000
_READ_SECONDS: Final = 1.0
# Longer than TRANSACTION_SECONDS, after which the log aborts the transaction of a crashed writer.
_NO_PROGRESS_SECONDS: Final = 25.0


async def scan(
    log: Log,
    source: TopicPartition,
    end: int,
    *,
    begin: int | None = None,
    isolation: Isolation = Isolation.COMMITTED,
) -> AsyncGenerator[tuple[list[Record], int]]:
    """Yield the records of a partition in lists, each with the offset after it.

    Use `contextlib.aclosing` if you may stop before the end.

    Args:
        log: the log.
        source: the partition.
        end: the offset to stop at.
        begin: the offset to start at, or the next one that still exists. Default: the start of the partition.
        isolation: whether to leave out the records of aborted transactions.

    Raises:
        LogUnavailable: the position did not advance for 25 seconds.
        UnknownTopic: the partition does not exist.
    """
    start = await log.start_offset(source)
    first = start if begin is None else max(start, begin)
    reader = await log.reader({source: first}, isolation)
    try:
        progress = time.monotonic()
        while (before := reader.position(source)) < end:
            read = await reader.read(max_records=_BATCH_RECORDS, timeout=_READ_SECONDS)
            records = [record for record in read if record.offset < end]
            if records:
                yield records, min(reader.position(source), end)
            if reader.position(source) > before:
                progress = time.monotonic()
            elif log.traffic.seconds_left(_NO_PROGRESS_SECONDS, max(progress, reader.progressed_at())) < 0:
                raise LogUnavailable(
                    f"Reading {source.topic}[{source.partition}] at {log.address} has stopped at offset"
                    f" {before}, before its end at {end}, for {_NO_PROGRESS_SECONDS:.0f} s. An open"
                    " transaction may block it. Try again."
                )
    finally:
        await reader.close()


class UnknownEvent(msgspec.Struct):
    """An event of a type that only a later release knows."""

    sequence: int


async def scan_events(
    log: Log, source: TopicPartition, wanted: range
) -> AsyncGenerator[list[Transition | UnknownEvent]]:
    """Yield the events of a partition whose sequences are in a range, as far as the log still has them.

    Raises:
        UnknownVersion: a later release wrote an event.
        LogUnavailable, UnknownTopic: as `scan`.
    """
    if not wanted:
        return
    end = await log.end_offset(source, Isolation.UNCOMMITTED)
    begin = await _find_event(log, source, wanted[0], end)
    async with aclosing(_scan_events(log, source, begin, end)) as parts:
        async for events in parts:
            if found := [event for event in events if event.sequence in wanted]:
                yield found
            if events[-1].sequence >= wanted[-1]:
                return


async def _find_event(log: Log, source: TopicPartition, sequence: int, end: int) -> int:
    """An offset at or before an event.

    Each jump goes back by as many records as events are missing. In Kafka, transaction markers and aborted
    transactions take offsets, too, so one jump is not always enough.
    """
    start = await log.start_offset(source)
    distance = missing = 1
    while end - distance > start and missing > 0:
        async with aclosing(_scan_events(log, source, end - distance, end)) as parts:
            events: list[Transition | UnknownEvent] = await anext(parts, [])
        missing = events[0].sequence - sequence if events else 1
        if missing > 0:
            distance = max(distance + missing, 2 * distance)
    return max(end - distance, start)


async def _scan_events(
    log: Log, source: TopicPartition, begin: int, end: int
) -> AsyncGenerator[list[Transition | UnknownEvent]]:
    async with aclosing(scan(log, source, end, begin=begin)) as parts:
        async for records, _ in parts:
            if events := [event for record in records if (event := _any_event_in(record)) is not None]:
                yield events


def _any_event_in(record: Record) -> Transition | UnknownEvent | None:
    with suppress(Undecodable, msgspec.ValidationError):
        return decode_transition(record.value) or msgspec.json.decode(record.value or b"", type=UnknownEvent)
    return None


def event_in(record: Record) -> Transition | None:
    """The event in a record. None if it has none, or if this release does not know its type."""
    event = _any_event_in(record)
    return None if isinstance(event, UnknownEvent) else event


async def newest_values(log: Log, source: TopicPartition, end: int) -> dict[str, bytes]:
    """Read a compacted partition up to an offset: the newest value of each key. Raises as `scan`."""
    newest: dict[str, bytes] = {}
    async with aclosing(scan(log, source, end)) as parts:
        async for records, _ in parts:
            for record in records:
                key = (record.key or b"").decode()
                if record.value is None:
                    newest.pop(key, None)
                else:
                    newest[key] = record.value
    return newest
