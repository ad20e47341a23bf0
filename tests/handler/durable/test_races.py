"""A race keeps its rivals and its time limit while a step runs, and after a requeue."""

import asyncio
from contextlib import suppress

import pytest
from tests.handler.durable.shop import JOB

from tidelog import GiveUp, NotRequeueable, Retry, Snooze, Step, StepFailed, StrictContext

DAY = 86_400
ONCE = Retry(1)


@pytest.mark.parametrize("rival", ["signal", "call", "stored limit"])
async def test_a_rival_ends_a_race_within_seconds_while_a_step_runs(shop, rival):
    async def handler(ctx: StrictContext):
        async def work():
            await ctx.sleep("prepare", 50)
            await ctx.step("publish", shop.do, "publish", 600)

        if rival == "call":
            other = ctx.call("other", shop.child.job("other", 60))
        else:
            other = ctx.wait_for("stop", timeout=DAY) if rival == "signal" else ctx.sleep("limit", 60)
        return (await ctx.race("race", work=work(), other=other))[0]

    h = await shop.start(handler)
    await h.advance(60)
    if rival == "signal":
        await h.signal_job(JOB, "stop")
    await h.advance(3)
    assert h.job(JOB).output_value == "other"
    await shop.finish()
    assert "publish" not in shop.effects


async def test_a_harness_waits_for_a_stuck_step_only_once(shop, caplog):
    async def handler(ctx: StrictContext):
        return await ctx.race("race", work=ctx.step("work", asyncio.Event().wait), late=ctx.sleep("late", 20))

    assert (await shop.run(handler, patience=0.05)).output_value == ["late", None]
    assert caplog.text.count("Virtual time continues without it") == 1


async def test_a_snooze_does_not_start_the_timeout_of_a_call_that_has_not_begun(shop):
    async def handler(ctx: StrictContext):
        async def hesitate():
            if ctx.attempt == 1:
                raise Snooze(delay=20)

        return await ctx.gather(ctx.call("call", shop.child.job("child"), timeout=10), hesitate())

    assert (await shop.run(handler)).output_value == ["child", None]


async def test_a_step_without_a_rival_from_outside_does_not_keep_polling(shop):
    async def handler(ctx: StrictContext):
        await ctx.race("race", a=ctx.step("a", shop.do, "a", 60), b=ctx.step("b", shop.do, "b", 70))
        await ctx.gather(ctx.step("c", shop.do, "c", 60), ctx.sleep("pause", 100))

    assert (await shop.run(handler)).state == "Succeeded"
    [poll] = [command for command in shop.h.script() if b"poll_steps" in command]
    assert b"wait_ends" in poll, "the end of the sleep is stored once"


def order(shop, rival, *, is_buggy=False):
    async def handler(ctx: StrictContext):
        async def work():
            try:
                await ctx.step("charge", shop.do, "charge")
                if is_buggy:
                    raise GiveUp("a bug")
                await ctx.step(Step("pack", retry=ONCE), shop.do, "pack")
                await ctx.sleep("until-pickup", 600)
                await ctx.step("ship", shop.do, "ship")
            except asyncio.CancelledError:
                await ctx.step("refund", shop.do, "refund")
                raise

        return (await ctx.race("order", work=work(), rival=rival(ctx)))[0]

    return handler


def withdrawal(ctx):
    return ctx.wait_for("withdrawal", timeout=DAY)


@pytest.mark.parametrize("options", [{}, {"retry_failed": True}, {"from_step": "pack"}])
@pytest.mark.parametrize("when", ["before", "after", "never"])
@pytest.mark.parametrize("replay", [False, True])
async def test_a_requeue_keeps_the_rivals(shop, options, when, replay):
    shop.broken = {"pack"}
    assert (await shop.run(order(shop, withdrawal), replay=replay)).state == "DeadLettered"
    shop.broken.clear()
    if when == "before":
        await shop.h.signal_job(JOB, "withdrawal")
    await shop.h.requeue(JOB, **options)
    await shop.h.advance(60)
    if when == "after":
        await shop.h.signal_job(JOB, "withdrawal")
    job = await shop.finish()
    # `from_step` drops what was recorded after the step, and `requeue` lists that.
    is_withdrawn = when == "after" or (when == "before" and "from_step" not in options)
    assert (job.output_value, shop.effects[-1]) == (("rival", "refund") if is_withdrawn else ("work", "ship"))
    assert shop.effects.count("charge") == 1


async def test_a_fixed_bug_in_the_winner_keeps_the_rivals(shop):
    assert (await shop.run(order(shop, withdrawal, is_buggy=True))).state == "DeadLettered"
    await shop.h.signal_job(JOB, "withdrawal")
    shop.deploy(order(shop, withdrawal), version=2)
    assert ((await shop.requeue()).output_value, shop.effects) == ("rival", ["charge", "refund"])


async def test_a_requeue_keeps_the_time_limit(shop):
    shop.broken = {"pack"}
    await shop.run(order(shop, lambda ctx: ctx.sleep("limit", 100)))
    shop.broken.clear()
    assert ((await shop.requeue()).output_value, shop.effects[-2:]) == ("rival", ["pack", "refund"])


async def test_a_requeue_calls_a_cancelled_rival_again(shop):
    shop.broken = {"pack"}
    await shop.run(order(shop, lambda ctx: ctx.call("rival", shop.child.job("rival", 100))))
    assert shop.children() == {"rival": "Cancelled"}
    shop.broken.clear()
    assert ((await shop.requeue()).output_value, shop.effects[-2:]) == ("rival", ["rival", "refund"])


async def test_a_race_whose_loser_has_cleaned_up_is_not_decided_again(shop):
    async def handler(ctx: StrictContext):
        await ctx.race(
            "race",
            fails=ctx.step(Step("fails", retry=ONCE), shop.do, "fails", 5),
            order=order(shop, withdrawal)(ctx),
        )

    shop.broken = {"fails"}
    await shop.run(handler)
    assert shop.effects == ["charge", "pack", "fails!", "refund"]
    shop.broken.clear()
    with pytest.raises(NotRequeueable, match="tidelog rerun"):
        await shop.requeue()


async def test_retry_failed_does_not_revive_a_loser_that_has_cleaned_up(shop):
    async def handler(ctx: StrictContext):
        async def rival():
            try:
                await ctx.step("reserve", shop.do, "reserve")
                await ctx.wait_for("confirmed", timeout=DAY)
            except asyncio.CancelledError:
                await ctx.step("release", shop.do, "release")
                raise

        return await ctx.race("race", a=ctx.step(Step("a", retry=ONCE), shop.do, "a", 5), b=rival())

    shop.broken = {"a"}
    await shop.run(handler)
    shop.broken.clear()
    await shop.h.signal_job(JOB, "confirmed")
    assert (await shop.requeue(retry_failed=True)).output_value == ["a", "a"]


@pytest.mark.parametrize(("new", "output"), [([], "failed"), (["log"], None)])
async def test_a_caught_failure_does_not_lose_its_race_in_a_new_version(shop, new, output):
    def release(*steps):
        async def handler(ctx: StrictContext):
            async def work():
                for name in steps:
                    await ctx.step(Step(name, retry=ONCE), shop.do, name)

            try:
                await ctx.race("race", work=work(), rival=withdrawal(ctx))
            except StepFailed:
                await ctx.sleep("pause", 100)
                return "failed"

        return handler

    shop.broken = {"pack"}
    h = await shop.start(release("pack"))
    shop.deploy(release(*new, "pack"), version=2)
    await h.signal_job(JOB, "withdrawal")
    job = await shop.finish()
    assert (job.output_value, shop.effects) == (output, ["pack!"])
    if new:
        assert "begins 'log' without having met the step 'pack'" in job.terminal_cause
        shop.deploy(release("pack"), version=3)
        assert ((await shop.requeue()).output_value, shop.effects) == ("failed", ["pack!"])


async def test_retry_failed_after_a_deploy_does_not_take_later_steps_for_the_past_of_a_loser(shop):
    async def handler(ctx: StrictContext):
        async def notify(how, pause):
            with suppress(StepFailed):
                await ctx.step(Step(how, retry=ONCE), shop.do, how)
            await ctx.sleep(f"after-{how}", pause)

        await ctx.race("race", sms=notify("sms", 100), mail=notify("mail", 1))
        await ctx.step("charge", shop.do, "charge")
        await ctx.step(Step("ship", retry=ONCE), shop.do, "ship")

    shop.broken = {"sms", "mail", "ship"}
    await shop.run(handler)
    shop.broken, shop.effects = set(), []
    shop.deploy(handler, version=2)
    job = await shop.requeue(retry_failed=True)
    assert (job.terminal_cause, job.state, shop.effects) == (None, "Succeeded", ["mail", "ship"])
