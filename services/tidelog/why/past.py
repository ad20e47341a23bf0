"""Collects what is needed for the timeline of a job: a span of the log, and its queue when that began."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

from tidelog.clock import Clock, wall_clock
from tidelog.inspection.lag import sequence_and_time, wait_until_fresh
from tidelog.log.port import Record, TopicPartition
from tidelog.log.scan import scan
from tidelog.why.accounting import Span, account
from tidelog.why.timeline import MAX_RECORDS, MAX_SECONDS, Timeline
from tidelog_events.codec import Undecodable, decode_transition
from tidelog_events.identity import JobId, Sequence, queue_of
from tidelog_events.instants import Instant
from tidelog_projections.read.queue_past import JobExtent, job_extent, queue_past

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_projections.projection import Projection

LEAD_IN: Final = 5_000
"""How many offsets earlier the reading begins. Their events show the tokens of rate limits, and the pauses
that workers asked for, which Postgres does not keep."""


async def ask_timeline(
    log: Log, topics: Topics, projection: Projection, job_id: JobId, *, clock: Clock = wall_clock
) -> Timeline | None:
    """Where the time of a job went. None if there is no such job, not even in the archive.

    Raises:
        LogUnavailable, UnknownTopic: the log does not answer, or has no topics.
        ProjectionUnavailable: Postgres does not answer.
    """
    now = clock()
    await wait_until_fresh(log, topics.transitions, projection, queue_of(job_id))
    extent = await projection.read(job_extent, job_id)
    if extent is None:
        return None
    job, span = extent.job, Span(extent.job, extent.due)
    sequence, at = await _read(log, TopicPartition(topics.transitions, job.partition), extent, span)
    wanted = span.unknown_keys if job.concurrency_key else set()
    past = await projection.read(queue_past, job, sequence, at, wanted)
    return await asyncio.to_thread(account, span, past, now)


async def _read(log: Log, source: TopicPartition, extent: JobExtent, span: Span) -> tuple[Sequence, Instant]:
    """Fill the span, and set its gap. Returns the sequence and time of the first event that was read."""
    job, left = extent.job, MAX_RECORDS
    sequence, since = job.enqueue_sequence, extent.due or job.enqueued_at
    first: tuple[Sequence, Instant] | None = None
    end = await log.end_offset(source)
    try:
        async with asyncio.timeout(MAX_SECONDS):
            begin = await _offset_at(log, source, since, end) - LEAD_IN
            async with aclosing(scan(log, source, end, begin=begin)) as parts:
                async for records, _ in parts:
                    first = first or _first_position(records)
                    if first is None or (first[0] > sequence and first[1] >= since):
                        first = None
                        break
                    if _add(span, records[:left], until=extent.last):
                        break
                    if (left := left - len(records)) < 0:
                        span.gap = "bound"
                        break
    except TimeoutError:
        span.gap = "bound"
    if first is None:
        span.gap = span.gap or "retention"
    return first or (sequence, since)


def _add(span: Span, records: list[Record], *, until: Sequence) -> bool:
    """Add the events of the job's queue that this release can read. Returns whether `until` was the last."""
    queue = span.job.queue.encode()
    for record in records:
        if (record.key or b"").partition(b"/")[0] == queue:
            with suppress(Undecodable):
                if (event := decode_transition(record.value)) is not None:
                    span.add(event)
                    if event.sequence == until:
                        return True
    return False


def _first_position(records: list[Record]) -> tuple[Sequence, Instant] | None:
    positions = map(sequence_and_time, records)
    return next(
        ((sequence, at) for sequence, at in positions if sequence is not None and at is not None), None
    )


async def _offset_at(log: Log, source: TopicPartition, at: Instant, end: int) -> int:
    """The offset of the first event at or after a time, by bisection.

    `Log.offset_at` would not do: it knows when a record was appended, which may be much later after a move.
    """
    low, high = await log.start_offset(source), end
    reader = await log.reader({source: low})
    try:
        while low < high:
            middle = (low + high) // 2
            reader.seek(source, middle)
            records: list[Record] = []
            while not records and reader.position(source) < high:
                records = await reader.read(max_records=1, timeout=1)
            position = _first_position(records)
            if position is not None and position[1] < at:
                low = records[0].offset + 1
            else:
                high = middle
    finally:
        await reader.close()
    return low
