"""A broken rule stops the job before the next side effect, and a deploy with a requeue repairs it."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest
from tests.handler.durable.shop import JOB

from tidelog import App, DefinitionError, InvalidStep, JobContext, Step, StrictContext


async def swallowed_timeout(ctx, shop):
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await ctx.step("card", shop.do, "card", 5)


async def behind_a_lock(ctx, lock, name):
    async with lock:
        await ctx.sleep(name, 1)


BROKEN = {
    "'card' was begun in another task": lambda ctx, shop: asyncio.gather(ctx.step("card", shop.do, "card")),
    "'card' was begun in another task or thread": lambda ctx, shop: asyncio.to_thread(
        ctx.step_blocking, "card", shop.do_plain, "card"
    ),
    "asyncio had cancelled the step 'card'": swallowed_timeout,
    "had cancelled the step 'card', for": lambda ctx, shop: ctx.gather(swallowed_timeout(ctx, shop)),
    "Use ctx.sleep for a pause": lambda ctx, shop: ctx.race(
        "r", card=ctx.step("card", shop.do, "card"), late=asyncio.sleep(3)
    ),
    "`limit` instead of a semaphore": lambda ctx, _: ctx.gather(
        behind_a_lock(ctx, lock := asyncio.Lock(), "a"), behind_a_lock(ctx, lock, "b")
    ),
    "cannot be used in the step 'outer'": lambda ctx, shop: ctx.step(
        "outer", ctx.step, "card", shop.do, "card"
    ),
    "'a' is used twice": lambda ctx, shop: ctx.gather(*(ctx.step("a", shop.do, "a") for _ in "12")),
    "takes a new coroutine": lambda ctx, _: ctx.gather(asyncio.Future(), ctx.sleep("a", 1)),
    "limit of ctx.gather is 0": lambda ctx, _: ctx.gather(ctx.sleep("a", 1), limit=0),
    "has no branch": lambda ctx, _: ctx.race("r"),
    "runs in a thread": lambda ctx, shop: ctx.step(Step("card", timeout=1), shop.do_plain, "card"),
    "would block the event loop": lambda ctx, shop: ctx.step_blocking("card", shop.do_plain, "card"),
}


@pytest.mark.parametrize("message", BROKEN)
async def test_a_broken_rule_stops_the_job_whatever_the_handler_catches(shop, message):
    async def handler(ctx: StrictContext):
        with suppress(BaseException):
            await BROKEN[message](ctx, shop)
        with suppress(BaseException):
            await ctx.step("wallet", shop.do, "wallet")

    job = await shop.run(handler)
    assert (job.state, job.attempt, shop.effects) == ("DeadLettered", 1, [])
    assert message in job.terminal_cause


async def test_middleware_may_run_the_handler_in_a_task_under_a_timeout(new_shop):
    async def limit(_ctx, call_next):
        await asyncio.wait_for(asyncio.ensure_future(call_next()), 5)

    shop, seconds = new_shop(middleware=[limit]), [1, 9]

    async def handler(ctx: StrictContext):
        await ctx.step("a", shop.do, "a")
        await ctx.step("b", shop.do, "b", seconds.pop())

    job = await shop.run(handler)
    assert (job.state, job.attempt, shop.effects) == ("Succeeded", 2, ["a", "b"])


def with_steps(shop, *names, argument="x"):
    async def handler(ctx: StrictContext):
        for name in names:
            await ctx.step(name, shop.do, name)
        await ctx.call("call", shop.child.job(argument))
        await ctx.sleep("nap", 10)

    return handler


@pytest.mark.parametrize(
    ("names", "argument", "message", "removed"),
    [
        (["new", "a"], "x", "begins 'new' without having met the recorded step 'a'", []),
        ([], "x", "has returned without having met the recorded step 'a'", ["a"]),
        (["a"], "y", "The call 'call' has begun before, and now has other arguments", []),
    ],
)
async def test_changed_code_stops_the_job_until_a_higher_version_declares_the_change(
    shop, names, argument, message, removed
):
    await shop.start(with_steps(shop, "a"))
    shop.effects.clear()
    shop.deploy(changed := with_steps(shop, *names, argument=argument))
    job = await shop.finish()
    assert (job.state, shop.effects) == ("DeadLettered", [])
    assert message in job.terminal_cause
    assert "raise the `version`" in job.terminal_cause
    if names != ["a"]:
        shop.deploy(changed, version=2)
        assert ((await shop.requeue()).state, shop.effects) == ("DeadLettered", [])

    async def guarded(ctx: StrictContext):
        await (changed if ctx.first_version >= 2 else with_steps(shop, "a"))(ctx)

    shop.deploy(guarded if "new" in names else changed, version=2, removed_steps=removed)
    assert ((await shop.requeue()).state, shop.effects) == ("Succeeded", [])


async def test_the_order_of_a_set_is_no_other_argument_but_that_of_a_list_is(shop):
    @shop.app.job("of-set")
    async def of_set(ids: set[int]) -> None: ...

    @shop.app.job("of-list")
    async def of_list(ids: list[int]) -> None: ...

    async def handler(ctx: StrictContext):
        ids = [0, 64] if ctx.attempt % 2 else [64, 0]  # they collide, so a set keeps their order
        await ctx.call("set", of_set.job(set(ids)))
        await ctx.call("list", of_list.job(ids))

    assert "The call 'list' has begun before" in (await shop.run(handler)).terminal_cause


def without_steps(shop):
    async def handler(_: JobContext):
        await shop.do("a")

    return handler


@pytest.mark.parametrize("is_strict", [False, True])
async def test_an_older_handler_leaves_the_job_to_the_newer_one(shop, is_strict):
    await shop.start(with_steps(shop, "b"), version=2)
    shop.deploy(with_steps(shop, "a") if is_strict else without_steps(shop))
    job = await shop.finish()
    assert (job.state, shop.effects) == ("Quarantined", ["b", "x"])
    assert ("a handler of version 2" if is_strict else "takes no StrictContext") in job.terminal_cause


@pytest.mark.parametrize(
    ("changes", "message"),
    [("name", "'1' comes in a replay where the step '0'"), ("argument", "other arguments")],
)
@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_replaying_harness_fails_the_test_if_the_path_differs(shop, changes, message, is_plain):
    numbers = map(str, count())

    def step():
        return (next(numbers), shop.do, "a") if changes == "name" else ("a", shop.do, next(numbers))

    async def handler(ctx: StrictContext):
        await ctx.step(*step())

    def plain(ctx: StrictContext):
        ctx.step_blocking(*step())

    with pytest.raises(InvalidStep, match=message):
        await shop.start(plain if is_plain else handler, replay=True)
    assert (shop.h.job(JOB).state, len(shop.effects)) == ("DeadLettered", 1)


def test_wrong_declarations_are_refused(shop):
    for handler, options, message in (
        (without_steps(shop), {"version": 2}, "must be a StrictContext"),
        (with_steps(shop), {"version": "2"}, "must be an integer"),
    ):
        with pytest.raises(DefinitionError, match=message):
            App().job("work", **options)(handler)
    with pytest.raises(ValueError, match="more than 0 seconds"):
        Step("a", timeout=0)


def test_the_argument_that_the_manual_of_0_11_0_shows_is_accepted():
    assert App(name="shop", edition=2).name == "shop"


@pytest.mark.parametrize("edition", [0, 1, 3, "2", 2.0, True, None, []])
def test_any_other_edition_is_refused_with_the_step_to_take(edition):
    with pytest.raises(DefinitionError, match=r"only one set of rules\. Remove it.*CHANGELOG"):
        App(edition=edition)
