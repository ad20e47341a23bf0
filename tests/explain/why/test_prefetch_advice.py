"""`why` and `doctor` pass on what a worker with a backlog of short jobs has measured."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.at_work import at_work
from tests.explain.why.session import Session

from tidelog.handler.definitions import declare
from tidelog.roles.worker.driver.driver import Driver
from tidelog.roles.worker.registry import JobRegistry
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.roles.worker.worker import Worker
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND, to_datetime
from tidelog_events.states import JobState


@pytest.mark.parametrize(
    ("slots_wait", "limit", "is_advised"), [(True, None, True), (False, None, False), (True, 50, False)]
)
async def test_prefetch_is_advised_only_if_it_would_help(
    session: Session, monkeypatch, slots_wait, limit, is_advised
) -> None:
    monkeypatch.setattr(Driver, "needs_prefetch", slots_wait)  # the driver's tests cover the measurement
    client, local, registry = session.client, session.local, JobRegistry()

    async def work() -> None: ...

    declare("work", register=registry.add, queue="mail")(work)
    worker = Worker(
        registry=registry,
        open_log=local.connect,
        topics=local.topics,
        settings=WorkerSettings(),
        client=client,
    )
    async with at_work(worker):
        await session.until(await client.enqueue("work", queue="mail"), JobState.SUCCEEDED)
    await client.set_concurrency_limit("mail", limit)
    job_id = await client.enqueue("work", queue="mail", due=to_datetime(wall_clock() - 90 * SECOND))
    await session.until(job_id, JobState.SCHEDULED)

    assert await session.codes(job_id) == ["soon", *["slots_wait"] * is_advised]
    [backlog] = await local.examine("queues")
    assert ("--prefetch 100" in backlog.advice) == is_advised
    [later] = await replace(local, clock=lambda: wall_clock() + 30 * SECOND).examine("queues")
    assert "--prefetch" not in later.advice
