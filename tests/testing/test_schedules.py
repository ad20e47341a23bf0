"""Schedules in a harness."""

from datetime import UTC, datetime, timedelta

from tidelog import App, JobContext, JobState, Retry, Schedule
from tidelog.testing import Harness

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)

app = App(name="reports")
contexts: list[JobContext] = []


@app.job("report", queue="reports", retry=Retry(max_attempts=3))
async def report(ctx: JobContext) -> None:
    contexts.append(ctx)


app.schedule("reports/noon", "0 12 * * *", report.job(), tags=["daily", {"kind": "noon"}])


async def test_the_context_describes_a_scheduled_job() -> None:
    contexts.clear()
    async with Harness(app) as h:
        assert await h.run_until_idle() == 0  # future ticks do not count
        assert await h.advance(timedelta(hours=12)) == 1
        await h.enqueue(report.job(), workflow_id="w-1", trace_context="00-1-2-01")
        await h.run_due()
        [schedule] = h.schedules()
        assert schedule.put_by == "app reports"
    scheduled, enqueued = contexts
    assert (scheduled.wire_name, scheduled.attempt, scheduled.max_attempts) == ("report", 1, 3)
    assert (scheduled.due_time, scheduled.schedule_id) == (NOON, "reports/noon")
    assert scheduled.tags == ("daily", ("kind", "noon"))
    assert (enqueued.schedule_id, enqueued.tags) == (None, ())
    assert (enqueued.workflow_id, enqueued.trace_context) == ("w-1", "00-1-2-01")


async def test_schedules_are_put_triggered_and_removed() -> None:
    async with Harness(app) as h:
        job_id = await h.trigger_schedule("reports/noon", actor="ann", command_id="again")
        assert job_id == "reports/noon@trigger-again"
        await h.run_due()
        await h.put_schedule(Schedule("reports/hourly", "0 * * * *", report.job()))
        assert await h.advance_to(NOON - timedelta(minutes=30)) == 11
        found = await h.client.schedule("reports/noon")
        assert found is not None
        assert found.last_job_state is JobState.SUCCEEDED
        listed = [schedule.schedule_id for schedule in await h.client.schedules()]
        assert listed == ["reports/hourly", "reports/noon"]
        await h.remove_schedule("reports/hourly", actor="ann")
        assert len(h.schedules("reports")) == 1
    async with Harness(app, schedules=False) as h:
        await h.advance(timedelta(days=30))
        h.assert_not_enqueued()


async def test_every_attempt_and_every_rerun_knows_its_tick() -> None:
    nightly, days = App(), []

    @nightly.job("close-day", retry=Retry(max_attempts=2, delays=[7_200]))
    async def close_day(ctx: JobContext) -> None:
        days.append(ctx.due_time)
        if len(days) <= 2:
            raise ConnectionError

    nightly.schedule("default/close", "0 23 1 1 *", close_day.job())
    async with Harness(nightly) as h:
        await h.advance(timedelta(days=2))
        [job] = h.jobs(state="DeadLettered")
        await h.requeue(job.job_id)
        await h.run_due()
        copy = await h.client.rerun(job.job_id)
        await h.run_due()
        await h.client.rerun(copy)
        await h.run_due()
    assert days == [datetime(2026, 1, 1, 23, tzinfo=UTC)] * 5
