"""A sample of the jobs in the log that has each job type, also one that is enqueued once a month.

The start of each day is read first, which is all of a quiet log. The statistics in Postgres then tell when
each type was last enqueued, and only that minute or hour is searched. The other days are searched only for
types that are still missing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import aclosing, suppress
from itertools import pairwise
from typing import Final, NamedTuple

from tidelog.log.port import Log, TopicPartition
from tidelog.log.scan import scan
from tidelog_events.codec import Undecodable, decode_transition
from tidelog_events.identity import JobId, QueueName, partition_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.transitions import Enqueued, Quarantined
from tidelog_projections.read.payloads_in_use import LastEnqueue

MAX_RECORDS: Final = 5_000_000
INDEXED_DAYS: Final = 29
"""The days that the statistics have completely."""
DAY: Final = 86_400 * SECOND
_RECORDS_OF_A_DAY: Final = 2_000
_JOBS_OF_A_SPAN: Final = 200
"""For each queue and job type."""
_SLACK_SECONDS: Final = 30
"""A record is appended after the time of its event, and perhaps by another clock."""


class _Span(NamedTuple):
    source: TopicPartition
    begin: int
    end: int


class Sampler:
    """Reads at most `MAX_RECORDS` events. `is_wanted` takes a queue and a wire name.

    Attributes:
        newest: the time of the newest job that was found, by queue and wire name.
        records: how many events were read.
    """

    def __init__(self, log: Log, topic: str, is_wanted: Callable[[QueueName, str], bool]) -> None:
        self._log = log
        self._topic = topic
        self._is_wanted = is_wanted
        self._sampled: set[JobId] = set()
        self.newest: dict[tuple[QueueName, str], Instant] = {}
        self.records = 0

    async def jobs(
        self, declared: Collection[tuple[QueueName, str]], index: list[LastEnqueue], now: Instant, days: int
    ) -> AsyncGenerator[list[Enqueued], None]:
        """Yield the sample. Jobs of schedules are left out, and those that were seen to be quarantined."""
        count = await self._log.partitions(self._topic)
        index = [each for each in index if self._is_wanted(each.queue, each.wire_name)]
        sources = {
            queue: TopicPartition(self._topic, partition_of(queue, count))
            for queue, *_ in (*declared, *index)
        }
        rest: list[tuple[int, _Span]] = []
        for source in sorted(set(sources.values())):
            offsets = [await self._log.end_offset(source)]
            offsets += [
                await self._log.offset_at(source, (now - n * DAY) / SECOND) for n in range(1, days + 1)
            ]
            for age, (end, begin) in enumerate(pairwise(offsets)):
                middle = min(end, begin + _RECORDS_OF_A_DAY)
                yield await self._read(_Span(source, begin, middle))
                rest.append((age, _Span(source, middle, end)))
        for last in index:
            pair, source = (last.queue, last.wire_name), sources[last.queue]
            if self.newest.get(pair, 0) < last.start:
                begin = await self._log.offset_at(source, last.start / SECOND - _SLACK_SECONDS)
                end = await self._log.offset_at(source, last.start / SECOND + last.seconds + _SLACK_SECONDS)
                yield await self._read(_Span(source, begin, end), {pair}, last.start)
        indexed = {(each.queue, each.wire_name) for each in index}
        for age, span in sorted(rest):
            expected = indexed if age < INDEXED_DAYS else {*indexed, *declared}
            if missing := {p for p in expected if p not in self.newest and sources[p[0]] == span.source}:
                yield await self._read(span, missing)

    async def _read(
        self, span: _Span, sought: Collection[tuple[QueueName, str]] = (), since: int = 0
    ) -> list[Enqueued]:
        """The sample of a span. It ends early when all that is sought has a job since that time."""
        if span.begin >= span.end or self.records >= MAX_RECORDS:
            return []
        found: dict[JobId, Enqueued] = {}
        counts: Counter[tuple[QueueName, str]] = Counter()
        async with aclosing(scan(self._log, span.source, span.end, begin=span.begin)) as parts:
            async for records, _ in parts:
                self.records += len(records)
                for record in records:
                    event = _event_in(record.value or b"")
                    if isinstance(event, Quarantined):
                        found.pop(event.job_id, None)
                    elif event is not None and self._is_wanted(*(pair := (event.queue, event.wire_name))):
                        self.newest[pair] = max(event.at, self.newest.get(pair, event.at))
                        is_new = event.schedule_id is None and event.job_id not in self._sampled
                        if is_new and counts[pair] < _JOBS_OF_A_SPAN:
                            counts[pair] += 1
                            found[event.job_id] = event
                is_done = sought and all(self.newest.get(pair, -1) >= since for pair in sought)
                if is_done or self.records >= MAX_RECORDS:
                    break
        self._sampled.update(found)
        return list(found.values())


def _event_in(text: bytes) -> Enqueued | Quarantined | None:
    if b'"enqueued"' in text or b'"quarantined"' in text:  # most events need not be decoded
        with suppress(Undecodable):
            if isinstance(event := decode_transition(text), Enqueued | Quarantined):
                return event
    return None
