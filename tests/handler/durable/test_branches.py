"""`gather`, `race` and the timeouts of calls."""

import asyncio
from contextlib import suppress
from contextvars import ContextVar
from itertools import count

import pytest
from tests.handler.durable.shop import JOB

from tidelog import CallFailed, Retry, Step, StepFailed, StrictContext


async def test_a_gather_of_calls_wakes_its_job_once(shop):
    async def handler(ctx: StrictContext):
        assert await ctx.gather() == ()
        return await ctx.gather(*(ctx.call(n, shop.child.job(n, 9 - int(n))) for n in "1234"))

    job = await shop.run(handler)
    assert (job.output_value, job.attempt, shop.effects) == (list("1234"), 2, list("4321"))


@pytest.mark.parametrize("kind", ["step", "call"])
async def test_a_slow_branch_takes_only_one_place_of_the_limit(shop, kind):
    async def handler(ctx: StrictContext):
        def branch(name, seconds):
            return (
                ctx.step(name, shop.do, name, seconds)
                if kind == "step"
                else ctx.call(name, shop.child.job(name, seconds))
            )

        await ctx.gather(*map(branch, "abcde", (25, 10, 10, 10, 1), strict=True), limit=2)

    assert ((await shop.run(handler)).state, shop.effects) == ("Succeeded", list("bcaed"))


async def test_a_clean_up_begins_only_after_the_running_branches_have_finished(shop):
    shop.broken = {"hotel"}

    async def handler(ctx: StrictContext):
        booked = []

        async def book(what, seconds):
            booked.append(await ctx.step(what, shop.do, what, seconds))

        with suppress(StepFailed):
            await ctx.gather(book("hotel", 0), book("flight", 60), book("car", 0), limit=2)
        return booked

    assert (await shop.run(handler)).output_value == ["flight"]


async def test_a_quick_step_wins_against_a_sleep_in_every_attempt(shop):
    winners = []

    async def handler(ctx: StrictContext):
        winners.append(
            await ctx.race("pay", late=ctx.sleep("late", 3), card=ctx.step("card", shop.do, "card", 0.1))
        )
        await asyncio.sleep(70)
        await ctx.sleep("delivery", 100)

    await shop.run(handler)
    assert winners == [("card", "card")] * 2


async def test_the_losers_of_a_race_are_cancelled_with_their_children_and_may_clean_up(shop):
    async def handler(ctx: StrictContext):
        async def loser():
            try:
                await ctx.gather(
                    ctx.step("slow", shop.do, "slow", 50), ctx.call("c", shop.child.job("c", 50))
                )
            finally:
                await ctx.sleep("pause", 5)
                await ctx.step("release", shop.do, "release")

        winner, _ = await ctx.race("first", work=loser(), late=ctx.sleep("late", 10))
        return await ctx.step("after", shop.do, winner)

    assert (await shop.run(handler)).output_value == "late"
    assert (shop.effects, shop.children()) == (["release", "late"], {"c": "Cancelled"})


async def test_a_signal_races_one_reminder_after_another(shop):
    async def handler(ctx: StrictContext):
        for n in count():
            winner, answer = await ctx.race(
                f"round-{n}",
                signal=ctx.wait_for("approval", str, timeout=1_000),
                late=ctx.sleep(f"day-{n}", 10),
            )
            if winner == "signal":
                return answer
            await ctx.step(f"remind-{n}", shop.do, "remind")
        return None

    h = await shop.start(handler)
    await h.advance(25)
    await h.signal_job(JOB, "approval", "Ann")
    assert ((await shop.finish()).output_value, shop.effects) == ("Ann", ["remind"] * 2)


async def test_a_requeue_retries_the_failed_winner_and_no_loser(shop):
    shop.broken = {"a"}

    async def handler(ctx: StrictContext):
        return await ctx.race("first", a=ctx.step("a", shop.do, "a", 1), b=ctx.step("b", shop.do, "b", 99))

    assert (await shop.run(handler)).state == "DeadLettered"
    shop.broken.clear()
    assert ((await shop.requeue()).output_value, shop.effects) == (["a", "a"], ["a!", "a!", "a"])


@pytest.mark.parametrize(("change", "is_close"), [("version", False), ("version", True), ("requeue", False)])
async def test_a_loser_stays_where_it_was_unless_its_winner_had_failed(shop, change, is_close):
    shop.broken, steps = {"pay"}, ["pay"] * (change == "requeue")

    async def handler(ctx: StrictContext):
        answers = []

        async def answer(name, steps):
            await ctx.wait_for(name, timeout=9_999)
            for step in steps:
                await ctx.step(Step(step, retry=Retry(1)), shop.do, step)
            answers.append(name)

        await ctx.race("review", yes=answer("yes", steps), no=answer("no", []))
        await ctx.sleep("archive", 100)
        return answers

    h = await shop.start(handler)
    await h.signal_job(JOB, "yes")
    if not is_close:
        await h.run_due()
    await h.signal_job(JOB, "no")
    await h.run_due()
    shop.broken, steps = set(), ["pay"]
    if change == "version":
        shop.deploy(handler, version=2)
    else:
        await h.requeue(JOB)
    assert (await shop.finish()).output_value == ["yes" if change == "version" else "no"]


@pytest.mark.parametrize(("seconds", "expected"), [(5, "c"), (50, ["Cancelled", True])])
@pytest.mark.parametrize("is_plain", [False, True])
async def test_the_timeout_of_a_call_cancels_its_child(shop, seconds, expected, is_plain):
    async def handler(ctx: StrictContext):
        try:
            return await ctx.call("c", shop.child.job("c", seconds), timeout=10)
        except CallFailed as error:
            await ctx.sleep("later", 100)
            return error.state, error.timed_out

    def plain(ctx: StrictContext):
        try:
            return ctx.call_blocking("c", shop.child.job("c", seconds), timeout=10)
        except CallFailed as error:
            return error.state, error.timed_out

    assert (await shop.run(plain if is_plain else handler)).output_value == expected


async def test_a_child_that_succeeds_after_its_timeout_is_no_failure(shop):
    @shop.app.job("stubborn")
    async def stubborn() -> str:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(50)
        return "charged"

    async def handler(ctx: StrictContext):
        return await ctx.call("c", stubborn.job(), timeout=10)

    assert (await shop.run(handler)).output_value == "charged"


async def test_each_branch_has_its_own_context_variables(shop):
    tenant = ContextVar("tenant", default="none")

    async def handler(ctx: StrictContext):
        async def branch(name):
            tenant.set(name)
            await ctx.step(f"first-{name}", shop.do, name)
            return await ctx.step(name, tenant.get)

        return *await ctx.gather(branch("a"), branch("b")), tenant.get()

    assert (await shop.run(handler)).output_value == ["a", "b", "none"]


async def test_a_cancellation_of_the_job_stops_its_steps_and_is_no_failure(shop):
    async def handler(ctx: StrictContext):
        with suppress(BaseException):
            await ctx.gather(ctx.step("a", shop.do, "a", 50), ctx.call("c", shop.child.job("c", 50)))

    h = await shop.start(handler)
    await h.cancel(JOB)
    assert ((await shop.finish()).state, shop.effects, shop.children()) == (
        "Cancelled",
        [],
        {"c": "Cancelled"},
    )


def limited_calls(shop, names, limit, **options):
    async def handler(ctx: StrictContext):
        calls = (ctx.call(n[:9], shop.child.job(n, 1 + len(n) % 7), **options.get(n, {})) for n in names)
        return len(await ctx.gather(*calls, limit=limit))

    return handler


@pytest.mark.parametrize("limit", [1, 4])
async def test_a_limit_costs_a_gather_of_calls_no_further_attempt(shop, limit):
    job = await shop.run(limited_calls(shop, [str(n) for n in range(30)], limit))
    assert (job.output_value, job.attempt, len(shop.effects)) == (30, 2, 30)


async def test_an_engine_forgets_next_calls_that_take_too_much_memory(shop, monkeypatch):
    monkeypatch.setattr("tidelog.core.rules.calls._MAX_KEPT_CALLS_BYTES", 1_000)
    h = await shop.start(limited_calls(shop, [str(n) * 500 for n in range(5)], 1))
    await h.enqueue("work", key="b")
    first, second = await shop.finish(), h.job("default/b")
    assert (first.output_value, second.output_value, len(shop.effects)) == (5, 5, 10)
    assert first.attempt > 2


async def test_calls_whose_payloads_do_not_fit_into_one_report_all_run(shop):
    job = await shop.run(limited_calls(shop, [str(n) * 20_000 for n in range(10)], 2))
    assert (job.output_value, len(shop.effects)) == (10, 10)


async def test_the_delay_of_a_call_behind_a_limit_counts_from_its_turn(shop):
    h = await shop.start(limited_calls(shop, "ab", 1, a={"delay": 50}, b={"delay": 50}))
    await h.advance(90)
    assert shop.effects == ["a"]


async def test_no_call_begins_after_a_failure_or_during_a_pause(shop):
    shop.broken = {"d"}
    h = await shop.start(limited_calls(shop, "abcde", 1))
    await h.pause_job(JOB)
    await h.advance(100)
    assert shop.effects == ["a"]
    await h.resume_job(JOB)
    assert ((await shop.finish()).state, shop.effects) == ("DeadLettered", ["a", "b", "c", "d!"])
    shop.broken.clear()
    assert ((await shop.requeue()).output_value, shop.effects[4:]) == (5, ["d", "e"])


async def test_a_later_call_that_the_engine_refuses_stops_the_job_with_the_reason(shop):
    job = await shop.run(limited_calls(shop, ["a", "b", "call#1:x"], 1))
    assert "has the form of a step of another call" in job.terminal_cause
    assert shop.effects == ["a", "b"]
