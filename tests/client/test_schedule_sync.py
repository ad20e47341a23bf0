"""Workers put the declared schedules when they start."""

import asyncio

import pytest
from msgspec.structs import replace
from tests.at_work import at_work
from tests.client.core_engine import OUTAGE, TOPICS, CoreEngine, ProbedLog, running_engine, until

from tidelog.client.building.schedule import Schedule
from tidelog.client.client import Client
from tidelog.handler.schedule_sync import ScheduleSync
from tidelog_events.commands import PutSchedule

NIGHTLY = Schedule("billing/nightly", "0 3 * * *", "send-invoice")
HOURLY = Schedule("reports/hourly", "0 * * * *", "report")


def sync(log: ProbedLog, *schedules: Schedule, timeout: float = 0.3) -> ScheduleSync:
    putting = ScheduleSync(schedules, lambda: Client.open(log, TOPICS), timeout=timeout, first_delay=0.01)
    putting.put(putting.declared)
    return putting


async def test_waits_for_the_log_and_an_engine(log: ProbedLog, caplog: pytest.LogCaptureFixture) -> None:
    log.failures = OUTAGE[:2]
    async with at_work(sync(log, NIGHTLY, HOURLY)):
        await until(lambda: "Retrying in" in caplog.text)
        async with running_engine(log.store) as engine:
            await until(lambda: set(engine.schedules) == {"billing/nightly", "reports/hourly"})


async def test_stop_ends_the_wait(log: ProbedLog, caplog: pytest.LogCaptureFixture) -> None:
    stop = asyncio.Event()
    waiting = asyncio.create_task(sync(log, NIGHTLY, timeout=600).run(stop))
    await until(lambda: bool(log.appends))
    stop.set()
    async with asyncio.timeout(5):
        await waiting
    assert "Traceback" not in caplog.text


async def test_a_request_during_a_put_causes_another_put(log: ProbedLog) -> None:
    async with at_work(putting := sync(log, NIGHTLY, timeout=600)):
        await until(lambda: bool(log.appends))
        putting.put([NIGHTLY.schedule_id])
        async with running_engine(log.store):
            await until(lambda: len(log.appends) == 2)


class FromMars(Schedule):
    """A schedule in a time zone that this release knows and the engine does not."""

    def command(self, *, actor: str | None = None, command_id: str | None = None) -> PutSchedule:
        known = super().command(actor=actor, command_id=command_id)
        return replace(known, time_zone="Mars/Phobos")


async def test_rejected_schedule_is_logged_and_the_others_are_put(
    log: ProbedLog, engine: CoreEngine, caplog: pytest.LogCaptureFixture
) -> None:
    rejected = FromMars("billing/odd", "0 3 * * *", "send-invoice")
    caplog.set_level("INFO")
    async with at_work(sync(log, rejected, NIGHTLY)):
        await until(lambda: "Declared schedules in place: 2" in caplog.text)
    assert list(engine.schedules) == ["billing/nightly"]
    assert "An engine rejected the schedule billing/odd" in caplog.text
    assert "Mars/Phobos" in caplog.text
