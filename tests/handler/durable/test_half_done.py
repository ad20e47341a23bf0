"""The options that cancel a job with recorded steps, and the warnings that name them."""

import pytest

from tidelog import App, Schedule, StrictContext
from tidelog.testing import Harness

app = App()


@app.job("remind")
async def remind(ctx: StrictContext) -> None:
    await ctx.step("render", str, "your cart")
    await ctx.sleep("an hour", 3_600)


@pytest.mark.parametrize(
    ("options", "states", "named"),
    [
        (
            {"on_conflict": "replace"},
            ["Succeeded", "Cancelled", "Succeeded"],
            ['on_conflict="replace_half_done"'],
        ),
        ({"on_conflict": "replace_half_done"}, ["Cancelled", "Cancelled", "Succeeded"], []),
        ({"expires_in": 30}, ["DeadLettered"] * 3, ["cancel_at_deadline=True"]),
        ({"expires_in": 30, "cancel_at_deadline": True}, ["Cancelled"] * 3, []),
    ],
)
async def test_a_job_with_steps_is_cancelled_only_on_request_and_one_warning_says_how(
    options, states, named, caplog
) -> None:
    async with Harness(app) as h:
        for _ in states:
            await h.enqueue(remind.job(), unique_key="cart", **options)
            await h.advance(60)
        await h.run_until_idle()
        assert [job.state for job in h.jobs()] == states
    for warning, option in zip(caplog.messages, named, strict=True):
        assert option in warning


async def test_the_retry_of_a_half_done_job_never_overwrites_its_replacement() -> None:
    shop, prices, outages = App(), [], [ConnectionError("the shop is busy")]

    async def push(cents: int) -> None:
        if outages:
            raise outages.pop()
        prices.append(cents)

    @shop.job("publish")
    async def publish(ctx: StrictContext, cents: int) -> None:
        await ctx.step("push", push, await ctx.step("round", int, cents))

    async with Harness(shop) as h:
        for cents in (100, 200):
            await h.enqueue(publish.job(cents), unique_key="tea", on_conflict="replace")
            await h.advance(1)
        await h.run_until_idle()
    assert prices == [100, 200]


async def test_the_jobs_of_a_schedule_are_cancelled_on_request() -> None:
    async with Harness(app) as h:
        await h.put_schedule(
            Schedule("default/s", "@daily", remind.job(), expires_in=30, cancel_at_deadline=True)
        )
        await h.advance(86_400 + 30)
        assert {(job.attempt, job.state) for job in h.jobs()} == {(1, "Cancelled")}
