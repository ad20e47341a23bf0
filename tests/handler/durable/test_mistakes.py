"""A forgotten `await` or a shared cursor stops the job, and correct code that resembles them does not."""

import asyncio
import inspect
from contextlib import suppress
from unittest.mock import create_autospec, patch

import pytest
from tests.handler.durable.shop import JOB

from tidelog import Retry, Snooze, Step, StepFailed, StrictContext
from tidelog.encryption import Encryption, Keys

# Python's own warning is what these tests provoke.
never_awaited = pytest.mark.filterwarnings(r"ignore:coroutine 'ctx\..* was never awaited")


@pytest.fixture
def warnings(caplog):
    return lambda: [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]


def assert_stopped(job, *words):
    assert job.state == "DeadLettered"
    assert all(word in job.terminal_cause for word in words), job.terminal_cause


@never_awaited
@pytest.mark.parametrize("method", ["step", "sleep", "wait_for", "call"])
async def test_a_forgotten_await_is_noticed_before_the_next_step(shop, method):
    async def handler(ctx: StrictContext):
        argument = {"step": [str], "sleep": [5], "wait_for": [], "call": [shop.child.job("c")]}[method]
        getattr(ctx, method)("approval", *argument, **{"timeout": 5} if method == "wait_for" else {})
        await ctx.step("pay", shop.do, "pay")
        await ctx.sleep("pause", 5)

    assert_stopped(await shop.run(handler), f"ctx.{method}('approval', …)", "Add `await`")
    assert shop.effects == []


@never_awaited
async def test_an_operation_that_a_branch_returns_instead_of_awaiting_it_is_noticed(shop):
    async def forgets(ctx):
        return ctx.step("mail", shop.do, "mail")

    async def handler(ctx: StrictContext):
        await ctx.gather(forgets(ctx))
        await ctx.step("pay", shop.do, "pay")

    assert_stopped(await shop.run(handler), "ctx.step('mail', …)")
    assert shop.effects == []


async def test_an_operation_that_is_kept_and_never_awaited_is_noticed_at_the_end(shop):
    async def handler(ctx: StrictContext):
        shop.kept = ctx.step("mail", shop.do, "mail")

    assert_stopped(await shop.run(handler), "ctx.step('mail', …)")


async def test_operations_that_are_awaited_later_or_left_to_a_fork_are_allowed(shop, warnings):
    async def handler(ctx: StrictContext):
        later = ctx.step("later", shop.do, "later")
        await ctx.sleep("pause", 5)
        slow = (ctx.step(f"slow-{number}", shop.do, "slow", 60) for number in range(3))
        await ctx.race("race", slow=ctx.gather(*slow, limit=1), limit=ctx.sleep("limit", 5))
        await later

    assert ((await shop.run(handler)).state, shop.effects, warnings()) == ("Succeeded", ["later"], [])


@never_awaited
async def test_the_operations_within_a_branch_that_never_starts_are_allowed(shop):
    async def handler(ctx: StrictContext):
        def limited(name):
            return ctx.race(
                f"race-{name}", work=ctx.step(name, shop.do, name), limit=ctx.sleep(f"{name}-limit", 60)
            )

        with suppress(StepFailed):
            await ctx.gather(limited("a"), limited("b"), limit=1)
        await ctx.step("report", shop.do, "report")

    shop.broken = {"a"}
    assert (await shop.run(handler)).state == "Succeeded"


async def test_an_operation_that_a_loser_has_not_reached_is_allowed(shop, warnings):
    async def handler(ctx: StrictContext):
        async def later(operation):
            try:
                await ctx.sleep("pause", 600)
                await operation
            finally:
                operation.close()

        remind = later(ctx.step("remind", shop.do, "remind"))
        await ctx.race("race", answer=ctx.step("answer", shop.do, "answer"), remind=remind)

    assert ((await shop.run(handler)).state, warnings()) == ("Succeeded", [])


async def test_an_operation_can_be_patched_on_the_class(shop):
    async def handler(ctx: StrictContext):
        await ctx.sleep("pause", 5)

    with patch.object(StrictContext, "sleep") as sleep:
        await shop.run(handler)
    sleep.assert_awaited_once_with("pause", 5)


def test_the_operations_of_a_mock_are_still_async():
    assert inspect.iscoroutinefunction(StrictContext.step)
    assert type(create_autospec(StrictContext, instance=True).step).__name__ == "AsyncMock"


def exports(shop, *, own, pause):
    async def export(ctx, table: str, pages: int) -> None:
        for page in range(ctx.cursor or 0, pages):
            shop.effects.append((table, page))
            ctx.save_cursor(page + 1)
            if page == 1:
                raise Snooze(delay=1)

    async def handler(ctx: StrictContext):
        await ctx.step(Step("users", own_cursor=own), export, ctx, "users", 3)
        if pause:
            await ctx.sleep("pause", 5)
        await ctx.step(Step("orders", own_cursor=own), export, ctx, "orders", 5)

    async def side_by_side(ctx: StrictContext):
        tables = {"users": 3, "orders": 5}.items()
        await ctx.gather(*(ctx.step(Step(t, own_cursor=True), export, ctx, t, pages) for t, pages in tables))

    return side_by_side if pause is None else handler


@pytest.mark.parametrize("pause", [False, True])
async def test_a_step_that_reads_the_cursor_of_another_stops_the_job(shop, pause):
    job = await shop.run(exports(shop, own=False, pause=pause))
    assert_stopped(job, "'orders' reads the cursor that the step 'users' has saved", "own_cursor=True")


async def test_a_cursor_that_a_step_has_removed_is_free_for_the_next(shop, warnings):
    async def export(ctx, table) -> None:
        for page in range(ctx.cursor or 0, 2):
            shop.effects.append(table)
            ctx.save_cursor(page + 1)
            raise Snooze(delay=1)

    async def handler(ctx: StrictContext):
        await ctx.step("users", export, ctx, "users")
        await ctx.step("reset", ctx.save_cursor, None)
        await ctx.step("orders", export, ctx, "orders")

    assert ((await shop.run(handler)).state, len(shop.effects), warnings()) == ("Succeeded", 4, [])


async def test_concurrent_steps_that_save_the_same_cursor_stop_the_job(shop):
    async def export(ctx) -> None:
        for page in range(ctx.cursor or 0, 2):
            await asyncio.sleep(1)
            ctx.save_cursor(page + 1)

    async def handler(ctx: StrictContext):
        await ctx.gather(ctx.step("users", export, ctx), ctx.step("orders", export, ctx))

    assert_stopped(await shop.run(handler), "'users'", "'orders'", "replaces the cursor")


@pytest.mark.parametrize("pause", [False, True, None])
@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_steps_with_their_own_cursors_do_all_their_pages_once(new_shop, pause, is_encrypted):
    keys = Encryption(Keys({"a": bytes(32)})) if is_encrypted else None
    shop = new_shop(encryption=keys)
    assert (await shop.run(exports(shop, own=True, pause=pause))).state == "Succeeded"
    assert sorted(shop.effects) == [*(("orders", n) for n in range(5)), *(("users", n) for n in range(3))]


async def test_own_cursors_share_one_bound_and_leave_the_cursor_of_the_job_alone(shop):
    def fill(ctx) -> str:
        try:
            ctx.save_cursor("x" * 5_000)
        except ValueError as error:
            return str(error)
        return "saved"

    async def handler(ctx: StrictContext):
        ctx.save_cursor(ctx.cursor or {"tidelog.cursors": "y" * 5_000})
        refusal = await ctx.step(Step("fill", own_cursor=True), fill, ctx)
        await ctx.sleep("pause", 5)
        return refusal, ctx.cursor

    refusal, cursor = (await shop.run(handler)).output_value
    assert cursor == {"tidelog.cursors": "y" * 5_000}
    assert all(words in refusal for words in ("The cursor has 5002 bytes", "The other cursors of the job"))


@pytest.mark.parametrize("is_in_branch", [False, True])
async def test_a_snooze_after_a_step_only_warns(shop, warnings, is_in_branch):
    async def poll(ctx):
        await ctx.step("status", shop.do, "pending")
        raise Snooze(delay=600)

    async def handler(ctx: StrictContext):
        await (ctx.gather(poll(ctx)) if is_in_branch else poll(ctx))

    assert (await shop.run(handler)).state == "Scheduled"
    [warning] = warnings()
    assert all(word in warning for word in (JOB, "'status'", "raise Snooze within the step"))


async def test_a_snooze_before_any_step_is_allowed(shop, warnings):
    async def handler(ctx: StrictContext):
        if ctx.attempt == 1:
            raise Snooze(delay=5)
        await ctx.step("a", str)

    assert ((await shop.run(handler)).state, warnings()) == ("Succeeded", [])


async def test_an_async_method_in_a_plain_handler_stops_the_job_at_once(shop):
    def handler(ctx: StrictContext):
        ctx.step("charge", shop.do_plain, "charge")
        shop.effects.append("went on")

    job = await shop.run(handler)
    assert (job.state, job.attempt, shop.effects) == ("DeadLettered", 1, [])
    assert "use ctx.step_blocking" in job.terminal_cause


@pytest.mark.parametrize("kind", ["async", "plain", "blocking"])
async def test_a_function_that_was_called_instead_of_passed_stops_the_job_at_once(shop, kind):
    async def handler(ctx: StrictContext):
        await ctx.step("charge", shop.do("charge") if kind == "async" else shop.do_plain("charge"))

    def plain(ctx: StrictContext):
        ctx.step_blocking("charge", shop.do_plain("charge"))

    job = await shop.run(plain if kind == "blocking" else handler, retry=Retry(5))
    assert (job.state, job.attempt, len(shop.effects)) == ("DeadLettered", 1, kind != "async")
