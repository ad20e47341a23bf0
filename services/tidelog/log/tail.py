"""Reading a few records of many partitions, such as the newest ones.

Offsets have gaps in Kafka, from transaction markers, aborted transactions and compaction. So the record
before the end offset may not exist, and the search goes back in ever larger steps.
"""

import time
from collections.abc import Callable, Collection, Mapping
from typing import Final

from tidelog.log.port import Log, LogUnavailable, Record, TopicPartition
from tidelog.util.clock import gather

_FIRST_WINDOW: Final = 8
"""The offsets before the end that are read first. One of Tidelog's transactions ends with one marker."""
_WINDOW_GROWTH: Final = 32
_READ_RECORDS: Final = 1_000
_READ_SECONDS: Final = 1.0

Spans = Mapping[TopicPartition, tuple[int, int]]
"""The first offset to read in each partition, and the offset after the last."""


async def bounds_of(log: Log, tps: Collection[TopicPartition]) -> dict[TopicPartition, tuple[int, int]]:
    """The start offset and the committed end offset of each partition, all asked for at the same time."""
    found = await gather(ask(tp) for tp in tps for ask in (log.start_offset, log.end_offset))
    return dict(zip(tps, zip(found[::2], found[1::2], strict=True), strict=True))


async def newest_records(
    log: Log,
    tps: Collection[TopicPartition],
    *,
    timeout: float,
    key: bytes | None = None,
    before: int | None = None,
) -> dict[TopicPartition, Record]:
    """Read the newest committed record of each partition. Partitions without one are left out.

    Args:
        log: the log.
        tps: the partitions.
        timeout: the longest wait for progress, in seconds.
        key: read the newest record with this key.
        before: read the newest record before this offset.

    Raises:
        LogUnavailable: the log does not respond in time.
        UnknownTopic: a partition does not exist.
    """
    found: dict[TopicPartition, Record] = {}

    def take(tp: TopicPartition, record: Record) -> None:
        if key is None or record.key == key:
            found[tp] = record

    window = _FIRST_WINDOW
    bounds = await bounds_of(log, tps)
    if before is not None:
        bounds = {tp: (start, before) for tp, (start, _) in bounds.items()}
    while True:
        # The window ends where the last one began, since that had no matching records.
        sought = {tp: max(start, end - window) for tp, (start, end) in bounds.items() if tp not in found}
        spans = {tp: (begin, bounds[tp][1]) for tp, begin in sought.items() if begin < bounds[tp][1]}
        if not spans:
            return found
        await read_spans(log, spans, take, timeout=timeout)
        # A partition without any matching record is done once the window reaches its start.
        bounds = {tp: (bounds[tp][0], begin) for tp, (begin, _) in spans.items()}
        window *= _WINDOW_GROWTH


async def first_records(log: Log, spans: Spans, *, timeout: float) -> dict[TopicPartition, Record]:
    """The first committed record of each span that has one. Raises as `read_spans`."""
    records = await gather(log.look_up(tp, begin) for tp, (begin, _) in spans.items())
    found = {tp: record for tp, record in zip(spans, records, strict=True) if record is not None}
    await read_spans(log, spans, found.setdefault, timeout=timeout, done=found, max_records=len(spans))
    return found


async def read_spans(
    log: Log,
    spans: Spans,
    take: Callable[[TopicPartition, Record], object],
    *,
    timeout: float,
    done: Collection[TopicPartition] = (),
    max_records: int = _READ_RECORDS,
    on_end: Callable[[TopicPartition], None] = lambda _: None,
) -> None:
    """Pass the records of all spans to `take`, with one reader. A span ends early once it is in `done`.

    Raises:
        LogUnavailable: there was no progress for `timeout` seconds.
        OffsetOutOfRange: the log does not hold the beginning of a span.
    """
    left = {tp: begin for tp, (begin, end) in spans.items() if begin < end and tp not in done}
    if not left:
        return
    reader, since = await log.reader(dict(left)), time.monotonic()
    try:
        while left:
            if (seconds := log.traffic.seconds_left(timeout, max(since, reader.progressed_at()))) <= 0:
                raise LogUnavailable(f"The log did not return records of {len(left)} partitions in time.")
            for record in await reader.read(max_records=max_records, timeout=min(seconds, _READ_SECONDS)):
                if record.offset < spans[tp := TopicPartition(record.topic, record.partition)][1]:
                    take(tp, record)
            for tp in [tp for tp, offset in left.items() if reader.position(tp) > offset]:
                left[tp], since = reader.position(tp), time.monotonic()
                if tp in done or left[tp] >= spans[tp][1]:
                    del left[tp]
                    on_end(tp)
                    reader.pause(tp)  # the rest of the partition may be long
    finally:
        await reader.close()
