"""Order keys, deadlines and paused schedules, through the client and real handlers."""

import asyncio
from datetime import datetime, timedelta

import pytest

from tidelog import (
    App,
    GiveUp,
    InvalidCommand,
    JobContext,
    NewJob,
    NotReschedulable,
    NotSkippable,
    Retry,
    Schedule,
    ScheduleNotFound,
    TryAgain,
    Workflow,
)
from tidelog.testing import Harness

app = App()
ran = []


@app.job("book", retry=Retry(delays=[1]))
async def book(ctx: JobContext, name: str, fails: int = 0, seconds: float = 0) -> int:
    ran.append(name)
    await asyncio.sleep(seconds)
    if name == "broken":
        raise GiveUp("no such account")
    if name == "busy":
        raise TryAgain(delay=60)
    if name == "parent":
        ctx.follow_up(book.job("follow-up"), order_key="a", expires_in=timedelta(minutes=1))
    if ctx.attempt <= fails:
        raise ConnectionError
    return ctx.lease


@pytest.fixture(autouse=True)
def _no_jobs_yet():
    ran.clear()


async def test_retried_jobs_of_a_key_still_run_one_after_another():
    async with Harness(app) as h:
        await h.enqueue_many(NewJob(book.job(name, fails=1, seconds=5), order_key="a") for name in "xyz")
        await h.run_until_idle()
        assert ran == [*"xxyyzz"]
        leases = [job.output_value for job in h.jobs()]
        assert leases == [step.sequence for step in h.transitions() if step.TYPE == "leased"][1::2]


async def test_the_jobs_of_a_key_follow_each_other_without_a_delay():
    async with Harness(app) as h:
        start, names = h.now, ["parent", *map(str, range(50))]
        await h.enqueue_many(NewJob(book.job(name), order_key="a") for name in names)
        await h.run_due()
        assert (ran, h.now) == ([*names, "follow-up"], start)


async def test_a_failed_job_stops_its_key_until_it_is_skipped():
    async with Harness(app) as h:
        broken, later = [await h.enqueue(book.job(name), order_key="a") for name in ("broken", "later")]
        await h.run_until_idle()
        assert (ran, h.job(broken).stops_order) == (["broken"], True)
        with pytest.raises(NotSkippable, match="cancel it"):
            await h.client.skip(later)
        await h.client.skip(broken)
        await h.run_due()
        assert [job.state for job in h.jobs()] == ["DeadLettered", "Succeeded"]


async def test_an_expired_member_is_no_success_of_its_batch():
    async with Harness(app) as h:
        await h.pause("default")
        async with h.client.batch(book.job("report"), key="report") as batch:
            await batch.enqueue(book.job("code"), expires_in=timedelta(minutes=5))
        await h.advance(300)
        await h.resume("default")
        await h.run_until_idle()
        report = h.assert_state("default/report", "Cancelled")
        assert (ran, report.batch.succeeded, report.batch.cancelled) == ([], 0, 1)


async def test_a_retry_after_the_deadline_keeps_its_error(caplog):
    async with Harness(app) as h:
        job_id = await h.enqueue(book.job("busy"), deadline=h.now + timedelta(seconds=60))
        with pytest.raises(NotReschedulable, match="deadline"):
            await h.reschedule(job_id, delay=60)
        await h.run_until_idle()
        assert "TryAgain" in h.assert_state(job_id, "DeadLettered").terminal_cause
        assert "will not be retried" in caplog.text


async def test_steps_of_a_workflow_take_order_keys_and_deadlines():
    flow = Workflow("import")
    first = flow.add("first", book.job("first", seconds=10), order_key="a")
    flow.add("second", book.job("second"), order_key="a")
    flow.add("hurried", book.job("hurried"), after=[first], expires_in=5)
    async with Harness(app) as h:
        await h.start_workflow(flow)
        await h.run_until_idle()
        assert ran == ["first", "second"]


@pytest.mark.parametrize(
    ("options", "error", "words"),
    [
        ({"order_key": "a", "parents": ["default/p"]}, InvalidCommand, "order_key cannot be combined"),
        ({"order_key": 42}, InvalidCommand, "order_key must be a string"),
        ({"expires_in": -1}, InvalidCommand, "expires_in must be more than 0"),
        ({"deadline": datetime(2030, 1, 1)}, ValueError, "deadline: .*time zone"),  # noqa: DTZ001
        ({"deadline": 300}, TypeError, "deadline is 300; it must be a datetime"),
    ],
)
def test_wrong_options_are_refused_before_anything_is_sent(options, error, words):
    with pytest.raises(error, match=words):
        NewJob(book.job("x"), **options)


async def test_a_paused_schedule_makes_up_for_nothing():
    hourly = Schedule(
        "default/s", "@hourly", book.job("tick"), catch_up="Coalesce", expires_in=timedelta(hours=1)
    )
    async with Harness(app) as h:
        with pytest.raises(ScheduleNotFound):
            await h.client.pause_schedule("default/s")
        await h.put_schedule(hourly)
        await h.client.pause_schedule("default/s")
        await h.advance(timedelta(hours=3))
        assert (await h.client.schedule("default/s")).paused
        await h.client.resume_schedule("default/s")
        await h.advance(timedelta(hours=1))
        (job,) = h.jobs()
        assert (ran, job.deadline - job.due_time) == (["tick"], 3_600_000_000)
