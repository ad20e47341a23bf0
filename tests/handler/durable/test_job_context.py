"""A `JobContext` has no steps, waits or calls. Using one stops the job before any effect."""

from contextlib import suppress

import pytest
from tests.handler.durable.shop import JOB

from tidelog import JobContext, StrictContext

DAY = 86_400


def use(ctx, shop, method):
    arguments = {
        "step": [shop.do_plain, "a"],
        "sleep": [10],
        "wait_for": [],
        "call": [shop.child.job("a", 10)],
    }
    kind = method.removesuffix("_blocking")
    return getattr(ctx, method)("a", *arguments[kind], **{"timeout": DAY} if kind == "wait_for" else {})


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("method", ["step", "sleep", "wait_for", "call"])
async def test_steps_waits_and_calls_need_a_strict_context(shop, method, is_plain):
    async def handler(ctx: JobContext):
        with suppress(Exception):
            await use(ctx, shop, method)

    def plain(ctx: JobContext):
        use(ctx, shop, f"{method}_blocking")

    async def strict(ctx: StrictContext):
        await use(ctx, shop, method)

    h = await shop.start(plain if is_plain else handler)
    await h.signal_job(JOB, "a" if method == "wait_for" else "early")
    for job in h.job(JOB), await shop.requeue():
        assert "Change `JobContext` to `StrictContext`" in job.terminal_cause
        assert "or add `ctx: StrictContext`" in job.terminal_cause
    assert shop.effects == []
    shop.deploy(strict)
    assert (await shop.requeue()).state == "Succeeded"


async def test_a_step_after_a_failed_attempt_stops_the_job_too(shop):
    async def handler(ctx: JobContext):
        if ctx.attempt == 1:
            raise ConnectionError
        await ctx.step("charge", shop.do, "charge")

    assert ((await shop.run(handler)).state, shop.effects) == ("DeadLettered", [])


async def test_a_job_context_keeps_its_cursor(shop):
    async def handler(ctx: JobContext):
        ctx.save_cursor(1)
        return ctx.cursor

    assert (await shop.run(handler)).output_value == 1
