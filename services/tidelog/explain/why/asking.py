"""Collects what is needed to explain a job: one snapshot of Postgres, and the newest records of the log."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from tidelog.explain.why.answer import Why
from tidelog.explain.why.reasons import EngineState, Evidence, explain
from tidelog.inspection.active_workers import active_workers
from tidelog.inspection.lag import HasPositions, projection_lags, wait_until_fresh
from tidelog.log.port import LogError, TopicPartition
from tidelog.util.clock import Clock, wall_clock
from tidelog_events.identity import JobId, partition_of, queue_of
from tidelog_events.states import JobState

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_projections.read.diagnostics import JobDiagnostics


class HasDiagnostics(HasPositions, Protocol):
    """Postgres, as far as it is read here."""

    async def diagnose(self, job_id: JobId) -> JobDiagnostics:
        """The job and everything that may block it, in one snapshot."""
        ...


async def ask_why(
    log: Log,
    topics: Topics,
    projection: HasDiagnostics,
    job_id: JobId,
    *,
    clock: Clock = wall_clock,
    visible: Callable[[JobDiagnostics], JobDiagnostics] = lambda found: found,
) -> Why:
    """Explain why a job is not running, or say that it is. Takes a few seconds at most.

    `visible` removes what the answer must not quote.

    Raises:
        LogUnavailable, UnknownTopic: the log does not answer, or has no topics.
        ProjectionUnavailable: Postgres does not answer.
    """
    queue = queue_of(job_id)
    partition = partition_of(queue, await log.partitions(topics.transitions))
    behind = await wait_until_fresh(log, topics.transitions, projection, queue)
    diagnostics = visible(await projection.diagnose(job_id))
    job = diagnostics.job
    # An unknown id may be a job whose enqueue waits for an engine.
    needs_engine = diagnostics.archived is None if job is None else not job.state.is_terminal
    commands = TopicPartition(topics.commands, partition)
    lags = (
        await projection_lags(log, topics.transitions, await projection.positions(), behind) if behind else []
    )
    snapshot = Evidence(
        now=clock(),
        job_id=job_id,
        partition=partition,
        diagnostics=diagnostics,
        lag=lags[0] if lags else None,
        engine=await _engine(log, topics, commands) if needs_engine else EngineState.UNKNOWN,
        workers=await active_workers(log, commands, clock=clock)
        if job is not None and job.state is JobState.SCHEDULED
        else None,
    )
    return Why(job_id, None if job is None else job.state, snapshot.now, tuple(explain(snapshot)))


async def _engine(log: Log, topics: Topics, commands: TopicPartition) -> EngineState:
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
