"""Repairs lose nothing, in whatever order and however late an operator makes them."""

from datetime import timedelta

import pytest

from tidelog import App, GiveUp, JobContext, StrictContext
from tidelog.testing import Harness

DAY = timedelta(days=1)
SITE = {"home": ["docs", "blog"], "docs": ["a", "b"], "blog": ["c"], "a": [], "b": [], "c": []}

app = App()
down, charges = set(), []


@app.job("crawl")
async def crawl(ctx: JobContext, page: str) -> str:
    if page in down:
        raise GiveUp("the server is down")
    for link in SITE[page]:
        ctx.follow_up(crawl.job(link), key=link, same_batch=True)
    return page


@app.job("site-map")
async def site_map(ctx: JobContext) -> list[str]:
    return sorted([page.output_value async for page in ctx.members() if page.state == "Succeeded"])


def ship() -> None:
    if down:
        raise GiveUp("the warehouse refuses")


@app.job("fulfil")
async def fulfil(ctx: StrictContext) -> None:
    await ctx.step("charge", charges.append, 1)
    await ctx.step("ship", ship)


@app.job("order")
async def order(ctx: StrictContext) -> None:
    await ctx.gather(ctx.call("fulfil", fulfil.job()), ctx.sleep("return-period", 10 * DAY))


@pytest.fixture
async def h():
    down.update(("docs", "blog"))
    charges.clear()
    async with Harness(app) as harness:
        yield harness


async def start_crawl(h, **options):
    async with h.batch(site_map.job(), **options) as batch:
        await batch.enqueue(crawl.job("home"), key="home")
    await h.run_until_idle()
    return batch.job_id


@pytest.mark.parametrize("runs_before_revive", [False, True])
async def test_the_follow_ups_of_a_requeued_member_join_their_batch(h, runs_before_revive):
    batch = await start_crawl(h)
    down.clear()
    await h.client.jobs(states=["DeadLettered"]).requeue()
    if runs_before_revive:
        await h.run_until_idle()
    await h.revive(batch)
    await h.run_until_idle()
    assert h.job(batch).output_value == sorted(SITE)


@pytest.mark.parametrize("mode", ["OnSuccess", "OnAnyTerminal"])
@pytest.mark.parametrize("page", ["docs", "blog"])
async def test_a_batch_stays_as_long_as_any_failed_member(h, mode, page):
    await start_crawl(h, mode=mode)
    await h.advance(13 * DAY)
    await h.requeue(f"default/{page}")
    await h.advance(13 * DAY)
    down.clear()
    await h.requeue(f"default/{page}")
    await h.run_due()
    assert {h.job(f"default/{link}").state for link in SITE[page]} == {"Succeeded"}
    await h.advance(30 * DAY)
    assert h.jobs() == []


async def test_a_batch_that_an_operator_has_cancelled_gets_no_more_members(h):
    down.clear()
    async with h.batch(site_map.job()) as batch:
        await batch.enqueue(crawl.job("home"), key="home")
    await h.cancel(batch.job_id)
    await h.run_until_idle()
    others = [job for job in h.jobs(wire_name="crawl") if job.job_id != "default/home"]
    assert [(job.state, job.attempt, job.member_of) for job in others] == [("Cancelled", 0, None)] * 2


async def test_a_caller_keeps_a_child_that_has_failed_long_before_it(h):
    job_id = await h.enqueue(order.job())
    await h.advance(20 * DAY)
    down.clear()
    await h.requeue(job_id)
    await h.run_due()
    assert (h.job(job_id).state, charges) == ("Succeeded", [1])
    await h.advance(15 * DAY)
    assert h.jobs() == []
