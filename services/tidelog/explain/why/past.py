"""Collects what is needed for the timeline of a job: a span of the log, and its queue when that began."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from tidelog.explain.why.accounting import Span, account
from tidelog.explain.why.timeline import MAX_RECORDS, MAX_SECONDS, Timeline
from tidelog.inspection.lag import wait_until_fresh
from tidelog.inspection.spans import Position, of_queue, offsets_at, read_span
from tidelog.log.port import TopicPartition
from tidelog.util.clock import Clock, wall_clock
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
    until = span.events[-1].at if span.events else at
    past = await projection.read(queue_past, job, sequence, at, until, wanted)
    return await asyncio.to_thread(account, span, past, now)


async def _read(log: Log, source: TopicPartition, extent: JobExtent, span: Span) -> tuple[Sequence, Instant]:
    """Fill the span, and set its gap. Returns the sequence and time of the first event that was read."""
    sequence, since = extent.job.enqueue_sequence, extent.due or extent.job.enqueued_at
    first: Position | None = None
    try:
        async with asyncio.timeout(MAX_SECONDS):
            [begin] = await offsets_at(log, source, [since])
            offsets = range(begin - LEAD_IN, await log.end_offset(source))
            async with aclosing(
                read_span(log, source, offsets, of_queue(span.job.queue), MAX_RECORDS)
            ) as parts:
                async for part in parts:
                    if first is None and part.first.sequence > sequence and part.first.at >= since:
                        break
                    first = first or part.first
                    for event in part.events:
                        span.add(event)
                        if event.sequence == extent.last:
                            return first.sequence, first.at
                    if part.records == MAX_RECORDS:
                        span.gap = "bound"
    except TimeoutError:
        span.gap = "bound"
    if first is None:
        span.gap = span.gap or "retention"
        return sequence, since
    return first.sequence, first.at
