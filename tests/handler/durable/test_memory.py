"""An attempt that has ended is freed at once, without the garbage collector."""

import asyncio
import gc
import traceback
from weakref import WeakSet

import pytest
from tests.handler.durable.shop import JOB

from tidelog import InvalidStep, Snooze, StrictContext
from tidelog.handler.durable.tries import running_step


@pytest.fixture
def alive():
    """Holds what a test adds to it until that is freed. The collector is off."""
    gc.disable()
    yield WeakSet()
    gc.enable()


def watch(alive, ctx):
    steps = ctx.used_steps
    alive.update((ctx, steps, steps._attempt, steps._attempt.records, steps._scheduler))  # noqa: SLF001


async def succeeds(ctx, shop):
    for name in "abc":
        await ctx.step(name, shop.do, name)


async def sleeps(ctx, shop):
    await ctx.step("a", shop.do, "a")
    await ctx.sleep("pause", 5)


async def calls(ctx, shop):
    await ctx.call("a", shop.child.job("a"))


async def snoozes(ctx, shop):
    await ctx.step("a", shop.do, "a")
    if ctx.attempt == 1:
        raise Snooze(5)


async def gathers(ctx, shop):
    await ctx.gather(ctx.step("a", shop.do, "a"), ctx.gather(ctx.step("b", shop.do, "b")))


@pytest.mark.parametrize("body", [succeeds, gathers, sleeps, calls, snoozes])
async def test_no_attempt_of_an_async_handler_is_left_to_the_collector(shop, alive, body):
    async def handler(ctx: StrictContext):
        watch(alive, ctx)
        await body(ctx, shop)

    assert (await shop.run(handler)).state == "Succeeded"
    assert not alive


async def test_the_snooze_of_a_step_keeps_its_traceback(shop):
    snooze = Snooze(5)

    async def poll() -> None:
        if not shop.effects:
            shop.effects.append("polled")
            raise snooze

    async def handler(ctx: StrictContext):
        await ctx.step("poll", poll)

    assert (await shop.run(handler)).state == "Succeeded"
    assert traceback.extract_tb(snooze.__traceback__)[-1].name == "poll"


async def test_a_blocking_step_is_freed_while_its_handler_goes_on(shop, alive):
    def note_step() -> None:
        alive.add(running_step.get())

    def handler(ctx: StrictContext):
        ctx.step_blocking("a", note_step)
        ctx.step_blocking("b", shop.do_plain, "b")  # the event loop has finished with the first step by now
        return len(alive)

    assert (await shop.run(handler)).output_value == 0


async def test_a_task_that_outlives_its_handler_reads_the_cursor_but_begins_no_step(shop):
    kept = []

    async def handler(ctx: StrictContext):
        kept.append(ctx)
        ctx.save_cursor(7)
        await ctx.step("a", shop.do, "a")

    await shop.run(handler)
    [ctx] = kept
    assert (ctx.cursor, ctx.first_version) == (7, 1)
    with pytest.raises(InvalidStep, match="another task"):
        await ctx.step("late", shop.do, "late")
    with pytest.raises(asyncio.CancelledError):
        await ctx.sleep("later", 1)
    assert (shop.effects, shop.h.job(JOB).state) == (["a"], "Succeeded")
