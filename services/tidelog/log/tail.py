"""Reading the newest records of partitions.

Offsets have gaps in Kafka, from transaction markers, aborted transactions and compaction. So the record
before the end offset may not exist, and the search goes back in ever larger steps.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from tidelog.log.port import Log, LogUnavailable, Reader, Record, TopicPartition
from tidelog.util.clock import gather

_FIRST_WINDOW: Final = 8
"""The offsets before the end that are read first. One of Tidelog's transactions ends with one marker."""
_WINDOW_GROWTH: Final = 32
_READ_RECORDS: Final = 1_000
_READ_SECONDS: Final = 1.0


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
        timeout: in seconds, for the whole search.
        key: read the newest record with this key.
        before: read the newest record before this offset.

    Raises:
        LogUnavailable: the log does not respond in time.
        UnknownTopic: a partition does not exist.
    """
    seconds_left = log.traffic.countdown(timeout)
    found: dict[TopicPartition, Record] = {}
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
        reader = await log.reader({tp: begin for tp, (begin, _) in spans.items()})
        try:
            for record in await _read_to(reader, {tp: end for tp, (_, end) in spans.items()}, seconds_left):
                if key is None or record.key == key:
                    found[TopicPartition(record.topic, record.partition)] = record
        finally:
            await reader.close()
        # A partition without any matching record is done once the window reaches its start.
        bounds = {tp: (bounds[tp][0], begin) for tp, (begin, _) in spans.items()}
        window *= _WINDOW_GROWTH


async def _read_to(
    reader: Reader, ends: dict[TopicPartition, int], seconds_left: Callable[[], float]
) -> Sequence[Record]:
    """All records before the ends, in order within each partition."""
    records: list[Record] = []
    while any(reader.position(tp) < end for tp, end in ends.items()):
        left = seconds_left()
        if left <= 0:
            raise LogUnavailable(f"Reading the newest records of {len(ends)} partitions took too long.")
        records += await reader.read(max_records=_READ_RECORDS, timeout=min(left, _READ_SECONDS))
    return [r for r in records if r.offset < ends[TopicPartition(r.topic, r.partition)]]
