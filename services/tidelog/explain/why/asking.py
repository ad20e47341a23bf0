"""Reads from Postgres and the log what is needed to explain a job: why it waits, and where its time went."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final, Protocol

from tidelog.explain.why.accounting import Span, account
from tidelog.explain.why.answer import Why
from tidelog.explain.why.reasons import EngineState, Evidence, explain
from tidelog.explain.why.timeline import MAX_RECORDS, MAX_SECONDS, Timeline
from tidelog.inspection.lag import HasPositions, projection_lags
from tidelog.inspection.roster import verified
from tidelog.inspection.spans import Position, of_queue, offsets_at, read_span
from tidelog.inspection.transactions import holding_jobs
from tidelog.inspection.undecided import UndecidedWrites
from tidelog.log.port import LogError, OpenTransaction, TopicPartition
from tidelog.util.clock import Clock, wall_clock
from tidelog.util.together import both, meanwhile
from tidelog_events.identity import JobId, Partition, Sequence, partition_of, queue_of
from tidelog_events.instants import Instant
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_events.transitions import Transition
from tidelog_projections.read import queries
from tidelog_projections.read.queue_past import JobExtent, job_extent, queue_past
from tidelog_projections.read.unique_keys import older_job

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_projections.projection import Projection
    from tidelog_projections.read.diagnostics import JobDiagnostics
    from tidelog_projections.read.roster import Roster

LEAD_IN: Final = 5_000
"""How many offsets earlier the reading begins. Their events show the tokens of rate limits, and the pauses
that workers asked for, which Postgres does not keep."""
_OPEN_SECONDS: Final = 5.0
"""How long the answer waits for an open transaction to end, before it names that transaction."""
_BEHIND_SECONDS: Final = 2.0
"""How long the answer waits for the engine to decide what the log has, before it names the engine."""


class HasDiagnostics(HasPositions, Protocol):
    """The part of `Projection` that `ask_why` reads."""

    async def diagnose(self, job_id: JobId) -> JobDiagnostics:
        """The job and everything that may block it, in one snapshot."""
        ...

    async def roster(self, partition: Partition) -> Roster | None:
        """The live workers of a partition. None if they may not be read."""
        ...


async def ask_why(
    log: Log,
    topics: Topics,
    projection: HasDiagnostics,
    job_id: JobId,
    *,
    behind: str | None = None,
    clock: Clock = wall_clock,
    visible: Callable[[JobDiagnostics], JobDiagnostics] = lambda found: found,
) -> Why:
    """Explain why a job is not running, or say that it is. Takes a few seconds at most.

    `behind` says why the tables may lack the newest writes, if they may.
    `visible` removes what the answer must not quote.

    Raises:
        LogUnavailable, UnknownTopic: the log does not answer, or has no topics.
        ProjectionUnavailable: Postgres does not answer.
    """
    return await _explain(log, topics, projection, job_id, behind=behind, clock=clock, visible=visible)


async def ask_why_and_timeline(
    log: Log, topics: Topics, projection: Projection, job_id: JobId, *, behind: str | None
) -> tuple[Why, Timeline | None]:
    """`ask_why`, and `ask_timeline` if the job has started or ended, on one connection to the tables."""
    now = wall_clock()
    job = await projection.read(queries.job, job_id)
    has_past = job is None or job.attempt or job.state.is_terminal  # the archive may have it
    extent = await projection.read(job_extent, job_id) if has_past else None
    was_scheduled = job is not None and job.state is JobState.SCHEDULED
    explaining = _explain(log, topics, projection, job_id, behind=behind, was_scheduled=was_scheduled)
    if extent is None:
        return await explaining, None
    span = Span(extent.job, extent.due)
    answer, first = await both(explaining, _fill_span(log, topics, extent, span))
    return answer, await _timeline(projection, span, *first, now)


async def _explain(
    log: Log,
    topics: Topics,
    projection: HasDiagnostics,
    job_id: JobId,
    *,
    behind: str | None,
    was_scheduled: bool = False,
    clock: Clock = wall_clock,
    visible: Callable[[JobDiagnostics], JobDiagnostics] = lambda found: found,
) -> Why:
    """If the job `was_scheduled` a moment ago, its workers are read at the same time as the job."""
    partition = partition_of(queue_of(job_id), await log.partitions(topics.transitions))
    commands = TopicPartition(topics.commands, partition)

    async def read_roster() -> Roster:
        return await verified(log, topics, await projection.roster(partition), [partition], clock())

    found, roster = await both(
        projection.diagnose(job_id), read_roster() if was_scheduled else asyncio.sleep(0)
    )
    diagnostics = visible(found)
    job = diagnostics.job
    # An unknown id may be a job whose enqueue waits for an engine.
    needs_engine = diagnostics.archived is None if job is None else not job.state.is_terminal
    lags = (
        await projection_lags(log, topics.transitions, await projection.positions(), [partition])
        if behind
        else []
    )
    is_scheduled = job is not None and job.state is JobState.SCHEDULED
    engine, held = EngineState.UNKNOWN, list[OpenTransaction]()
    if needs_engine:
        holding = holding_jobs(log, topics, [partition], _OPEN_SECONDS)
        engine, held = await both(_engine(log, topics, commands), holding)
    snapshot = Evidence(
        now=clock(),
        job_id=job_id,
        partition=partition,
        diagnostics=diagnostics,
        lag=lags[0] if lags else None,
        behind=behind,
        engine=engine,
        held=held,
        roster=(roster or await read_roster()) if is_scheduled else None,
    )
    return Why(job_id, None if job is None else job.state, snapshot.now, tuple(explain(snapshot)))


async def _engine(log: Log, topics: Topics, commands: TopicPartition) -> EngineState:
    watch = UndecidedWrites(topics).outlast(log, Partition(commands.partition), _BEHIND_SECONDS)
    async with meanwhile(watch) as is_behind:
        state = await _state_in_group(log, topics, commands)
        with suppress(LogError):  # the Kafka permission for reading `state` may be missing
            if state is EngineState.PRESENT and await is_behind:
                return EngineState.BEHIND
    return state


async def _state_in_group(log: Log, topics: Topics, commands: TopicPartition) -> EngineState:
    try:
        groups = await log.groups(topics.engine_group)
    except LogError:  # the Kafka permission for describing groups may be missing
        return EngineState.UNKNOWN
    for group in groups:
        if group.name == topics.engine_group:
            if any(commands in member.partitions for member in group.members):
                return EngineState.PRESENT
            if group.members and not group.is_stable:
                return EngineState.REBALANCING
    return EngineState.ABSENT


async def ask_timeline(
    log: Log, topics: Topics, projection: Projection, job_id: JobId, *, clock: Clock = wall_clock
) -> Timeline | None:
    """Where the time of a job went. None if there is no such job, not even in the archive.

    Raises:
        LogUnavailable, UnknownTopic: the log does not answer, or has no topics.
        ProjectionUnavailable: Postgres does not answer.
    """
    now = clock()
    extent = await projection.read(job_extent, job_id)
    if extent is None:
        return None
    span = Span(extent.job, extent.due)
    return await _timeline(projection, span, *await _fill_span(log, topics, extent, span), now)


async def _timeline(
    projection: Projection, span: Span, sequence: Sequence, at: Instant, now: Instant
) -> Timeline:
    wanted = span.unknown_keys if span.job.concurrency_key else set()
    until = span.events[-1].at if span.events else at
    past = await projection.read(queue_past, span.job, sequence, at, until, wanted)
    if span.job.unique_key is not None:
        span.older = await projection.read(older_job, span.job)
    return await asyncio.to_thread(account, span, past, now)


async def _fill_span(log: Log, topics: Topics, extent: JobExtent, span: Span) -> tuple[Sequence, Instant]:
    """Fill the span, and set its gap. Returns the sequence and time of the first event that was read."""
    job, deadline = extent.job, asyncio.get_running_loop().time() + MAX_SECONDS
    source = TopicPartition(topics.transitions, job.partition)
    first = await _add_events(log, source, extent, span, deadline)
    if span.gap is None and job.state.is_terminal and job.sequence != extent.last:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                span.end = await _last_event(log, source, job)
    return first


async def _add_events(
    log: Log, source: TopicPartition, extent: JobExtent, span: Span, deadline: float
) -> tuple[Sequence, Instant]:
    sequence, since = extent.job.enqueue_sequence, extent.due or extent.job.enqueued_at
    first: Position | None = None
    try:
        async with asyncio.timeout_at(deadline):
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


async def _last_event(log: Log, source: TopicPartition, job: JobRecord) -> Transition | None:
    """Look up the event that has ended a job, without the events of a long attempt before it."""
    [begin] = await offsets_at(log, source, [job.updated_at])
    offsets, key = range(begin, await log.end_offset(source)), job.job_id.encode()
    async with aclosing(read_span(log, source, offsets, lambda each: each.key == key, MAX_RECORDS)) as parts:
        async for part in parts:
            if part.first.sequence > job.sequence:
                break
            for event in part.events:
                if event.sequence == job.sequence:
                    return event
    return None
