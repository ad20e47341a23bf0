"""`requeue(retry_failed=True)` after a deploy: a correct handler goes on, and a renamed step does not."""

from contextlib import suppress

import pytest
from tests.handler.durable.shop import JOB

from tidelog import CallFailed, GiveUp, Retry, Step, StepFailed, StrictContext

ONCE = Retry(1)


def newsletter(shop, *, names=("a", "b", "c", "d"), then=(), retry=ONCE):
    async def handler(ctx: StrictContext) -> None:
        failed = 0
        for name in names:
            try:
                await ctx.step(Step(name, retry=retry), shop.do, name)
            except StepFailed:
                failed += 1
        if failed:
            raise GiveUp(f"{failed} mails have failed")
        for name in then:
            await ctx.step(name, shop.do, name)

    return handler


async def fail(shop, handler, *broken):
    """Leaves a dead letter of version 1, mends what was broken, and forgets the effects so far."""
    shop.broken.update(broken)
    assert (await shop.run(handler)).state == "DeadLettered"
    shop.broken.clear()
    shop.effects.clear()


@pytest.mark.parametrize("broken", [["a"], ["b"], ["a", "c"], ["d"]], ids="+".join)
async def test_the_failed_steps_of_a_loop_run_again_and_a_new_step_follows(shop, broken):
    await fail(shop, newsletter(shop), *broken)
    shop.deploy(newsletter(shop, then=["statistics"]), 2)
    assert (await shop.requeue(retry_failed=True)).state == "Succeeded"
    assert shop.effects == [*broken, "statistics"]


async def test_a_retried_step_gets_all_its_tries_across_pauses(shop):
    await fail(shop, newsletter(shop), "b")
    shop.deploy(newsletter(shop, retry=Retry(3, delays=[60])), 2)
    shop.broken.add("b")
    await shop.h.requeue(JOB, retry_failed=True)
    await shop.h.advance(90)
    shop.broken.clear()
    assert (await shop.finish()).state == "Succeeded"
    assert shop.effects == ["b!", "b!", "b"]


async def test_a_plain_handler_goes_on_too(shop):
    def handler(ctx: StrictContext) -> None:
        for name in "abc":
            with suppress(StepFailed):
                ctx.step_blocking(Step(name, retry=ONCE), shop.do_plain, name)
        if shop.broken:
            raise GiveUp

    await fail(shop, handler, "a")
    shop.deploy(handler, 2)
    assert (await shop.requeue(retry_failed=True)).state == "Succeeded"
    assert shop.effects == ["a"]


async def test_failed_calls_and_races_run_again(shop):
    async def handler(ctx: StrictContext) -> None:
        with suppress(CallFailed):
            await ctx.call("a", shop.child.job("a"), timeout=600)
        with suppress(StepFailed):
            await ctx.race(
                "race", b=ctx.step(Step("b", retry=ONCE), shop.do, "b"), late=ctx.sleep("late", 600)
            )
        await ctx.step("c", shop.do, "c")
        if shop.broken:
            raise GiveUp

    await fail(shop, handler, "a", "b")
    shop.deploy(handler, 2)
    job = await shop.requeue(retry_failed=True)
    assert job.state == "Succeeded", job.terminal_cause
    assert shop.effects == ["a", "b"]


async def test_a_success_may_leave_out_what_only_the_failure_needed(shop):
    async def handler(ctx: StrictContext) -> None:
        with suppress(StepFailed):
            await ctx.step(Step("card", retry=ONCE), shop.do, "card")
            return
        await ctx.step("reminder", shop.do, "reminder")
        raise GiveUp

    await fail(shop, handler, "card")
    shop.deploy(handler, 2)
    assert (await shop.requeue(retry_failed=True)).state == "Succeeded"
    assert shop.effects == ["card"]


@pytest.mark.parametrize(
    ("names", "effects", "skipped"),
    [("Abcd", [], "a"), ("abCd", ["b"], "c"), ("abcD", ["b"], "d"), ("aBcd", [], "c")],
    ids=["before", "next", "later", "the failed one"],
)
async def test_a_renamed_step_stops_the_job_until_the_name_is_back(shop, names, effects, skipped):
    await fail(shop, newsletter(shop), "b")
    shop.deploy(newsletter(shop, names=names), 2)
    job = await shop.requeue(retry_failed=True)
    assert job.state == "DeadLettered"
    assert f"without having met the step {skipped!r}" in job.terminal_cause
    assert shop.effects == effects

    shop.deploy(newsletter(shop), 3)
    assert (await shop.requeue()).state == "Succeeded"
    assert shop.effects == ["b"]


async def test_a_step_that_only_the_success_reaches_needs_the_advised_declaration(shop):
    async def handler(ctx: StrictContext) -> None:
        with suppress(StepFailed):
            await ctx.step(Step("card", retry=ONCE), shop.do, "card")
            await ctx.step("ship", shop.do, "ship")
        await ctx.step("close", shop.do, "close")
        if shop.broken:
            raise GiveUp

    await fail(shop, handler, "card")
    shop.deploy(handler, 2)
    job = await shop.requeue(retry_failed=True)
    assert "'close' has kept its name, add 'close' to `removed_steps`" in job.terminal_cause

    shop.deploy(handler, 2, removed_steps=["close"])
    assert (await shop.requeue()).state == "Succeeded"
    assert shop.effects == ["card", "ship"]


async def test_a_fresh_start_forgets_which_steps_were_retried(shop):
    await fail(shop, newsletter(shop), "b")
    shop.broken.add("b")
    await shop.requeue(retry_failed=True)
    shop.deploy(newsletter(shop, names="ac", then=["end"]), 2)
    shop.broken = {"end"}
    assert (await shop.requeue(fresh=True)).state == "DeadLettered"
    shop.effects.clear()

    shop.deploy(newsletter(shop, names="bac"), 3)
    assert "begins 'b' without having met" in (await shop.requeue()).terminal_cause
    assert shop.effects == []
