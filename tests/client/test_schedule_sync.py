"""Workers put the declared schedules when they start."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import pytest
from msgspec.structs import replace
from tests.client.core_engine import OUTAGE, TOPICS, CoreEngine, ProbedLog, running_engine, until
from tests.client.test_reading import Table

from tidelog.client.building.schedule import Schedule
from tidelog.client.client import Client
from tidelog.handler.schedule_sync import ScheduleSync
from tidelog_events.commands import PutSchedule

NIGHTLY = Schedule("billing/nightly", "0 3 * * *", "send-invoice")
HOURLY = Schedule("reports/hourly", "0 * * * *", "report")


def opener(log: ProbedLog, table: Table | None = None) -> Callable[[], AbstractAsyncContextManager[Client]]:
    return lambda: Client.open(log, TOPICS, projection=None if table is None else table.open)


def sync(log: ProbedLog, *schedules: Schedule) -> ScheduleSync:
    return ScheduleSync(schedules, opener(log), timeout=0.3, first_delay=0.01)


async def test_waits_for_the_log_and_an_engine(log: ProbedLog, caplog: pytest.LogCaptureFixture) -> None:
    log.failures = OUTAGE[:2]
    waiting = asyncio.create_task(sync(log, NIGHTLY, HOURLY).run(asyncio.Event()))
    await until(lambda: "Retrying in" in caplog.text)
    assert not waiting.done()
    async with running_engine(log.store) as engine:
        await waiting
        assert set(engine.schedules) == {"billing/nightly", "reports/hourly"}


async def test_stop_ends_the_wait(log: ProbedLog, caplog: pytest.LogCaptureFixture) -> None:
    stop = asyncio.Event()
    waiting = asyncio.create_task(ScheduleSync([NIGHTLY], opener(log), timeout=600).run(stop))
    await until(lambda: bool(log.appends))
    stop.set()
    async with asyncio.timeout(5):
        await waiting
    assert "Traceback" not in caplog.text


class FromMars(Schedule):
    """A schedule in a time zone that this release knows and the engine does not."""

    def command(self, *, actor: str | None = None, command_id: str | None = None) -> PutSchedule:
        known = super().command(actor=actor, command_id=command_id)
        return replace(known, time_zone="Mars/Phobos")


async def test_rejected_schedule_is_logged_and_the_others_are_put(
    log: ProbedLog, engine: CoreEngine, caplog: pytest.LogCaptureFixture
) -> None:
    rejected = FromMars("billing/odd", "0 3 * * *", "send-invoice")
    await sync(log, rejected, NIGHTLY).run(asyncio.Event())
    assert list(engine.schedules) == ["billing/nightly"]
    assert "An engine rejected the schedule billing/odd" in caplog.text
    assert "Mars/Phobos" in caplog.text
