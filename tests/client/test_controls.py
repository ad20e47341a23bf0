"""Cancelling and requeueing jobs, controlling queues, and schedules."""

import asyncio

import pytest

from tidelog import App
from tidelog.client.building.schedule import Schedule
from tidelog.client.client import Client
from tidelog.client.errors import InvalidCommand, NotCancellable, NotRequeueable, ScheduleNotFound
from tidelog.testing import Harness
from tidelog_events.replies import Result

NIGHTLY = Schedule("billing/nightly", "0 3 * * *", "send-invoice", {"order": "all"})

app = App()


@app.job("sleep")
async def sleep() -> None:
    await asyncio.sleep(60)


async def test_cancel_and_requeue() -> None:
    async with Harness(app) as h, app.client() as client:
        delayed = await client.enqueue(sleep.job(), delay=1)
        with pytest.raises(NotRequeueable, match=delayed):
            await client.requeue(delayed)
        assert await client.cancel(delayed, actor="ann") is Result.CANCELLED_IMMEDIATELY
        assert h.assert_state(delayed, "Cancelled").terminal_cause == "ann"
        with pytest.raises(NotCancellable, match=delayed):
            await client.cancel(delayed)

        running, without_handler = await client.enqueue(sleep.job()), await client.enqueue("x")
        await h.run_due()
        assert await client.cancel(running) is Result.CANCELLATION_REQUESTED
        h.assert_state(without_handler, "Quarantined")
        await client.requeue(without_handler, actor="ann")
        h.assert_state(without_handler, "Scheduled")


async def test_pause_resume_and_limit_a_queue() -> None:
    async with Harness(app) as h, app.client() as client:
        await client.pause_queue("default", actor="ann")
        await client.enqueue_many([sleep.job()] * 3)
        await h.run_due()
        assert h.jobs(state="Leased") == []
        await client.set_concurrency_limit("default", 1)
        await client.resume_queue("default")
        await h.run_due()
        assert len(h.jobs(state="Leased")) == 1
        await client.set_concurrency_limit("default", None)
        await h.run_due()
        assert len(h.jobs(state="Leased")) == 3


async def test_put_trigger_and_remove_a_schedule() -> None:
    async with Harness(app) as h, app.client() as client:
        await client.put_schedule(NIGHTLY, actor="ann")
        await client.put_schedule(Schedule("billing/nightly", "0 4 * * *", "send-invoice", 7), actor="bob")
        found = await client.schedule("billing/nightly")
        assert found is not None
        assert (found.cron, found.payload_value, found.put_by) == ("0 4 * * *", 7, "bob")

        job_id = await client.trigger_schedule("billing/nightly", command_id="go-1")
        assert job_id == "billing/nightly@trigger-go-1"
        assert await client.trigger_schedule("billing/nightly", command_id="go-1") == job_id
        assert await client.trigger_schedule("billing/nightly") != job_id
        job = h.job(job_id)
        assert job is not None
        assert (job.payload_value, job.schedule_id) == (7, "billing/nightly")

        await client.remove_schedule("billing/nightly", actor="ann")
        assert await client.schedule("billing/nightly") is None
        for call in (client.remove_schedule, client.trigger_schedule):
            with pytest.raises(ScheduleNotFound, match="billing/nightly"):
                await call("billing/nightly")


async def test_errors_name_the_malformed_field(client: Client) -> None:
    for call, field in (
        (client.cancel("no id"), "job_id"),
        (client.requeue("/k"), "job_id"),
        (client.get("q/"), "job_id"),
        (client.wait("q"), "job_id"),
        (client.pause_queue("a b"), "queue"),
        (client.resume_queue(""), "queue"),
        (client.set_concurrency_limit("q", 0), "limit"),
        (client.cancel("q/k", actor="a" * 201), "actor"),
        (client.put_schedule(NIGHTLY, command_id="c" * 101), "command_id"),
        (client.remove_schedule("nightly"), "schedule_id"),
        (client.trigger_schedule("billing/"), "schedule_id"),
        (client.schedule("a b/c"), "schedule_id"),
        (client.schedules("a b"), "queue"),
    ):
        with pytest.raises(InvalidCommand) as caught:
            await call
        assert caught.value.field == field
