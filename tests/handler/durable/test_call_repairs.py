"""What a requeue does to the calls of a job."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest
from tests.handler.durable.test_calls import JOB, Shop, children, shop  # noqa: F401  a fixture

from tidelog import CallFailed, GiveUp, NotRequeueable, Signal, StrictContext
from tidelog.testing import Harness

# ruff: noqa: F811


async def repaired(h, shop: Shop, *job_ids: str, **options) -> None:
    """Fix the children, and requeue these jobs in turn."""
    await h.run_until_idle()
    assert h.job(JOB).state == "DeadLettered"
    shop.broken.clear()
    shop.ran.clear()
    for job_id in job_ids:
        await h.requeue(job_id, **options)
        await h.run_until_idle()


@pytest.mark.parametrize("is_plain", [False, True])
async def test_one_requeue_repairs_a_tree_and_repeats_only_what_failed(shop: Shop, is_plain: bool) -> None:
    shop.broken |= {1, 3}

    @shop.app.job("middle")
    async def middle(ctx: StrictContext) -> int:
        await ctx.step("once", shop.ran.append, "step")
        return sum(await ctx.gather(*(ctx.call(str(n), shop.child.job(n)) for n in range(5))))

    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("middle", middle.job())

    def plain(ctx: StrictContext) -> int:
        return ctx.call_blocking("middle", middle.job())

    async with await shop.start(plain if is_plain else parent) as h:
        await repaired(h, shop, JOB)
        assert (h.job(JOB).output_value, shop.ran) == (100, [1, 3])
        assert [job.state for job in h.jobs()] == ["Succeeded"] * 7


@pytest.mark.parametrize("order", ["child first", "child purged", "both at once"])
async def test_the_child_may_be_requeued_too(shop: Shop, order: str) -> None:
    shop.broken.add(1)

    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("one", shop.child.job(1, seconds=5))

    async with await shop.start(parent) as h:
        await repaired(h, shop)
        await h.requeue(children(h)[0].job_id)
        await h.advance({"child first": 9, "child purged": 2 * 86_400, "both at once": 0}[order])
        await h.requeue(JOB)
        await h.run_until_idle()
        assert (h.job(JOB).output_value, shop.ran) == (10, [1])


@pytest.mark.parametrize("key", [None, "remembered"])
async def test_a_failed_child_that_was_purged_is_created_again(shop: Shop, key) -> None:
    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("one", shop.child.job(1), key=key, delay=5)

    async with await shop.start(parent) as h:
        await h.cancel(children(h)[0].job_id)
        await h.advance(2 * 86_400)
        assert children(h) == []
        await repaired(h, shop, JOB)
        assert (h.job(JOB).output_value, shop.ran) == (10, [1])


async def test_children_that_the_deadline_has_cancelled_go_on_with_their_steps(shop: Shop) -> None:
    @shop.app.job("middle")
    async def middle(ctx: StrictContext) -> list[int]:
        await ctx.step("once", shop.ran.append, "step")
        return await ctx.gather(*(ctx.call(str(n), shop.child.job(n, seconds=n)) for n in (1, 30)))

    async def parent(ctx: StrictContext) -> list[int]:
        return await ctx.call("middle", middle.job(), order_key="k")

    async with await shop.start(parent, enqueue={"expires_in": 20}) as h:
        await repaired(h, shop, JOB)
        assert (h.job(JOB).output_value, shop.ran) == ([10, 300], [30])
        assert [job.state for job in h.jobs()] == ["Succeeded"] * 4


@pytest.mark.parametrize("seconds", [0, 60])
async def test_a_fresh_start_does_not_take_the_old_child_with_the_same_key(shop: Shop, seconds: int) -> None:
    numbers = [1]

    async def parent(ctx: StrictContext) -> int:
        if numbers[0] == 1 and ctx.attempt > 1:
            raise GiveUp("wrong arguments")
        call = ctx.call("one", shop.child.job(numbers[0], seconds), key="k")
        return (await ctx.gather(call, ctx.sleep("nap", 1)))[0]

    async with await shop.start(parent) as h:
        await h.advance(5)
        numbers[0] = 2
        for options in ({"fresh": True}, {}):
            await h.requeue(JOB, **options)
            await h.run_until_idle()
            assert "another job has its id" in h.job(JOB).terminal_cause
        await h.purge(f"{shop.child.queue}/k")
        await repaired(h, shop, JOB)
        assert h.job(JOB).output_value == 20


@pytest.mark.parametrize("is_child_requeued", [False, True])
async def test_a_failure_that_the_handler_has_dealt_with_stays(shop: Shop, is_child_requeued: bool) -> None:
    shop.broken |= {1, 3}

    async def parent(ctx: StrictContext) -> list[int]:
        try:
            paid = await ctx.call("card", shop.child.job(1))
        except CallFailed:
            paid = await ctx.call("voucher", shop.child.job(2))
        return [paid, await ctx.call("ship", shop.child.job(3))]

    async with await shop.start(parent) as h:
        await h.run_until_idle()
        await repaired(h, shop, *[children(h)[0].job_id] * is_child_requeued, JOB)
        assert (h.job(JOB).output_value, shop.ran) == ([20, 30], [1] * is_child_requeued + [3])


async def test_a_failure_that_is_raised_again_after_a_clean_up_is_retried_only_on_request(shop: Shop) -> None:
    shop.broken.add(1)

    async def parent(ctx: StrictContext) -> int:
        try:
            return await ctx.call("one", shop.child.job(1))
        except CallFailed as error:
            await ctx.call("tell", shop.child.job(2))
            raise RuntimeError("no invoice") from error

    async with await shop.start(parent) as h:
        await h.run_until_idle()
        assert shop.ran == [1, 1, 2], "the retries of the caller must not requeue the child"
        with pytest.raises(NotRequeueable, match="further steps after 'one' failed"):
            await h.requeue(JOB)
        await repaired(h, shop, JOB, retry_failed=True)
        assert (h.job(JOB).output_value, shop.ran) == (10, [1])


async def test_a_call_that_has_lost_a_race_is_not_retried(shop: Shop) -> None:
    shop.broken |= {1, 2}

    async def parent(ctx: StrictContext) -> int:
        await ctx.race("first", slow=ctx.call("slow", shop.child.job(1, seconds=20)), nap=ctx.sleep("nap", 5))
        return await ctx.call("instead", shop.child.job(2))

    async with await shop.start(parent) as h:
        await repaired(h, shop, JOB)
        assert (h.job(JOB).output_value, shop.ran) == (20, [2])


@pytest.mark.parametrize("how", ["gather", "nested", "race"])
async def test_a_call_that_the_handler_has_left_behind_is_not_retried(shop: Shop, how: str) -> None:
    shop.broken |= {1, 2, 3}

    async def parent(ctx: StrictContext) -> int:
        flight, hotel = ctx.call("flight", shop.child.job(1)), ctx.call("hotel", shop.child.job(2, seconds=5))
        with suppress(CallFailed):
            if how == "race":
                await ctx.race("first", flight=flight, hotel=hotel)
            else:
                await ctx.gather(flight, hotel if how == "gather" else ctx.gather(hotel))
        return await ctx.call("refund", shop.child.job(3))

    async with await shop.start(parent) as h:
        await repaired(h, shop, JOB)
        assert (h.job(JOB).output_value, shop.ran) == (30, [3])


async def test_a_call_is_retried_although_another_branch_has_run_a_step_after_its_failure(shop: Shop) -> None:
    shop.broken.add(2)

    async def parent(ctx: StrictContext) -> int:
        async def other() -> None:
            await ctx.call("1", shop.child.job(1, seconds=3))
            await ctx.step("between", asyncio.sleep, 5)

        return (await ctx.gather(other(), ctx.call("2", shop.child.job(2))))[1]

    async with await shop.start(parent) as h:
        await repaired(h, shop, JOB)
        assert (h.job(JOB).output_value, shop.ran) == (20, [2])


async def test_failures_that_a_gather_has_collected_over_several_attempts_are_retried(shop: Shop) -> None:
    shop.broken |= {1, 20}

    async def parent(ctx: StrictContext) -> list[int]:
        try:
            return [*await ctx.gather(*(ctx.call(str(n), shop.child.job(n, seconds=n)) for n in (1, 20, 60)))]
        except CallFailed as error:
            raise GiveUp("some pages have failed") from error

    async with await shop.start(parent) as h:
        await repaired(h, shop, JOB)
        assert (h.job(JOB).output_value, shop.ran) == ([10, 200, 600], [1, 20])


async def test_from_step_makes_new_children_and_cancels_the_dropped_ones(shop: Shop) -> None:
    numbers = [1, 2, 3]
    shop.broken.add(2)

    async def parent(ctx: StrictContext) -> list[int]:
        if ctx.attempt > 1 and numbers[1] == 2:
            raise GiveUp("wrong arguments")
        calls = zip("abc", numbers, (0, 0, 60), strict=True)
        return await ctx.gather(*(ctx.call(name, shop.child.job(n, wait)) for name, n, wait in calls))

    async with await shop.start(parent) as h:
        await h.advance(5)
        numbers[1:] = [5, 6]
        await h.requeue(JOB, from_step="b")
        await h.run_until_idle()
        assert h.job(JOB).output_value == [10, 50, 60], "the output of a is asked for again"
        assert [job.state for job in children(h)][:3] == ["Succeeded", "DeadLettered", "Cancelled"]


async def test_a_dropped_output_whose_child_is_gone_is_not_taken_for_a_failure(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> int | None:
        with suppress(CallFailed):
            one, _ = await ctx.gather(ctx.call("one", shop.child.job(1, 5)), ctx.step("step", int))
            if not shop.broken:
                return one
            raise GiveUp("broken")

    shop.broken.add(0)
    async with await shop.start(parent) as h:
        await h.advance(2 * 86_400)
        await repaired(h, shop, JOB, from_step="step")
        assert ": it was purged or lost" in h.job(JOB).terminal_cause
        await repaired(h, shop, JOB)
        assert h.job(JOB).output_value == 10


async def test_a_cancelled_child_keeps_its_delay(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("reminder", shop.child.job(1), due=due)

    due = Harness(shop.app).now + timedelta(days=3)
    async with await shop.start(parent, enqueue={"expires_in": 5}) as h:
        await h.advance(60)
        await h.requeue(JOB)
        await h.run_until_idle(max_seconds=4 * 86_400)
        assert (h.job(JOB).output_value, h.now) == (10, due)


@pytest.mark.parametrize("ending", [asyncio.CancelledError, GiveUp])
async def test_a_child_that_is_still_stopping_at_the_requeue_has_not_failed(shop: Shop, ending) -> None:
    @shop.app.job("card", queue=shop.child.queue)
    async def card() -> str:
        try:
            await asyncio.sleep(30)
        except asyncio.CancelledError:
            await asyncio.sleep(3)
            raise ending("interrupted") from None
        return "card"

    async def parent(ctx: StrictContext) -> str:
        with suppress(CallFailed):
            return await ctx.call("card", card.job())
        return "fallback"

    async with await shop.start(parent, enqueue={"expires_in": 5}) as h:
        await h.advance(6)
        await h.requeue(JOB)
        await h.run_until_idle()
        assert h.job(JOB).output_value == "card"


@pytest.mark.parametrize("limit", [None, 2])
@pytest.mark.parametrize("requeue_at", [6, 60], ids=["one is still stopping", "all have stopped"])
async def test_cancelled_children_with_an_order_key_go_on_in_their_order(
    shop: Shop, requeue_at: int, limit: int | None
) -> None:
    write = writer(shop)

    async def parent(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.call(f"v{n}", write.job(n), order_key="row") for n in (1, 2, 3)), limit=limit)

    async with await shop.start(parent, enqueue={"expires_in": 5}) as h:
        await h.advance(requeue_at)
        await h.requeue(JOB)
        await h.run_until_idle()
        assert (h.job(JOB).state, shop.ran) == ("Succeeded", [1, 2, 3])


async def test_a_child_whose_unique_key_is_taken_is_tried_once_for_each_requeue(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("one", shop.child.job(1, seconds=30), unique_key="site")

    async with await shop.start(parent, enqueue={"expires_in": 5}) as h:
        await h.advance(10)
        await h.enqueue(shop.child.job(2, seconds=30), unique_key="site")
        await h.requeue(JOB)
        await h.run_due()
        assert h.job(JOB).terminal_cause.endswith("another job has its unique key")
        tries = ["call#1:one", "ended#1:one", "call#2:one", "ended#2:one", "failed#2:one"]
        assert [step.name for step in await h.steps(JOB)] == tries
        await repaired(h, shop, JOB)
        assert (h.job(JOB).output_value, len(children(h))) == (10, 2)


async def test_a_requeued_child_expires_as_its_call_says(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> int | None:
        with suppress(CallFailed):
            return await ctx.call("ship", shop.child.job(1), signal=Signal("paid"), expires_in=3_600)

    async with await shop.start(parent, enqueue={"expires_in": 60}) as h:
        await h.advance(7_200)
        await h.requeue(JOB)
        await h.advance(3_599)
        assert children(h)[0].state == "AwaitingParent"
        await h.advance(1)
        assert (h.job(JOB).state, children(h)[0].terminal_cause) == ("Succeeded", "deadline-passed")


async def test_a_child_whose_time_is_over_is_left_to_the_operator(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("one", shop.child.job(1), deadline=end)

    end = Harness(shop.app).now + timedelta(hours=1)
    shop.broken.add(1)
    async with await shop.start(parent) as h:
        await h.advance(3_600)
        await repaired(h, shop, JOB)
        assert (h.job(JOB).terminal_cause.endswith("its deadline has passed"), shop.ran) == (True, [])
        await repaired(h, shop, children(h)[0].job_id, JOB)
        assert h.job(JOB).output_value == 10


@pytest.mark.parametrize("key", [None, "k"])
async def test_a_child_keeps_its_steps_if_the_fix_names_another_queue(shop: Shop, key: str | None) -> None:
    @shop.app.job("pay", queue=shop.child.queue)
    async def pay(ctx: StrictContext) -> None:
        await ctx.step("charge", shop.ran.append, "charge")
        if shop.broken:
            raise GiveUp("out of memory")

    async def parent(ctx: StrictContext) -> None:
        await ctx.call("pay", pay.job(), key=key, queue=None if shop.broken else "large")

    shop.broken.add(0)
    async with await shop.start(parent) as h:
        await h.enqueue(shop.child.job(1), queue="large", delay=86_400)  # the queue is served
        await repaired(h, shop, JOB)
        assert (h.job(JOB).state, "charge" in shop.ran) == ("Succeeded", False)


async def test_the_old_child_does_not_answer_for_another_job_type_with_its_key(shop: Shop) -> None:
    @shop.app.job("better", queue=shop.child.queue)
    async def better() -> int:
        return 7

    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("one", shop.child.job(1) if shop.broken else better.job(), key="k")

    shop.broken.add(1)
    async with await shop.start(parent) as h:
        await repaired(h, shop, JOB)
        assert ("is taken by a job of the type" in (h.job(JOB).terminal_cause or ""), shop.ran) == (True, [])


async def test_children_whose_steps_were_purged_start_again_only_after_a_second_requeue(shop: Shop) -> None:
    @shop.app.job("trip", queue=shop.child.queue)
    async def trip(ctx: StrictContext, n: int) -> int:
        paid = await ctx.call("pay", shop.child.job(n))
        await ctx.sleep("travel", 60)
        return paid

    async def parent(ctx: StrictContext) -> list[int] | None:
        with suppress(CallFailed):
            return await ctx.gather(*(ctx.call(str(n), trip.job(n), key=f"trip-{n}") for n in (1, 2)))

    async with await shop.start(parent, enqueue={"expires_in": 5}) as h:
        await h.advance(2 * 86_400)
        for child in h.jobs(wire_name="trip"):
            await h.purge(child.job_id)
        await repaired(h, shop, JOB)
        assert ("has done work, and was purged" in (h.job(JOB).terminal_cause or ""), shop.ran) == (True, [])
        await repaired(h, shop, JOB)
        assert h.job(JOB).output_value == [10, 20]


@pytest.mark.parametrize("is_purged", [False, True])
async def test_a_repair_does_not_repeat_a_child_whose_output_had_no_room(shop: Shop, is_purged: bool) -> None:
    @shop.app.job("large", queue=shop.child.queue)
    async def large() -> str:
        shop.ran.append("large")
        return "x" * 60_000

    async def parent(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.call(name, large.job()) for name in "abcde"))

    async with await shop.start(parent) as h:
        await h.advance(2 * 86_400 if is_purged else 0)
        await repaired(h, shop, JOB)
        assert (h.job(JOB).state, shop.ran) == ("DeadLettered", [])
        assert ("has done work, and was purged" in h.job(JOB).terminal_cause) is is_purged


def writer(shop: Shop):
    """A job that takes ten seconds, and three to stop."""

    @shop.app.job("write", queue=shop.child.queue)
    async def write(version: int) -> None:
        try:
            await asyncio.sleep(10)
        except asyncio.CancelledError:
            await asyncio.sleep(3)
            raise
        shop.ran.append(version)

    return write


async def test_a_repair_keeps_the_order_of_children_that_have_failed_for_different_reasons(
    shop: Shop,
) -> None:
    write = writer(shop)

    async def parent(ctx: StrictContext) -> None:
        async def branch(version: int, steps: int, seconds: float) -> None:
            for number in range(steps):
                await ctx.step(f"{version}-{number}", asyncio.sleep, seconds)
            await ctx.call(f"v{version}", write.job(version), order_key="row")

        await ctx.gather(branch(3, 1, 5), branch(2, 2, 2), branch(1, 3, 1))

    async with await shop.start(parent, enqueue={"expires_in": 12}) as h:
        await h.advance(6)
        await h.cancel(h.jobs(state="Leased")[0].job_id)
        await repaired(h, shop, JOB, retry_failed=True)
        assert (h.job(JOB).state, shop.ran) == ("Succeeded", [1, 2, 3])


@pytest.mark.parametrize("requeue_at", [6, 60], ids=["it is still stopping", "it has stopped"])
async def test_a_new_call_does_not_overtake_a_cancelled_one(shop: Shop, requeue_at: int) -> None:
    write = writer(shop)

    async def parent(ctx: StrictContext) -> None:
        async def second() -> None:
            await ctx.wait_for("go", timeout=600)
            await ctx.call("v2", write.job(2), order_key="row")

        await ctx.gather(second(), ctx.call("v1", write.job(1), order_key="row"))

    async with await shop.start(parent, enqueue={"expires_in": 5}) as h:
        await h.advance(6)
        await h.signal_job(JOB, "go")
        await h.advance(requeue_at - 6)
        await h.requeue(JOB)
        await h.run_until_idle()
        assert (h.job(JOB).state, shop.ran) == ("Succeeded", [1, 2])


@pytest.mark.parametrize(
    "step_seconds", [1, 5], ids=["before the child stops", "after the child has stopped"]
)
async def test_calls_that_wait_for_a_stopping_child_hold_up_no_other_branch(shop: Shop, step_seconds) -> None:
    write, times = writer(shop), []

    async def parent(ctx: StrictContext) -> None:
        async def other() -> None:
            await ctx.wait_for("go", timeout=600)
            await ctx.step("step", asyncio.sleep, step_seconds)
            await ctx.sleep("nap", 1)
            await ctx.step("note", lambda: times.append(h.now))

        await ctx.gather(other(), *(ctx.call(f"v{n}", write.job(n), order_key="row") for n in (1, 2, 3)))

    async with await shop.start(parent, enqueue={"expires_in": 5}) as h:
        await h.advance(5.5)
        await h.signal_job(JOB, "go")
        await h.requeue(JOB)
        expected = h.now + timedelta(seconds=step_seconds + 1)
        await h.run_until_idle()
        assert (h.job(JOB).state, shop.ran, times) == ("Succeeded", [1, 2, 3], [expected])


async def test_a_cancelled_child_with_an_order_key_that_has_lost_a_race_stays_cancelled(shop: Shop) -> None:
    write = writer(shop)

    async def parent(ctx: StrictContext) -> None:
        await ctx.race("first", slow=ctx.call("slow", write.job(1), order_key="row"), nap=ctx.sleep("nap", 2))
        await ctx.call("instead", write.job(2))

    async with await shop.start(parent, enqueue={"expires_in": 5}) as h:
        await repaired(h, shop, JOB)
        assert (h.job(JOB).state, shop.ran) == ("Succeeded", [2])


async def test_a_try_that_began_after_its_output_is_not_waited_for(shop: Shop) -> None:
    write = writer(shop)

    async def parent(ctx: StrictContext) -> None:
        await asyncio.sleep(0.2)  # the child succeeds meanwhile
        await ctx.call("one", shop.child.job(1, seconds=0.1), key="b")
        await ctx.call("two", write.job(2), order_key="row")

    @shop.app.job("top")
    async def top(ctx: StrictContext) -> None:
        await ctx.call("middle", middle.job(), key="m")

    middle = shop.app.job("middle")(parent)
    shop.broken.add(1)
    async with await shop.start(lambda: None) as h:
        job_id = await h.enqueue(top.job())
        await h.advance(5)
        shop.broken.clear()
        for each in (f"{shop.child.queue}/b", job_id):
            await h.requeue(each)
        await h.advance(3)
        await h.cancel("default/m")
        await h.advance(60)
        assert [step.name for step in await h.steps("default/m")][2:4] == ["one", "call#2:one"]
        await h.requeue(job_id)
        await h.advance(30)
        assert (h.job(job_id).state, h.job("default/m").attempt) == ("Succeeded", 2)


@pytest.mark.parametrize("width", [1, 2])
@pytest.mark.parametrize("how", ["gather", "race"])
async def test_no_code_goes_on_while_a_cancelled_child_is_still_stopping(
    shop: Shop, how: str, width: int
) -> None:
    write, after = writer(shop), []

    async def parent(ctx: StrictContext) -> None:
        calls = {f"v{n}": ctx.call(f"v{n}", write.job(n)) for n in range(width)}
        with suppress(CallFailed):
            await (ctx.gather(*calls.values()) if how == "gather" else ctx.race("first", **calls))
        after.append(bool(shop.ran))

    async with await shop.start(parent, enqueue={"expires_in": 5}) as h:
        await h.advance(6)
        await h.requeue(JOB)
        await h.run_until_idle()
        assert (h.job(JOB).state, after, sorted(shop.ran)) == ("Succeeded", [True], [*range(width)])


async def test_a_second_repair_keeps_the_order_although_one_call_has_had_more_tries(shop: Shop) -> None:
    @shop.app.job("middle")
    async def middle(ctx: StrictContext) -> None:
        def call(n: int):
            return ctx.call(f"v{n}", shop.child.job(n, 10), order_key="row")

        async def later() -> None:
            await ctx.wait_for("go", timeout=86_400)
            await ctx.gather(call(2), call(3))

        await ctx.gather(later(), call(1))

    async def parent(ctx: StrictContext) -> None:
        await ctx.call("middle", middle.job(), key="m")

    async with await shop.start(parent) as h:
        await h.cancel("default/m")
        await h.run_until_idle()
        await h.requeue(JOB)
        await h.advance(2)
        await h.signal_job("default/m", "go")
        await h.advance(2)
        await h.cancel("default/m")
        begun = [step.name for step in await h.steps("default/m") if step.kind == "Call"]
        assert begun == ["call#1:v1", "call#2:v1", "call#1:v2", "call#1:v3"]
        await repaired(h, shop, JOB)
        assert (h.job(JOB).state, shop.ran) == ("Succeeded", [1, 2, 3])
