"""Follow-ups, calls, undos and members inherit a concurrency key."""

import asyncio
from collections import Counter

import pytest

from tidelog import App, JobContext, NewJob, Schedule, StrictContext
from tidelog.testing import Harness

app = App()
app.queue("default", key_limit=1)
running, most = Counter(), Counter()


@app.job("work")
async def work(ctx: JobContext) -> None:
    running[ctx.concurrency_key] += 1
    most[ctx.concurrency_key] = max(most[ctx.concurrency_key], running[ctx.concurrency_key])
    await asyncio.sleep(1)
    running[ctx.concurrency_key] -= 1


@app.job("declared", concurrency_key="{host}")
async def declared(host: str) -> None: ...


@app.job("fan-out")
async def fan_out(ctx: JobContext) -> None:
    for _ in range(5):
        ctx.follow_up(work.job())


@app.job("gather")
async def gather(ctx: StrictContext) -> None:
    await ctx.gather(*(ctx.call(f"work {number}", work.job()) for number in range(5)))


@app.job("gather-beside")
async def gather_beside(ctx: StrictContext) -> None:
    calls = (ctx.call(f"work {number}", work.job(), timeout=20) for number in range(5))
    await ctx.gather(ctx.step("slow", asyncio.sleep, 30), *calls)


@app.job("race")
async def race(ctx: StrictContext) -> str:
    return (
        await ctx.race("first", child=ctx.call("child", work.job()), step=ctx.step("slow", asyncio.sleep, 6))
    )[0]


@app.job("choose-calls")
def choose_calls(ctx: StrictContext) -> None:
    ctx.call_blocking("inherits", "work", {}, key="inherits")
    ctx.call_blocking("named", work.job(), key="named", concurrency_key="globex")
    ctx.call_blocking("without", work.job(), key="without", concurrency_key=False)
    ctx.call_blocking("declared", declared.job("example.org"), key="declared")


@app.job("beside")
async def beside(ctx: StrictContext) -> None:
    await ctx.gather(ctx.call("child", work.job(), timeout=3), ctx.step("slow", asyncio.sleep, 6))


@app.job("choose")
async def choose(ctx: JobContext) -> None:
    ctx.follow_up("work", {}, key="by-name", queue="other")
    ctx.follow_up(work.job(), key="named", concurrency_key="globex")
    ctx.follow_up(work.job(), key="without", concurrency_key=False)
    ctx.follow_up(declared.job("example.org"), key="declared")
    await ctx.client.enqueue(work.job(), key="enqueued")


@app.job("book")
async def book(ctx: StrictContext) -> None:
    await ctx.on_cancel("first", work.job())
    await ctx.on_cancel("second", declared.job("example.org"))
    await ctx.sleep("pause", 3_600)


@pytest.fixture
async def h():
    running.clear(), most.clear()
    async with Harness(app, raise_failures=True) as harness:
        yield harness


@pytest.mark.parametrize("starter", [fan_out, gather, gather_beside], ids=lambda each: each.wire_name)
async def test_the_limit_of_a_tenant_holds_for_the_jobs_that_its_job_starts(h, starter):
    for tenant in ("acme", "globex"):
        await h.enqueue(starter.job(), concurrency_key=tenant)
    await h.run_until_idle()
    assert len(h.jobs(state="Succeeded")) == 12
    assert most == {"acme": 1, "globex": 1}


async def test_the_follow_ups_of_a_job_without_a_key_run_at_once(h):
    await h.enqueue(fan_out.job())
    await h.run_until_idle()
    assert most == {None: 5}


async def test_a_child_runs_beside_a_step_of_its_caller_under_a_limit_of_one(h):
    await h.enqueue(beside.job(), concurrency_key="acme")
    await h.run_until_idle()
    assert [(job.state, job.concurrency_key) for job in h.jobs()] == [("Succeeded", "acme")] * 2


@pytest.mark.parametrize("fair", [False, True])
async def test_only_the_child_gets_the_slot_of_its_caller(h, fair):
    await h.set_fairness("default", fair)
    racing = await h.enqueue(race.job(), concurrency_key="acme")
    await h.enqueue_many(NewJob(work.job(), concurrency_key="acme") for _ in range(20))
    await h.advance(0.9)
    assert [job.caller is not None for job in h.jobs(wire_name="work") if job.attempt] == [True]
    await h.run_until_idle()
    assert await h.client.result(racing) == "child"
    assert most == {"acme": 1}


async def test_a_child_in_the_slot_of_its_caller_obeys_the_pause_and_the_rate_of_their_key(h):
    await h.set_key("default", "acme", rate="1/2s")
    await h.enqueue(gather_beside.job(), concurrency_key="acme")
    await h.advance(5.5)
    assert len(h.jobs(state="Succeeded")) == 2
    await h.pause_key("default", "acme", duration=5)
    await h.advance(4.9)
    assert len(h.jobs(state="Succeeded")) == 2
    await h.advance(5.2)
    assert len(h.jobs(state="Succeeded")) == 5


async def test_a_call_inherits_the_key_unless_it_names_or_declares_one(h):
    await h.enqueue(choose_calls.job(), key="caller", concurrency_key="acme")
    await h.run_until_idle()
    assert {job.job_id: job.concurrency_key for job in h.jobs(state="Succeeded")} == {
        "default/caller": "acme",
        "default/inherits": "acme",
        "default/named": "globex",
        "default/without": None,
        "default/declared": "example.org",
    }


async def test_a_named_or_declared_key_comes_first_and_a_client_passes_none_on(h):
    await h.enqueue(choose.job(), key="choose", concurrency_key="acme")
    await h.run_due()
    assert {job.job_id: job.concurrency_key for job in h.jobs()} == {
        "default/choose": "acme",
        "other/by-name": "acme",
        "default/named": "globex",
        "default/without": None,
        "default/declared": "example.org",
        "default/enqueued": None,
    }


async def test_an_undo_has_the_key_of_its_job_unless_it_declares_one(h):
    job_id = await h.enqueue(book.job(), concurrency_key="acme")
    await h.run_due()
    await h.cancel(job_id)
    await h.run_until_idle()
    assert {job.wire_name: (job.state, job.concurrency_key) for job in h.jobs()} == {
        "book": ("Cancelled", "acme"),
        "work": ("Succeeded", "acme"),
        "declared": ("Succeeded", "example.org"),
    }


async def test_a_member_has_the_key_of_its_batch_unless_it_names_one(h):
    async with h.client.batch(work.job(), concurrency_key="acme") as batch:
        await batch.enqueue(work.job())
        await batch.enqueue(work.job(), concurrency_key="globex")
        await batch.enqueue_many([work.job(), NewJob(work.job(), member_of=batch.job_id)])
    await h.run_until_idle()
    assert Counter(job.concurrency_key for job in h.jobs(state="Succeeded")) == {"acme": 4, "globex": 1}
    assert most == {"acme": 1, "globex": 1}


@pytest.mark.parametrize(
    ("job", "key", "expected"),
    [
        (work.job(), "acme", "acme"),
        (declared.job("example.org"), "acme", "acme"),
        (declared.job("example.org"), None, "example.org"),
        (declared.job("example.org"), False, None),
    ],
)
async def test_a_schedule_gives_its_key_to_its_jobs(h, job, key, expected):
    await h.client.put_schedule(Schedule("default/tick", "* * * * *", job, concurrency_key=key))
    await h.advance(60)
    assert [each.concurrency_key for each in h.jobs()] == [expected]


async def test_a_declared_schedule_has_a_key():
    app = App()
    app.schedule("default/acme", "* * * * *", app.job("bill")(lambda: None).job(), concurrency_key="acme")
    async with Harness(app) as h:
        await h.advance(60)
        assert [each.concurrency_key for each in h.jobs()] == ["acme"]
