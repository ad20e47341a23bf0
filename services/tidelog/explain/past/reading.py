"""Reads a period from the log into a worksheet. It takes no lock, and reads one partition at a time."""

from collections.abc import Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, TypeAlias

from tidelog.inspection.lag import LOG_TIMEOUT, end_of_events, sequence_and_time
from tidelog.inspection.spans import of_queue, offsets_at
from tidelog.log.port import TopicPartition
from tidelog.log.scan import scan
from tidelog.log.tail import bounds_of, first_records
from tidelog.util.clock import gather, wall_clock
from tidelog_events.identity import JobId, Partition, partition_of
from tidelog_events.instants import Instant, from_seconds

if TYPE_CHECKING:
    from tidelog.explain.past.worksheet import Worksheet
    from tidelog.log.port import Log

ReadProgress: TypeAlias = Callable[[int, int], None]
"""Takes how many offsets of the log were read, and how many are known to be needed."""

_FIRST_WINDOW: Final = 2_000
_LARGEST_WINDOW: Final = 128_000


class _OffsetCounter:
    def __init__(self, report: ReadProgress, total: int) -> None:
        self._report = report
        self._done = 0
        self.total = total

    def advance(self, offsets: int) -> None:
        self._done += offsets
        self._report(min(self._done, self.total), self.total)


async def read_past(log: Log, topic: str, sheet: Worksheet, report: ReadProgress) -> None:
    """Fill a worksheet from the topic of the events.

    Raises:
        LogError: the log cannot be read.
        UnknownVersion: a later release wrote an event.
    """
    question, count = sheet.question, await log.partitions(topic)
    everywhere = [TopicPartition(topic, number) for number in range(count)]
    sources = everywhere if question.queue is None else [everywhere[partition_of(question.queue, count)]]
    periods = await gather(offsets_at(log, each, (question.since, question.until)) for each in sources)
    progress = _OffsetCounter(report, sum(stop - start for start, stop in periods))
    for source, (start, _) in zip(sources, periods, strict=True):
        await _read_period(log, source, start, sheet, progress)
        await _read_earlier(log, source, start, sheet, progress)
        await sheet.end_partition()
    # This comes last, because retention may also delete events while they are read.
    complete_since = await _complete_since(log, sources, everywhere)
    if complete_since is not None and complete_since > question.since:
        sheet.complete_since = complete_since


async def _read_period(
    log: Log, source: TopicPartition, start: int, sheet: Worksheet, progress: _OffsetCounter
) -> None:
    """Read up to the first event after the period. An open transaction may still hold some of its events."""
    end = await end_of_events(log, source.topic, Partition(source.partition))
    if start >= end:
        return
    queue = sheet.question.queue
    async with aclosing(scan(log, source, end, begin=start)) as parts:
        async for records, position in parts:
            wanted = records if queue is None else filter(of_queue(queue), records)
            continues = sheet.add([record.value for record in wanted])
            progress.advance(position - start)
            start = position
            # The last record ends the period even if the queue has no later event.
            _, at = sequence_and_time(records[-1])
            if not continues or (at is not None and at >= sheet.question.until):
                return


async def _read_earlier(
    log: Log, source: TopicPartition, end: int, sheet: Worksheet, progress: _OffsetCounter
) -> None:
    """Go back from the period in growing windows, until each job with an old event has its enqueue."""
    window = _FIRST_WINDOW
    while sheet.seeks_enqueues and end > (first := await log.start_offset(source)):
        start = max(end - window, first)
        progress.total += end - start
        enqueued: list[JobId] = []
        async with aclosing(scan(log, source, end, begin=start)) as parts:
            async for records, _ in parts:
                enqueued += sheet.add_earlier(records)
        sheet.found(enqueued)
        progress.advance(end - start)
        end, window = start, min(window * 4, _LARGEST_WINDOW)


async def _complete_since(
    log: Log, sources: list[TopicPartition], everywhere: list[TopicPartition]
) -> Instant | None:
    """The time from which these partitions have all events. None if they have never lost one.

    A partition has all events after its oldest one. That says little about a quiet partition, whose events
    may all have expired. But retention deletes by age in all partitions alike, so it has spared what is
    younger than both the topic's retention and the oldest event of any partition. The second condition is for
    a retention that was raised.
    """
    bounds = await bounds_of(log, everywhere)
    shortened = {source for source, (start, _) in bounds.items() if start > 0}
    oldest: dict[TopicPartition, int] = {}
    for source, record in (await first_records(log, bounds, timeout=LOG_TIMEOUT)).items():
        sequence, at = sequence_and_time(record)
        if at is not None:
            oldest[source] = at + 1  # a deleted event may have had the same time
        if sequence:
            shortened.add(source)  # a restored topic begins at offset 0, even without the first events
    shortened.intersection_update(sources)
    if not shortened:
        return None
    now, name = wall_clock(), sources[0].topic
    since = max(oldest.get(source, now) for source in shortened)
    topic = (await log.describe_topics([name]))[name]
    if topic.retention_seconds is not None and topic.retention_bytes is None and oldest:
        since = min(since, max(now - from_seconds(topic.retention_seconds), min(oldest.values())))
    return Instant(since)
