"""Waiting for a position, and for the end of a job."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
from tests.projections.log import BOUND, until
from tests.projections.story import JOB, PARTITION, Story, batch_of

from tidelog_events.identity import JobId, Partition, Sequence
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_postgres import polling
from tidelog_projections.errors import ProjectionUnavailable
from tidelog_projections.projection import Projection

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection


async def test_waiting_for_a_position(projection: Projection) -> None:
    story = Story()
    story.enqueue()
    for timeout in (0, 0.02):
        assert not await projection.wait_for(PARTITION, Sequence(0), timeout=timeout)
    waiting = asyncio.create_task(projection.wait_for(PARTITION, Sequence(0), timeout=BOUND))
    await projection.apply(batch_of(story.events))
    assert await waiting
    for partition, sequence in ((0, 0), (0, -1), (5, -1)):
        assert await projection.wait_for(Partition(partition), Sequence(sequence), timeout=0)


async def test_waiting_for_the_end_of_a_job(projection: Projection) -> None:
    story = Story()
    waiting = asyncio.create_task(projection.wait_terminal(JOB, timeout=BOUND))
    story.enqueue()
    story.claim()
    await projection.apply(batch_of(story.events))
    for timeout in (0, 0.02):
        assert await projection.wait_terminal(JOB, timeout=timeout) is None
    assert not waiting.done()
    story.report(output=7)
    await projection.apply(batch_of(story.events))
    record = await waiting
    assert record is not None
    assert (record.state, record.output) == (JobState.SUCCEEDED, b"7")


async def test_many_waits_share_their_statements(
    projection: Projection, monkeypatch: pytest.MonkeyPatch
) -> None:
    story = Story()
    ended = [JobId(f"default/{number}") for number in range(1_500)]
    for job_id in ended:
        story.enqueue(job_id)
        story.do("cancel", job_id=job_id)
    statements = 0
    run = projection.postgres.run

    async def counted(work: Callable[[Connection], Awaitable[object]]) -> object:
        nonlocal statements
        statements += 1
        return await run(work)

    monkeypatch.setattr(projection.postgres, "run", counted)
    waits = [projection.wait_terminal(job_id, timeout=BOUND) for job_id in ended]
    positions = [projection.wait_for(PARTITION, event.sequence, timeout=BOUND) for event in story.events]
    waiting = asyncio.gather(*waits, *positions)
    await until(lambda: statements > 0)
    await projection.apply(batch_of(story.events))
    found = await waiting
    assert [record.job_id for record in found[: len(ended)] if isinstance(record, JobRecord)] == ended
    assert all(found[len(ended) :])
    assert statements < len(ended)


async def test_a_wait_outlasts_an_outage(projection: Projection, monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story()
    story.enqueue()
    story.do("cancel", job_id=JOB)
    run, failures = projection.postgres.run, 0

    async def unavailable(_: Callable[[Connection], Awaitable[object]]) -> object:
        nonlocal failures
        failures += 1
        raise ProjectionUnavailable("Connection refused")

    monkeypatch.setattr(projection.postgres, "run", unavailable)
    with pytest.raises(ProjectionUnavailable, match="refused"):
        await projection.wait_terminal(JOB, timeout=0)
    waiting = asyncio.create_task(projection.wait_terminal(JOB, timeout=BOUND))
    await until(lambda: failures > 5)
    monkeypatch.setattr(projection.postgres, "run", run)
    await projection.apply(batch_of(story.events))
    assert await waiting is not None


async def test_a_poll_that_hung_does_not_delay_the_next(
    projection: Projection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A statement hangs during a failover, or behind a lock, and then succeeds."""
    story = Story()
    story.enqueue()
    story.do("cancel", job_id=JOB)
    run, hung = projection.postgres.run, 0.0

    async def hanging_once(work: Callable[[Connection], Awaitable[object]]) -> object:
        nonlocal hung
        result = await run(work)
        hung = 10 * BOUND
        return result

    monkeypatch.setattr(projection.postgres, "run", hanging_once)
    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + hung))
    waiting = asyncio.create_task(projection.wait_terminal(JOB, timeout=100 * BOUND))
    await until(lambda: hung > 0)
    await projection.apply(batch_of(story.events))
    assert await asyncio.wait_for(waiting, BOUND) is not None


async def test_a_cancelled_wait_does_not_affect_others_and_closing_ends_all(projection: Projection) -> None:
    story = Story()
    story.enqueue()
    cancelled, other = (asyncio.create_task(projection.wait_terminal(JOB, timeout=BOUND)) for _ in range(2))
    assert await projection.wait_terminal(JOB, timeout=0) is None
    cancelled.cancel()
    await asyncio.wait([cancelled])
    story.do("cancel", job_id=JOB)
    await projection.apply(batch_of(story.events))
    assert await other is not None
    never = asyncio.create_task(projection.wait_terminal(JobId("default/never"), timeout=BOUND))
    assert await projection.wait_terminal(JobId("default/never"), timeout=0) is None
    await projection.close()
    with pytest.raises(ProjectionUnavailable, match="closed"):
        await never
