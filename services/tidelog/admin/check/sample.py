"""Samples the jobs in the log so that every job type occurs, even one that is enqueued once a month.

The start of each day is read first, which covers a quiet log. The statistics in Postgres then tell when
each type was last enqueued, and only that minute or hour is searched. The other days are searched only for
types that are still missing.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import aclosing
from itertools import pairwise
from typing import Final

from tidelog.inspection.spans import offsets_at, read_span
from tidelog.log.port import Log, Record, TopicPartition
from tidelog_events.identity import JobId, QueueName, partition_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.transitions import Enqueued, Quarantined
from tidelog_projections.read.payloads_in_use import LastEnqueue

_MAX_RECORDS: Final = 5_000_000
INDEXED_DAYS: Final = 29
"""How many past days the statistics cover completely."""
DAY: Final = 86_400 * SECOND
_RECORDS_OF_A_DAY: Final = 2_000
_JOBS_OF_A_SPAN: Final = 200
"""The most jobs to sample from one span of offsets, for each queue and job type."""


class Sampler:
    """Reads at most `_MAX_RECORDS` events. `is_wanted` takes a queue and a wire name.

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

    @property
    def is_cut(self) -> bool:
        """Whether reading has stopped at its bound."""
        return self.records == _MAX_RECORDS

    async def jobs(
        self,
        queues: Collection[str],
        declared: Collection[tuple[QueueName, str]],
        index: list[LastEnqueue],
        now: Instant,
        days: int,
    ) -> AsyncGenerator[list[Enqueued]]:
        """Yield the sample. It leaves out jobs of schedules, and jobs that were seen to be quarantined."""
        count = await self._log.partitions(self._topic)
        index = [each for each in index if self._is_wanted(each.queue, each.wire_name)]
        sources = {
            queue: TopicPartition(self._topic, partition_of(QueueName(queue), count))
            for queue in (*queues, *(each.queue for each in index))
        }
        rest: list[tuple[int, TopicPartition, range]] = []
        for source in sorted(set(sources.values())):
            offsets = [await self._log.end_offset(source)]
            offsets += await offsets_at(
                self._log, source, (Instant(now - n * DAY) for n in range(1, days + 1))
            )
            for age, (end, begin) in enumerate(pairwise(offsets)):
                day = range(begin, end)
                yield await self._read(source, day[:_RECORDS_OF_A_DAY])
                rest.append((age, source, day[_RECORDS_OF_A_DAY:]))
        for last in index:
            pair, source = (last.queue, last.wire_name), sources[last.queue]
            if self.newest.get(pair, 0) < last.start:
                window = last.start, Instant(last.start + last.seconds * SECOND)
                yield await self._read(
                    source, range(*await offsets_at(self._log, source, window)), {pair}, last.start
                )
        indexed = {(each.queue, each.wire_name) for each in index}
        for age, source, day in sorted(rest, key=lambda each: each[0]):
            expected = indexed if age < INDEXED_DAYS else {*indexed, *declared}
            if missing := {p for p in expected if p not in self.newest and sources[p[0]] == source}:
                yield await self._read(source, day, missing)

    async def _read(
        self,
        source: TopicPartition,
        offsets: range,
        sought: Collection[tuple[QueueName, str]] = (),
        since: int = 0,
    ) -> list[Enqueued]:
        """Sample a span of offsets. Stops once each `sought` queue and type has a job from `since` on."""
        if not offsets or self.is_cut:
            return []
        found: dict[JobId, Enqueued] = {}
        counts: Counter[tuple[QueueName, str]] = Counter()
        before = self.records
        async with aclosing(
            read_span(self._log, source, offsets, _may_matter, _MAX_RECORDS - before)
        ) as parts:
            async for part in parts:
                self.records = before + part.records
                for event in part.events:
                    if isinstance(event, Quarantined):
                        found.pop(event.job_id, None)
                    elif isinstance(event, Enqueued) and self._is_wanted(
                        *(pair := (event.queue, event.wire_name))
                    ):
                        self.newest[pair] = max(event.at, self.newest.get(pair, event.at))
                        is_new = event.schedule_id is None and event.job_id not in self._sampled
                        if is_new and counts[pair] < _JOBS_OF_A_SPAN:
                            counts[pair] += 1
                            found[event.job_id] = event
                if sought and all(self.newest.get(pair, -1) >= since for pair in sought):
                    break
        self._sampled.update(found)
        return list(found.values())


def _may_matter(record: Record) -> bool:
    text = record.value or b""
    return b'"enqueued"' in text or b'"quarantined"' in text
