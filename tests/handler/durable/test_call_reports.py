"""Calls, in cases that were reported for other workflow systems. Each test names its report."""

import asyncio
import gc

import pytest
from tests.handler.durable.test_calls import JOB, Shop, children, shop  # noqa: F401  a fixture

from tidelog import CallFailed, GiveUp, Retry, StrictContext
from tidelog.testing import WorkerSettings
from tidelog_events.commands import Claim

# ruff: noqa: F811

DAY = 86_400


async def test_a_child_that_ends_after_its_caller_has_failed_is_not_lost(shop: Shop) -> None:
    """In Temporal, the parent hung after its reset: https://github.com/temporalio/temporal/issues/10639"""

    async def parent(ctx: StrictContext) -> int:
        if shop.broken and ctx.attempt > 1:
            raise GiveUp("broken")
        return (await ctx.gather(ctx.call("one", shop.child.job(1, seconds=10)), ctx.sleep("nap", 1)))[0]

    shop.broken.add(0)
    async with await shop.start(parent) as h:
        await h.advance(5)
        assert (h.job(JOB).state, children(h)[0].state) == ("DeadLettered", "Leased")
        await h.advance(2 * DAY)
        assert children(h) == [], "the child is purged, so nobody can ask it again"
        shop.broken.clear()
        await h.requeue(JOB)
        await h.run_until_idle()
        assert (h.job(JOB).output_value, shop.ran) == (10, [1])


async def test_failures_in_an_exception_group_end_the_caller_and_a_requeue_repairs_it(shop: Shop) -> None:
    """In Temporal, the exception group hid it: https://github.com/temporalio/sdk-python/issues/1020"""

    async def parent(ctx: StrictContext) -> list[int]:
        async def result_of(n: int) -> int | CallFailed:
            try:
                return await ctx.call(str(n), shop.child.job(n, seconds=n))
            except CallFailed as error:
                return error

        results = await ctx.gather(*map(result_of, (1, 30, 60)))
        if errors := [each for each in results if isinstance(each, CallFailed)]:
            raise ExceptionGroup("pages", errors)
        return [*results]

    shop.broken |= {1, 30}
    async with await shop.start(parent) as h:
        await h.advance(61)
        assert h.job(JOB).state == "DeadLettered"
        assert "1 is broken" in h.job(JOB).terminal_cause
        shop.broken.clear()
        shop.ran.clear()
        await h.requeue(JOB)
        await h.run_until_idle()
        assert (h.job(JOB).output_value, shop.ran) == ([10, 300, 600], [1, 30])


async def test_a_job_with_the_id_of_an_earlier_caller_has_its_own_child(shop: Shop) -> None:
    """In Dapr, its child was dropped as a duplicate: https://github.com/dapr/dapr/pull/10400"""
    numbers = [1]

    async def parent(ctx: StrictContext) -> int:
        if numbers[0] == 1 and ctx.attempt > 1:
            raise GiveUp("the first caller leaves its child behind")
        call = ctx.call("one", shop.child.job(numbers[0]), delay=100 * DAY)
        return (await ctx.gather(call, ctx.sleep("nap", 1)))[0]

    async with await shop.start(parent) as h:
        await h.advance(1)
        await h.purge(JOB)
        await h.advance(95 * DAY)  # the id is free again
        numbers[0] = 2
        await h.enqueue("parent", key="a")
        await h.advance(10 * DAY)
        assert (h.job(JOB).state, shop.ran) == ("Scheduled", [1])
        await h.advance(90 * DAY)
        assert (h.job(JOB).output_value, shop.ran) == (20, [1, 2])


async def test_a_huge_error_of_a_child_reaches_its_caller(shop: Shop) -> None:
    """In Flyte, it left the workflow running: https://github.com/flyteorg/flyte/issues/4371"""

    @shop.app.job("loud", queue=shop.child.queue)
    async def loud() -> None:
        raise GiveUp("€" * 1_000_000)  # the cut falls within a character

    async def parent(ctx: StrictContext) -> str | None:
        try:
            return await ctx.call("one", loud.job())
        except CallFailed as error:
            return error.cause

    async with await shop.start(parent) as h:
        cause = h.job(JOB).output_value
        assert cause.startswith("tidelog.GiveUp: €€€")
        assert len(cause.encode()) <= 500


async def test_a_rate_limit_delays_children_and_drops_none(shop: Shop) -> None:
    """In Inngest, the caller of a rate-limited function hung: https://github.com/inngest/inngest/pull/1397"""

    async def parent(ctx: StrictContext) -> list[int]:
        await ctx.sleep("start", 1)
        return await ctx.gather(*(ctx.call(str(n), shop.child.job(n)) for n in range(3)))

    async with await shop.start(parent) as h:
        await h.set_rate_limit(shop.child.queue, 1, per=60)
        await h.advance(90)
        assert 0 < len(shop.ran) < 3
        await h.run_until_idle()
        assert (h.job(JOB).output_value, shop.ran) == ([0, 10, 20], [0, 1, 2])


async def test_a_job_calls_itself_under_a_limit_of_one_for_its_key() -> None:
    """In Trigger.dev, the caller kept its place: https://github.com/triggerdotdev/trigger.dev/pull/1272"""
    shop = Shop()

    @shop.app.job("factorial")
    async def factorial(ctx: StrictContext, n: int) -> int:
        return n * await ctx.call("rest", factorial.job(n - 1), concurrency_key="k") if n else 1

    async with await shop.start(lambda: None) as h:
        await h.set_key_limit("default", 1)
        job_id = await h.enqueue(factorial.job(5), concurrency_key="k")
        await h.run_due()
        assert h.job(job_id).output_value == 120


@pytest.mark.parametrize("how", ["times out", "loses its workers"])
async def test_a_child_that_never_returns_does_not_strand_its_caller(shop: Shop, how: str) -> None:
    """In Kibana, an end by recovery woke no parent: https://github.com/elastic/kibana/pull/277245

    In Cadence, a timeout did not: https://github.com/cadence-workflow/cadence/issues/503
    """
    queue = shop.child.queue if how == "times out" else "unserved"

    @shop.app.job("stuck", queue=queue, timeout=10, retry=Retry(max_attempts=2, delays=[1]))
    async def stuck() -> None:
        await asyncio.sleep(DAY)

    async def parent(ctx: StrictContext) -> None:
        try:
            await ctx.call("one", stuck.job())
        except CallFailed as error:
            shop.ran.append((error.state, error.cause))

    async with await shop.start(parent, worker=WorkerSettings(queues=["default", "elsewhere"])) as h:
        for _ in range(10):
            await h.execute(Claim(worker_id="crashes", queue="unserved"))
            await h.advance(600)
        [child] = h.jobs(wire_name="stuck")
        assert child.terminal_cause.startswith("TimedOut" if how == "times out" else "Lease expired")
        assert (h.job(JOB).state, shop.ran) == ("Succeeded", [("DeadLettered", child.terminal_cause)])


async def test_children_end_in_the_same_order_in_every_attempt(shop: Shop) -> None:
    """Temporal replayed local activities in the order of their start, not of their end.

    https://github.com/temporalio/sdk-python/issues/1578
    """
    orders = []

    async def parent(ctx: StrictContext) -> list[int]:
        ends, results = [], []

        async def branch(n: int) -> None:
            ends.append(await ctx.call(str(n), shop.child.job(n, seconds=n)))
            results.append(await ctx.call(f"next-{len(ends)}", shop.child.job(ends[-1], seconds=10)))

        await ctx.gather(*map(branch, (3, 1, 4, 2)))
        orders.append(ends)
        await ctx.sleep("later", 60)
        return results

    async with await shop.start(parent) as h:
        await h.run_until_idle()
        assert (h.job(JOB).output_value, orders) == ([100, 200, 300, 400], [[10, 20, 30, 40]] * 2)


async def test_a_call_that_loses_its_race_logs_no_error(shop: Shop, caplog) -> None:
    """Temporal logged errors of a shielded future: https://github.com/temporalio/sdk-python/issues/1504"""

    async def parent(ctx: StrictContext) -> str:
        await ctx.race("first", one=ctx.call("one", shop.child.job(1, seconds=20)), nap=ctx.sleep("nap", 5))
        await ctx.sleep("later", 60)
        return "done"

    gc.collect()  # the futures of earlier tests
    caplog.clear()
    async with await shop.start(parent) as h:
        await h.run_until_idle()
        assert (h.job(JOB).output_value, children(h)[0].state) == ("done", "Cancelled")
    gc.collect()  # asyncio logs an unretrieved exception when its future is freed
    assert caplog.messages == []
