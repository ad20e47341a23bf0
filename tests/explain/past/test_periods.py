"""The past in a harness, whose virtual time makes all seconds exact."""

import asyncio
from dataclasses import astuple
from datetime import datetime, timedelta
from random import Random

import pytest

from tidelog import App, InvalidCommand, JobContext, KeyUsage, Retry, Snooze, StrictContext, UnknownQueue
from tidelog.encryption import Encryption, Keys
from tidelog.explain.past import worksheet
from tidelog.testing import Harness, SyncHarness, WorkerSettings

app = App()


@app.job("work", queue="hooks", retry=Retry(max_attempts=2, delays=[100]))
async def work(ctx: JobContext, seconds: float = 0, failures: int = 0, snoozes: bool = False) -> None:
    await asyncio.sleep(seconds)
    if snoozes and ctx.attempt == 1:
        raise Snooze(50)
    if ctx.attempt <= failures:
        raise ValueError("refused")
    ctx.add_tag("delivered")


@app.job("approve", queue="approvals")
async def approve(ctx: StrictContext) -> None:
    await ctx.step("ask", asyncio.sleep, 2)
    await ctx.wait_for("answer", timeout=86_400)
    await ctx.step("book", asyncio.sleep, 3)


@pytest.fixture(autouse=True, params=["in memory", "set aside"])
def memory(request, monkeypatch):
    if request.param == "set aside":
        monkeypatch.setattr(worksheet, "MAX_JOBS_IN_MEMORY", 1)


def figures(h, **filters):
    return {
        job.job_id.partition("/")[2]: (
            job.state,
            job.attempts,
            job.failed_attempts,
            job.wait_seconds,
            job.work_seconds,
        )
        for job in h.past_jobs(**filters)
    }


def test_support_finds_the_jobs_of_a_tenant_after_their_purge():
    with SyncHarness(app) as h:
        since = h.now
        for tenant in ("acme", "other", "acme"):
            h.enqueue(work.job(), concurrency_key=tenant, tags=[{"tenant": tenant}])
        h.advance(timedelta(days=3))
        assert list(h.client.jobs()) == []
        by_tag = list(h.client.past_jobs(since=since, tags=[{"tenant": "acme"}]))
        assert by_tag == list(h.client.past_jobs(since=since, concurrency_key="acme"))
        assert [(job.state, job.concurrency_key, job.tags) for job in by_tag] == [
            ("Succeeded", "acme", (("tenant", "acme"), "delivered"))
        ] * 2
        # A purge is no change of state.
        assert list(h.past_jobs(since=since + timedelta(hours=1))) == []


def test_each_filter_narrows():
    with SyncHarness(app) as h:
        since = h.now
        h.enqueue(work.job(), key="both", concurrency_key="acme", tags=[{"tenant": "acme"}, "news"])
        h.enqueue(work.job(0, 9), key="failed", concurrency_key="acme", tags=[{"tenant": "acme"}])
        h.enqueue(work.job(), key="news", tags=["news"])
        h.enqueue(approve.job(), key="approval", concurrency_key="acme")
        h.advance(1_000)
        assert list(figures(h, since=since, tags=["tenant=acme", "news"])) == ["both"]
        assert list(figures(h, since=since, any_tags=["tenant=acme", "news"])) == ["both", "failed", "news"]
        assert list(figures(h, since=since, any_tags=[])) == []
        assert list(figures(h, since=since, tags=["delivered"], concurrency_key="acme")) == ["both"]
        assert list(figures(h, since=since, queue="approvals")) == ["approval"]


def test_the_totals_of_each_key_have_its_waits_and_its_work():
    with SyncHarness(app, worker=WorkerSettings(concurrency=1)) as h:
        since = h.now
        h.enqueue(work.job(10), concurrency_key="acme")
        h.enqueue(work.job(4, 9), concurrency_key="acme")
        h.enqueue(work.job(1, snoozes=True), concurrency_key="zenith")
        h.enqueue(work.job(7), delay=500)
        h.cancel(h.enqueue(work.job(), concurrency_key="zenith"))
        h.advance(1_000)
        assert list(h.key_usage(since=since)) == [
            KeyUsage("hooks", None, 1, 1, 0, 0, 1, 0, 0.0, 0.0, 7.0),
            KeyUsage("hooks", "acme", 2, 1, 1, 0, 3, 2, 10.0, 10.0, 18.0),
            KeyUsage("hooks", "zenith", 2, 1, 0, 1, 2, 0, 14.0, 14.0, 2.0),
        ]


def test_an_attempt_counts_in_the_period_in_which_it_ends():
    with SyncHarness(app) as h:
        since = h.now
        h.enqueue(work.job(20), key="long", concurrency_key="acme")
        approval = h.enqueue(approve.job(), key="approval", concurrency_key="acme")
        h.advance(10)
        middle = h.now
        h.advance(100)
        h.signal_job(approval, "answer")
        h.advance(100)
        assert figures(h, since=since, until=middle) == {
            "long": ("Leased", 0, 0, 0, 0),
            "approval": ("Scheduled", 1, 0, 0, 2),
        }
        assert figures(h, since=middle, concurrency_key="acme") == {
            "long": ("Succeeded", 1, 0, 0, 20),
            "approval": ("Succeeded", 1, 0, 0, 3),
        }


def test_a_requeued_job_is_one_job_and_a_reused_id_is_another():
    with SyncHarness(app) as h:
        since = h.now
        job_id = h.enqueue(work.job(1, 9), key="k", concurrency_key="acme")
        h.advance(500)
        h.requeue(job_id)
        h.advance(500)
        h.purge(job_id)
        h.enqueue(work.job(5), key="k", concurrency_key="zenith")
        h.advance(500)
        first, second = h.past_jobs(since=since)
        assert (first.concurrency_key, first.state, first.failed_attempts) == ("acme", "DeadLettered", 4)
        assert first.cause == "ValueError: refused"
        assert (second.concurrency_key, second.attempts, second.work_seconds) == ("zenith", 1, 5)


@pytest.mark.parametrize("seed", range(3))
def test_adjacent_periods_add_up(seed):
    random = Random(seed)  # noqa: S311
    with SyncHarness(app, worker=WorkerSettings(concurrency=2)) as h:
        times = [h.now]
        for _ in range(30):
            job = work.job(random.randrange(20), random.randrange(3), snoozes=random.random() < 0.3)
            h.enqueue(job, concurrency_key="acme", delay=random.randrange(30))
            h.advance(random.randrange(1, 10))
            times.append(h.now)
        h.advance(3_000)
        (whole,) = h.key_usage(since=times[0])
        middle = random.choice(times[10:])
        (before,), (after,) = h.key_usage(since=times[0], until=middle), h.key_usage(since=middle)
        for name in ("succeeded", "failed", "attempts", "failed_attempts", "wait_seconds", "work_seconds"):
            assert getattr(before, name) + getattr(after, name) == getattr(whole, name) > 0


async def test_no_answer_has_a_payload_or_an_encrypted_message():
    secretive = App(encryption=Encryption(Keys({"k1": bytes(32)}, current="k1")))

    @secretive.job("fail", retry=Retry(max_attempts=1))
    async def fail(word: str) -> None:
        raise ValueError(word)

    async with Harness(secretive) as h:
        since = h.now
        await h.enqueue(fail.job("swordfish"))
        await h.run_until_idle()
        (job,) = [job async for job in h.past_jobs(since=since)]
        assert (job.cause, "swordfish" in str(astuple(job))) == ("ValueError", False)


@pytest.mark.parametrize(
    ("filters", "error", "message"),
    [
        ({"concurrency_key": ""}, InvalidCommand, "not empty"),
        ({"concurrency_key": 42}, InvalidCommand, "must be a string"),
        ({"tags": ["a=1", "a=2"]}, InvalidCommand, "any_tags"),
        ({"queue": "a/b"}, InvalidCommand, "queue"),
        ({"until": datetime.fromisoformat("2020-01-01T00:00Z")}, InvalidCommand, "period is empty"),
        ({"since": datetime.fromisoformat("2026-01-01")}, ValueError, "time zone"),
    ],
)
def test_a_wrong_filter_is_named(filters, error, message):
    with SyncHarness(app) as h, pytest.raises(error, match=message):
        list(h.past_jobs(**{"since": h.now, **filters}))


def test_a_misspelt_queue_is_an_error_and_a_quiet_one_is_empty():
    with SyncHarness(app) as h:
        h.enqueue(work.job(), queue="other")
        h.advance(60)
        for quiet in ("other", "approvals"):
            assert list(h.key_usage(since=h.now, queue=quiet)) == []
        with pytest.raises(UnknownQueue, match="There is no queue hoks"):
            list(h.key_usage(since=h.now, queue="hoks"))
