"""One concurrency key has its own pause, limit, rate and weight."""

import asyncio
import random
from collections import Counter
from datetime import timedelta

import pytest

from tidelog import App, InvalidCommand, JobContext, NewJob, Snooze, StrictContext
from tidelog.testing import Harness, WorkerSettings

app = App()
started, running, most = [], Counter(), Counter()


@app.job("work")
async def work(ctx: JobContext, name: str = "", seconds: float = 1) -> None:
    key = ctx.concurrency_key
    started.append((key, name))
    running[key] += 1
    most[key] = max(most[key], running[key])
    await asyncio.sleep(seconds)
    running[key] -= 1


@app.job("throttled")
async def throttled(ctx: JobContext, seconds: float = 0) -> None:
    await asyncio.sleep(seconds)
    if ctx.attempt == 1:
        raise Snooze(delay=60, pause_key=True)


@app.job("throttled-beside-a-sleep")
async def throttled_beside_a_sleep(ctx: StrictContext) -> None:
    def refuse():
        raise Snooze(delay=60, pause_key=True)

    await ctx.gather(ctx.sleep("long", 600), ctx.step("ask", refuse))


def jobs(key, count, seconds=1, **options):
    return [NewJob(work.job(str(number), seconds), concurrency_key=key, **options) for number in range(count)]


def starts():
    return Counter(key for key, _ in started)


def harness(slots=10):
    started.clear(), running.clear(), most.clear()
    worker = WorkerSettings(queues=["default", "mail", "new"], concurrency=slots)
    return Harness(app, worker=worker, raise_failures=True)


@pytest.fixture(params=["in claim order", "fair"])
async def h(request):
    async with harness() as opened:
        await opened.set_fairness("default", request.param == "fair")
        yield opened


async def test_a_pause_writes_two_events_and_keeps_due_times_and_order(h):
    await h.pause_key("default", "acme")
    renewal = NewJob(work.job("renewal"), concurrency_key="acme", delay=timedelta(days=30))
    await h.enqueue_many([renewal, *jobs("acme", 100)])
    before = [(job.job_id, job.due_time, job.version) for job in h.jobs()]
    await h.enqueue_many(jobs("globex", 3) + jobs(None, 2))
    await h.advance(3_600)
    assert starts() == {"globex": 3, None: 2}
    assert [(job.job_id, job.due_time, job.version) for job in h.jobs(state="Scheduled")] == before
    await h.enqueue(work.job("late"), concurrency_key="acme")
    assert await h.resume_key("default", "acme") == []
    await h.advance(60)
    assert [name for key, name in started if key == "acme"] == [*map(str, range(100)), "late"]


async def test_a_timed_pause_ends_by_itself_and_shortens_no_other(h):
    await h.pause_key("default", "acme", duration=60)
    await h.pause_key("default", "acme", duration=5)
    await h.pause_key("default", "globex")
    await h.pause_key("default", "globex", duration=5)
    await h.enqueue_many(jobs("acme", 1) + jobs("globex", 1))
    await h.advance(59.9)
    assert not started
    await h.advance(0.1)
    assert starts() == {"acme": 1}


async def test_a_handler_pauses_only_its_own_key(h):
    await h.enqueue(throttled.job(), concurrency_key="acme")
    await h.run_due()
    await h.enqueue_many(jobs("acme", 2) + jobs("globex", 2))
    await h.advance(59)
    assert starts() == {"globex": 2}
    await h.advance(2)
    assert len(h.jobs(state="Succeeded")) == 5


async def test_a_step_pauses_its_key_beside_another_wait(h):
    await h.enqueue(throttled_beside_a_sleep.job(), concurrency_key="acme")
    await h.run_due()
    await h.enqueue_many(jobs("acme", 1))
    await h.advance(59)
    assert not started


async def test_a_handler_does_not_end_the_pause_of_an_operator(h):
    await h.enqueue(throttled.job(seconds=2), concurrency_key="acme")
    await h.advance(1)
    await h.pause_key("default", "acme")
    await h.advance(600)
    assert [(job.state, job.attempt) for job in h.jobs()] == [("Scheduled", 1)]


async def test_a_job_without_a_key_pauses_nothing_and_says_so(h, caplog):
    await h.enqueue(throttled.job())
    await h.run_due()
    await h.enqueue_many(jobs(None, 1))
    await h.advance(2)
    assert starts() == {None: 1}
    assert "has no concurrency key, so pause_key has paused nothing" in caplog.text


async def test_one_call_suspends_a_tenant_in_all_queues_and_leaves_its_other_pauses(h):
    await h.pause_key("mail", "acme")
    await h.pause_key("*", "acme")
    for queue in ("default", "mail", "new"):
        await h.enqueue_many(jobs("acme", 1, queue=queue) + jobs("globex", 1, queue=queue))
    await h.advance(600)
    assert starts() == {"globex": 3}
    assert await h.resume_key("default", "acme") == ["*"]
    assert await h.resume_key("*", "acme") == ["mail"]
    await h.advance(5)
    assert [job.queue for job in h.jobs(state="Scheduled")] == ["mail"]


async def test_a_limit_of_its_own_may_be_higher_or_lower_than_that_of_the_queue(h):
    await h.set_key_limit("default", 2)
    await h.set_key("default", "paying", limit=5)
    await h.set_key("default", "trial", limit=1)
    await h.enqueue_many(jobs("trial", 9) + jobs("free", 9) + jobs("paying", 9))
    await h.advance(1.5)
    assert most == {"trial": 1, "free": 2, "paying": 5}
    await h.set_key("default", "trial", limit=None)
    await h.run_until_idle()
    assert most["trial"] == 2


async def test_a_rate_of_its_own_replaces_that_of_the_queue_and_no_repeat_refills_it(h):
    await h.set_rate_limit("default", 2, per=60, per_key=True)
    await h.set_key("default", "paying", rate="6/min burst 3")
    await h.enqueue_many(jobs("free", 20) + jobs("paying", 20))
    for _ in range(6):
        await h.set_key("default", "paying", rate="6/min burst 3")
        await h.set_key("default", "paying", limit=4)
        await h.advance(10)
    assert starts() == {"free": 1 + 2, "paying": 3 + 6}
    assert len([event for event in h.transitions() if event.TYPE == "key_set"]) == 2
    await h.set_rate_limit("default", None, per_key=True)
    await h.set_key("default", "paying", rate="1/min burst 10")
    await h.advance(59)
    assert starts() == {"free": 20, "paying": 9}


async def test_a_delayed_job_does_not_slow_a_key_with_a_rate(h):
    await h.set_key("default", "acme", rate="1/2s")
    await h.enqueue_many(jobs("acme", 1, delay=30) + jobs("globex", 1, delay=7) + jobs("acme", 10))
    await h.advance(18)
    assert starts()["acme"] == 10


@pytest.mark.parametrize("slots", [1, 10, 40])
@pytest.mark.parametrize("weights", [(3, 1), (7, 5, 2), (20, *[1] * 12)], ids=str)
async def test_starts_follow_the_weights(slots, weights):
    rng, total = random.Random(slots), 300 + 25 * slots  # noqa: S311
    async with harness(slots) as h:
        await h.set_fairness("default", True)
        for number, weight in enumerate(weights):
            await h.set_key("default", str(number), weight=weight)
            count = 2 * slots + int(1.2 * total * weight / sum(weights))
            await h.enqueue_many(
                NewJob(work.job("", rng.uniform(0.5, 1.5)), concurrency_key=str(number)) for _ in range(count)
            )
        await h.advance(total / slots)
    for number, weight in enumerate(weights):
        assert starts()[str(number)] == pytest.approx(len(started) * weight / sum(weights), rel=0.1)


async def test_the_lowest_weight_never_starves_and_an_idle_key_saves_no_credit():
    async with harness(1) as h:
        await h.set_key("default", "large", weight=100)
        await h.enqueue_many(jobs("large", 600, 0.1))
        await h.advance(30)
        started.clear()
        await h.enqueue_many(jobs("small", 50, 0.1))
        await h.advance(25)
    assert starts()["small"] == 3


async def test_a_stream_of_new_keys_does_not_starve_a_key_with_a_weight():
    async with harness() as h:
        await h.set_key("default", "paying", weight=100)
        await h.enqueue_many(jobs("paying", 300))
        for second in range(30):
            await h.enqueue_many(job for number in range(11) for job in jobs(f"{second}-{number}", 1))
            await h.advance(1)
    assert 60 < starts()["paying"] < 200  # of 300 starts


async def test_a_harness_is_not_idle_while_a_timed_pause_holds_a_job(h):
    await h.pause_key("*", "acme", duration=60)
    await h.pause_key("default", "without jobs", duration=600)
    await h.enqueue_many(jobs("acme", 1))
    began = h.now
    await h.run_until_idle()
    assert (starts(), h.now - began) == ({"acme": 1}, timedelta(seconds=61))


@pytest.mark.parametrize(
    ("queue", "key", "values", "cause"),
    [
        ("default", "acme", {"weight": 0}, "weight must be at least 1"),
        ("default", "acme", {"limit": 0}, "limit must be at least 1"),
        ("default", "acme", {"rate": 50}, 'rate is 50; write for example "100/min"'),
        ("default", "", {"limit": 1}, "concurrency_key has 0 characters"),
        ("default", None, {"limit": 1}, "concurrency_key is required"),
        ("*", "acme", {"limit": 1}, "queue must be 1 to 100 characters"),
    ],
)
async def test_a_wrong_value_is_refused_with_its_cause(queue, key, values, cause):
    async with harness() as h:
        with pytest.raises(InvalidCommand, match=cause):
            await h.set_key(queue, key, **values)
        assert not h.transitions()


async def test_a_missing_queue_or_key_pauses_nothing():
    async with harness() as h:
        for queue, key in ((None, "acme"), ("*", None), ("", "acme")):
            with pytest.raises(InvalidCommand):
                await h.pause_key(queue, key)
        assert not h.transitions()
