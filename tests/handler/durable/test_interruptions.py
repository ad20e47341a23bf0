"""Strict handlers beside what else ends an attempt: stops, snoozes, broken rules and a replaying harness."""

import asyncio
from contextlib import suppress
from signal import SIGTERM
from subprocess import CalledProcessError

import pytest
from tests.handler.durable.shop import JOB

from tidelog import InvalidStep, Retry, Snooze, Step, StrictContext
from tidelog.roles.worker.runner.group_stop import watch_for_stop


async def test_a_broken_rule_in_a_task_ends_a_handler_that_never_awaits_the_task(shop):
    async def handler(ctx: StrictContext):
        async def work():
            with suppress(InvalidStep):
                await ctx.step("a", shop.do, "a")
                done.set()

        done, task = asyncio.Event(), asyncio.create_task(work())
        await done.wait()
        await task

    assert "another task" in str((await shop.run(handler, patience=0.1)).terminal_cause)


async def test_a_broken_rule_ends_a_loop_that_catches_every_exception(new_shop):
    async def watch(_ctx, call_next):
        try:
            await call_next()
        except InvalidStep:
            seen.append("middleware")

    shop, seen = new_shop(middleware=[watch]), []

    async def handler(ctx: StrictContext):
        while len(seen) < 100:
            seen.append("round")
            with suppress(Exception):
                await ctx.step("poll", shop.do, "poll")

    assert "used twice" in (await shop.run(handler)).terminal_cause
    assert seen == ["round"] * 3 + ["middleware"]


async def test_a_stopped_handler_does_not_succeed_without_its_steps(shop):
    def handler(ctx: StrictContext):
        ctx.cancelled.wait_blocking(100)
        with suppress(BaseException):
            ctx.step_blocking("a", shop.do_plain, "a")

    h = await shop.start(handler)
    await h.cancel(JOB)
    assert ((await shop.finish()).state, shop.effects) == ("Cancelled", [])


async def test_a_step_that_polls_with_snoozes_loses_against_a_sleep(shop):
    async def poll() -> None:
        await shop.do("poll")
        raise Snooze(30)

    async def handler(ctx: StrictContext):
        return await ctx.race("first", ready=ctx.step("poll", poll), late=ctx.sleep("late", 100))

    assert ((await shop.run(handler)).output_value, shop.effects) == (["late", None], ["poll"] * 4)


async def test_a_sleep_that_has_lost_cannot_begin_again_and_again(shop):
    async def handler(ctx: StrictContext):
        for n in "123":
            await ctx.race(f"round-{n}", work=ctx.step(n, shop.do, n, 6), late=ctx.sleep("deadline", 10))

    assert "'deadline' is used twice" in str((await shop.run(handler)).terminal_cause)


@pytest.mark.parametrize("replay", [False, True])
@pytest.mark.parametrize(("rival", "winner", "effects"), [("sleep", "rival", "a"), ("step", "work", "abc")])
async def test_replays_do_not_change_the_winner_of_a_race(shop, replay, rival, winner, effects):
    async def handler(ctx: StrictContext):
        async def work():
            for name in "abc":
                await ctx.step(name, shop.do, name, 6)

        other = ctx.sleep("late", 10) if rival == "sleep" else ctx.step("slow", shop.do, "slow", 50)
        return (await ctx.race("first", work=work(), rival=other))[0]

    assert ((await shop.run(handler, replay=replay)).output_value, shop.effects) == (winner, list(effects))


async def test_a_program_that_gets_the_stop_signal_of_its_worker_has_not_failed(shop):
    errors = [CalledProcessError(-SIGTERM, "convert")]

    def convert() -> None:
        if errors:
            raise errors.pop()

    async def handler(ctx: StrictContext):
        try:
            await ctx.step(Step("convert", retry=Retry(1)), convert)
        except Exception:
            await ctx.step("undo", shop.do, "undo")
            raise

    with watch_for_stop(lambda: True):
        assert ((await shop.run(handler)).state, shop.effects) == ("Succeeded", [])


async def test_a_step_that_snoozes_at_once_does_not_starve_the_other_branches(shop):
    async def poll() -> None:
        if len(shop.effects) < 2:
            raise Snooze(30)

    async def handler(ctx: StrictContext):
        await ctx.gather(
            ctx.step("poll", poll), ctx.step("a", shop.do, "a"), ctx.call("b", shop.child.job("b"))
        )

    assert (await shop.run(handler)).state == "Succeeded"
