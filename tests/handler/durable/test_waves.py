"""Records that are ready together are sent together, and behave as if they were sent one by one."""

import asyncio

import pytest
from tests.handler.durable.shop import JOB, let_workers_linger

from tidelog import StrictContext
from tidelog.testing.client import VirtualChannel

NAMES = [f"part-{n}" for n in range(100)]


@pytest.fixture
def wire(monkeypatch):
    """Collects the size of each request with records. `fault` may lose its replies or delay them."""

    class Wire(list):
        async def fault(self, replies):
            return replies

    wire, send = Wire(), VirtualChannel.request

    async def request(channel, request):
        replies = await send(channel, request)
        if any(reply.type != "record_step" for reply in replies.values()):
            return replies
        wire.append(len(replies))
        return await wire.fault(replies)

    let_workers_linger(monkeypatch)
    monkeypatch.setattr(VirtualChannel, "request", request)
    return wire


@pytest.mark.parametrize("order_key", [None, "line"])
async def test_a_hundred_calls_take_one_request_and_their_children_keep_their_order(shop, wire, order_key):
    async def handler(ctx: StrictContext):
        return await ctx.gather(*(ctx.call(n, shop.child.job(n), order_key=order_key) for n in NAMES))

    assert ((await shop.run(handler)).output_value, shop.effects, wire) == (NAMES, NAMES, [100])


async def test_no_step_returns_before_the_reply_and_later_ones_share_the_next_request(shop, wire):
    returned = []

    async def handler(ctx: StrictContext):
        async def branch(number, name):
            returned.append(await ctx.step(name, shop.do, name, max(number - 59, 0) / 100))

        await ctx.gather(*map(branch, range(100), NAMES, strict=True))

    wire.fault = lambda replies: asyncio.sleep(2, replies)
    h = await shop.start(handler)
    await h.advance(1)
    assert (shop.effects, returned) == (NAMES, [])
    assert ((await shop.finish()).state, returned, wire) == ("Succeeded", NAMES, [60, 40])


@pytest.mark.parametrize("kept", [slice(0), slice(50), slice(1, None, 2)], ids=["none", "half", "odd"])
async def test_lost_replies_cost_no_attempt_and_a_replay_has_the_same_order(shop, wire, kept):
    orders = []

    async def lose(replies):
        return dict(list(replies.items())[kept]) if len(wire) == 1 else replies

    async def handler(ctx: StrictContext):
        orders.append(order := [])

        async def note(awaited):
            order.append(await awaited)

        steps = (ctx.step(name, shop.do, name) for name in NAMES)
        await ctx.gather(
            *map(note, [ctx.wait_for("go", timeout=60), ctx.step("late", shop.do, "late", 0.1), *steps])
        )
        await ctx.sleep("replay", 1)

    wire.fault = lose
    h = await shop.start(handler)
    await h.signal_job(JOB, "go", "go")
    assert ((await shop.finish()).state, wire) == ("Succeeded", [100, 100, 1])
    assert (orders, shop.effects) == ([[*NAMES, "go", "late"]] * 2, [*NAMES, "late"])


async def test_large_arguments_are_spread_over_several_requests(shop, wire):
    async def handler(ctx: StrictContext):
        await ctx.gather(*(ctx.call(name, "unknown", {"text": "x" * 30_000}, queue="far") for name in NAMES))

    h = await shop.start(handler)
    assert (len(h.jobs(queue="far")), set(wire)) == (100, {2})


async def test_a_refused_record_stops_the_job_and_the_others_of_its_request_are_kept(shop, wire):
    async def handler(ctx: StrictContext):
        for number in range(4):
            await ctx.step(f"fill-{number}", shop.do, "x" * 60_000)
        await ctx.gather(ctx.step("large", shop.do, "x" * 30_000), ctx.step("small", shop.do, "small"))

    job = await shop.run(handler)
    assert (job.state, wire[-1]) == ("DeadLettered", 2)
    assert "The step 'large' cannot be stored" in job.terminal_cause
    await shop.requeue()
    assert shop.effects.count("small") == 1


async def test_a_call_that_loses_its_race_before_it_is_sent_never_begins(shop, wire):
    async def handler(ctx: StrictContext):
        async def rival():
            await ctx.step("before", shop.do, "before")
            await ctx.call("call", shop.child.job("lost"))

        return await ctx.race("race", rival=rival(), winner=ctx.step("win", shop.do, "win"))

    wire.fault = lambda replies: asyncio.sleep(1, replies)
    assert ((await shop.run(handler)).output_value, shop.children()) == (["winner", "win"], {})


async def test_a_harness_replays_between_the_steps_of_many_branches(shop):
    async def handler(ctx: StrictContext):
        async def branch(name):
            for number in range(5):
                await ctx.step(f"{name}{number}", shop.do, name)

        await ctx.gather(*map(branch, "abc"))

    assert (await shop.run(handler, replay=True)).attempt == 6


async def test_in_a_harness_no_loser_gets_a_step_ahead_of_the_winner(shop):
    async def handler(ctx: StrictContext):
        async def branch(names):
            for name in names:
                await ctx.step(name, shop.do, name)

        await ctx.race("race", first=branch("ab"), second=branch("cd"), short=branch("e"))

    await shop.run(handler)
    assert shop.effects == list("ace")


async def test_calls_that_wait_behind_a_wave_do_not_begin_once_their_race_is_lost(shop, wire):
    async def handler(ctx: StrictContext):
        calls = (ctx.call(name, "pay", {"text": "x" * 30_000}, queue="far") for name in NAMES[:20])
        return (await ctx.race("race", paid=ctx.gather(*calls), stopped=ctx.wait_for("stop", timeout=60)))[0]

    wire.fault = lambda replies: asyncio.sleep(1, replies)
    h = await shop.start(handler)
    await h.signal_job(JOB, "stop")
    assert (await shop.finish()).output_value == "stopped"
    assert 0 < len(h.jobs(queue="far")) <= 6  # a wave holds two, and the second reply brings the signal
