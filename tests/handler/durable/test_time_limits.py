"""The time limits of calls and races hold, whoever has the slots and however often an attempt ends."""

import asyncio

import pytest

from tidelog import App, CallFailed, StrictContext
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
