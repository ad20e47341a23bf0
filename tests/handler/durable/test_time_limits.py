"""The time limits of calls and races hold, whoever has the slots and however often an attempt ends."""

import asyncio
from contextlib import suppress

import pytest

from tidelog import App, CallFailed, Retry, SignalTimeout, StrictContext
from tidelog.testing import SyncHarness

app = App()
began = []


@pytest.fixture
def h():
    began.clear()
    with SyncHarness(app) as harness:
        yield harness


@app.job("courier")
async def courier(seconds: float) -> str:
    began.append(seconds)
    await asyncio.sleep(seconds)
    return "courier"


@app.job("broker")
async def broker(ctx: StrictContext, seconds: float) -> str:
    return await ctx.call("courier", courier.job(seconds))


@app.job("fulfil")
async def fulfil(ctx: StrictContext, seconds: float, is_nested: bool = False) -> str:
    try:
        return await ctx.call("courier", (broker if is_nested else courier).job(seconds), timeout=60)
    except CallFailed as failure:
        return "post" if failure.timed_out else "failed"


@app.job("hurry")
async def hurry(ctx: StrictContext, seconds: float, is_nested: bool = False) -> str:
    child = (broker if is_nested else courier).job(seconds)
    winner, _ = await ctx.race("first", courier=ctx.call("courier", child), post=ctx.sleep("limit", 60))
    return winner


def outputs(h, job_ids):
    return [h.job(job_id).output_value for job_id in job_ids]


@pytest.mark.parametrize("caller", [fulfil, hurry], ids=["timeout", "race"])
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("is_fair", [False, True])
def test_hanging_children_in_all_slots_of_a_key_do_not_switch_off_the_limit(h, caller, is_nested, is_fair):
    h.set_key_limit("default", 5)
    h.set_fairness("default", is_fair)
    job_ids = [h.enqueue(caller.job(7_200, is_nested), concurrency_key="acme") for _ in range(5)]
    h.advance(59)
    assert outputs(h, job_ids) == [None] * 5
    h.advance(2)
    assert outputs(h, job_ids) == ["post"] * 5


def test_a_child_in_the_backlog_of_its_key_does_not_begin_after_its_timeout(h):
    h.set_key_limit("default", 1)
    job_ids = [h.enqueue(fulfil.job(25), concurrency_key="acme") for _ in range(5)]
    h.advance(61)
    assert outputs(h, job_ids) == ["courier", "courier", "post", "post", "post"]
    assert len(began) == 3


async def search(seconds):
    began.append(seconds)
    await asyncio.sleep(seconds)


async def time_limit(ctx, kind):
    with suppress(SignalTimeout, CallFailed):
        if kind == "sleep":
            await ctx.sleep("limit", 60)
        elif kind == "signal":
            await ctx.wait_for("limit", timeout=60)
        else:
            await ctx.call("limit", courier.job(7_200), timeout=60)


@app.job("quote", timeout=25)
async def quote(ctx: StrictContext, kind: str) -> str:
    winner, _ = await ctx.race("first", found=ctx.step("search", search, 3_600), limit=time_limit(ctx, kind))
    return winner


@pytest.mark.parametrize("kind", ["sleep", "signal", "call"])
def test_the_limit_of_a_race_does_not_start_over_with_each_attempt(h, kind):
    job_id = h.enqueue(quote.job(kind), retry=Retry(delays=[1]))
    h.advance(59)
    assert (h.job(job_id).state, h.job(job_id).attempt) == ("Leased", 3)
    h.advance(4)
    assert h.job(job_id).output_value == "limit"


def test_no_step_begins_after_its_limit_has_ended_between_two_attempts(h):
    job_id = h.enqueue(quote.job("sleep"), retry=Retry(delays=[100]))
    h.advance(200)
    assert (h.job(job_id).output_value, began) == ("limit", [3_600])


def test_a_requeue_starts_the_limit_again(h):
    job_id = h.enqueue(quote.job("sleep"), retry=Retry(max_attempts=1))
    h.advance(1_000)
    h.requeue(job_id)
    h.advance(1_000)
    assert (h.job(job_id).state, began) == ("DeadLettered", [3_600] * 2)


@app.job("watch", timeout=90)
async def watch(ctx: StrictContext) -> list[str]:
    winners = []
    for number in range(4):
        stop, work = ctx.wait_for("stop", timeout=60), ctx.step(f"work-{number}", search, 40)
        winners.append((await ctx.race(f"round-{number}", stop=stop, work=work))[0])
    return winners


def test_a_wait_that_has_lost_to_a_step_leaves_no_timeout_or_record_behind(h):
    job_id = h.enqueue(watch.job(), retry=Retry(delays=[1]))
    h.advance(300)
    assert (h.job(job_id).output_value, h.job(job_id).attempt) == (["work"] * 4, 2)
    assert "stop" not in [step.name for step in h.steps(job_id)]
