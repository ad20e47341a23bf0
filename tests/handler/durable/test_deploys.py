"""A new version of a strict handler builds on what its jobs have done, or stops them."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from tests.handler.durable.shop import JOB

from tidelog import (
    App,
    DefinitionError,
    GiveUp,
    JobContext,
    Retry,
    SignalTimeout,
    Step,
    StepFailed,
    StrictContext,
)
from tidelog.roles.worker.runner.runner import Runner

DAY = 86_400
ONCE = Retry(1)


def order(shop, before=(), after=(), *, since=0):
    """A charge that is refunded if the order is withdrawn, between the steps `before` and `after`."""

    async def handler(ctx: StrictContext):
        async def work():
            for name in before if ctx.first_version >= since else ():
                await ctx.step(name, shop.do, name)
            try:
                await ctx.step("charge", shop.do, "charge")
                for name in after:
                    await ctx.step(name, shop.do, name)
                await ctx.wait_for("in-stock", timeout=DAY)
            except asyncio.CancelledError:
                await ctx.step("refund", shop.do, "refund")
                raise

        return (await ctx.race("order", work=work(), withdrawn=ctx.wait_for("withdrawal", timeout=DAY)))[0]

    return handler


async def test_a_branch_does_not_lose_at_a_new_step_before_its_past_and_the_remedy_works(shop):
    h = await shop.start(order(shop))
    shop.deploy(order(shop, ["check"]), version=2)
    await h.signal_job(JOB, "withdrawal")
    job = await shop.finish()
    assert (job.state, shop.effects) == ("DeadLettered", ["charge"])
    assert "at 'check', before it has met the recorded step 'charge'" in job.terminal_cause

    shop.deploy(order(shop, ["check"], since=2), version=2)
    assert ((await shop.requeue()).output_value, shop.effects) == ("withdrawn", ["charge", "refund"])


async def test_a_branch_may_lose_at_a_new_step_after_its_past(shop):
    h = await shop.start(order(shop))
    shop.deploy(order(shop, after=["mail"]), version=2)
    await h.signal_job(JOB, "withdrawal")
    assert ((await shop.finish()).output_value, shop.effects) == ("withdrawn", ["charge", "refund"])


@pytest.mark.parametrize("is_declared", [False, True])
async def test_a_branch_may_lose_at_its_old_wait_once_a_step_is_declared_removed(shop, is_declared):
    h = await shop.start(order(shop, after=["audit"]))
    await h.signal_job(JOB, "withdrawal")
    if not is_declared:
        shop.deploy(order(shop), version=2)
        assert "the step 'audit'" in (await shop.finish()).terminal_cause
        assert shop.effects == ["charge", "audit"]
        await h.requeue(JOB)
    shop.deploy(order(shop), version=2, removed_steps=["audit"])
    assert ((await shop.finish()).output_value, shop.effects) == ("withdrawn", ["charge", "audit", "refund"])


async def test_a_loser_does_not_forget_a_step_that_ended_just_after_the_winner(shop):
    def release(*steps):
        async def handler(ctx: StrictContext):
            async def work():
                for name in steps:
                    await ctx.step(name, shop.do, name)

            await ctx.race("race", first=ctx.step("first", shop.do, "first"), work=work())
            await ctx.sleep("pause", 100)

        return handler

    await shop.start(release("charge"))
    shop.deploy(release("check", "charge"), version=2)
    assert "before it has met the recorded step 'charge'" in (await shop.finish()).terminal_cause


async def test_a_failed_gather_does_not_forget_the_branches_that_a_new_step_holds_back(shop):
    def release(*new):
        async def handler(ctx: StrictContext):
            async def book(part, *before):
                for name in (*before, part):
                    await ctx.step(name, shop.do, name, 5 * (name == "hotel"))

            with suppress(StepFailed):
                await ctx.gather(book("flight", *new), book("hotel"), book("car"), limit=2)
            await ctx.sleep("pause", 100)

        return handler

    shop.broken = {"hotel"}
    h = await shop.start(release(), retry=ONCE)
    await h.advance(10)
    shop.deploy(release("visa"), version=2)
    assert "A gather would fail at 'visa'" in (await shop.finish()).terminal_cause


def trip(shop, field, *, has_hotel=True):
    async def handler(ctx: StrictContext):
        try:
            await ctx.step("flight", shop.do, "flight")
            city = {"city": "Rome"}[field]
            if has_hotel:
                await ctx.step("hotel", shop.do, city)
        except Exception:
            await ctx.step("cancel-flight", shop.do, "cancel")
            raise
        finally:
            await ctx.step("unlock", shop.do, "unlock")

    def plain(ctx: StrictContext):
        try:
            ctx.step_blocking("flight", shop.do_plain, "flight")
            ctx.step_blocking("hotel", shop.do_plain, {"city": "Rome"}[field])
        except Exception:
            ctx.step_blocking("cancel-flight", shop.do_plain, "cancel")
            raise
        finally:
            ctx.step_blocking("unlock", shop.do_plain, "unlock")

    async def beside_another(ctx: StrictContext):
        async def other():
            await ctx.sleep("pause", 5)
            await ctx.step("other", str)

        await ctx.gather(handler(ctx), other())

    return {"async": handler, "plain": plain, "branch": beside_another}


@pytest.mark.parametrize(
    ("kind", "has_hotel"), [("async", True), ("async", False), ("plain", True), ("branch", True)]
)
async def test_a_saga_that_a_bug_has_undone_does_not_succeed_after_the_fix(shop, kind, has_hotel):
    await shop.run(trip(shop, "town")[kind])
    shop.deploy(trip(shop, "city", has_hotel=has_hotel)[kind], version=2)
    job = await shop.requeue()
    assert (job.state, shop.effects) == ("DeadLettered", ["flight", "cancel", "unlock"])
    assert "without having met the step 'cancel-flight'" in job.terminal_cause

    again = await shop.h.rerun(JOB)
    await shop.finish()
    assert (shop.h.job(again).state, shop.effects[3]) == ("Succeeded", "flight")


async def test_a_signal_for_an_undone_saga_does_not_let_it_go_on(shop):
    def release(field):
        async def handler(ctx: StrictContext):
            try:
                await ctx.step("flight", shop.do, "flight")
                await ctx.wait_for({"name": "confirm"}[field], timeout=DAY)
                await ctx.step("hotel", shop.do, "hotel")
            except KeyError:
                await ctx.step("cancel-flight", shop.do, "cancel")
                raise

        return handler

    await shop.run(release("bug"))
    await shop.h.signal_job(JOB, "confirm")
    shop.deploy(release("name"), version=2)
    assert ((await shop.requeue()).state, shop.effects) == ("DeadLettered", ["flight", "cancel"])


@pytest.mark.parametrize(("removed", "unmet"), [([], "hotel"), (["hotel"], "cancel-flight")])
async def test_a_saga_in_the_middle_of_its_undo_does_not_succeed_with_a_renamed_step(shop, removed, unmet):
    def release(hotel):
        async def handler(ctx: StrictContext):
            with suppress(SignalTimeout):
                await ctx.wait_for("wishes", timeout=0)
            await ctx.step("flight", shop.do, "flight")
            try:
                await ctx.step(Step(hotel, retry=ONCE), shop.do, hotel)
            except StepFailed:
                await ctx.step("cancel-flight", shop.do, "cancel")
                await ctx.sleep("until-refund", 100)
                raise

        return handler

    shop.broken = {"hotel"}
    await shop.start(release("hotel"))
    shop.deploy(release("inn"), version=2, removed_steps=removed)
    assert f"begins 'inn' without having met the step {unmet!r}" in (await shop.finish()).terminal_cause
    assert shop.effects == ["flight", "hotel!", "cancel"]


async def test_an_undone_saga_that_has_gone_on_does_not_succeed_with_a_renamed_step(shop):
    def release(hotel):
        async def handler(ctx: StrictContext):
            await ctx.step("flight", shop.do, "flight")
            try:
                await ctx.step(Step(hotel, retry=ONCE), shop.do, hotel)
            except StepFailed:
                await ctx.step("cancel-flight", shop.do, "cancel")
            await ctx.step("notify", shop.do, "notify")
            await ctx.sleep("pause", 100)

        return handler

    shop.broken = {"hotel"}
    await shop.start(release("hotel"))
    shop.deploy(release("inn"), version=2)
    assert "begins 'inn' without having met the step 'hotel'" in (await shop.finish()).terminal_cause
    assert shop.effects == ["flight", "hotel!", "cancel", "notify"]


async def assert_stops_until_older_jobs_skip(shop, release):
    """`release(since)` has new steps for the jobs that began with version `since` or a later one."""
    effects = list(shop.effects)
    shop.deploy(release(since=1), version=2)
    assert "`ctx.first_version`" in (await shop.finish()).terminal_cause
    assert shop.effects == effects
    shop.deploy(release(since=2), version=2)
    assert ((await shop.requeue()).state, shop.effects) == ("Succeeded", effects)


async def test_older_jobs_must_skip_new_steps_in_several_branches_with_fallbacks(shop):
    def release(since):
        async def handler(ctx: StrictContext):
            async def pay(who, seconds, check_seconds):
                if ctx.first_version >= since:
                    await ctx.step(f"check-{who}", shop.do, "check", check_seconds)
                try:
                    await ctx.step(Step(f"card-{who}", retry=ONCE), shop.do, who, seconds)
                except StepFailed:
                    await ctx.step(f"invoice-{who}", shop.do, "invoice", 2)
                if ctx.first_version >= since:
                    await ctx.step(f"thanks-{who}", shop.do, "thanks")

            await ctx.gather(pay("ann", 1, 50), pay("bob", 2, 1), pay("cy", 9, 1))
            await ctx.sleep("pause", 100)

        return handler

    shop.broken = {"ann"}
    h = await shop.start(release(since=2))
    await h.advance(20)
    await assert_stops_until_older_jobs_skip(shop, release)


async def test_older_jobs_must_skip_a_new_step_before_an_except_block_that_they_have_passed(shop):
    def release(since):
        async def handler(ctx: StrictContext):
            await ctx.step("charge", shop.do, "charge")
            if ctx.first_version >= since:
                await ctx.step("log", shop.do, "log")
            try:
                int("no number")
            except ValueError:
                await ctx.step("look-up", shop.do, "look-up")
            await ctx.sleep("pause", 100)

        return handler

    await shop.start(release(since=2))
    await assert_stops_until_older_jobs_skip(shop, release)
    assert shop.effects == ["charge", "look-up"]


async def test_retry_failed_with_a_higher_version_need_not_reach_a_clean_up_before_its_race_ends(shop):
    async def handler(ctx: StrictContext):
        async def remind():
            await ctx.sleep("pause", 100)
            await ctx.step("remind", shop.do, "remind")

        try:
            await ctx.race("race", ship=ctx.step(Step("ship", retry=ONCE), shop.do, "ship", 1), late=remind())
        finally:
            await ctx.step("unlock", shop.do, "unlock")

    shop.broken = {"ship"}
    await shop.run(handler)
    shop.broken.clear()
    shop.deploy(handler, version=2)
    assert (await shop.requeue(retry_failed=True)).state == "Succeeded"


async def test_a_refunded_loser_does_not_go_on_when_its_race_is_removed(shop):
    async def work(ctx):
        try:
            await ctx.step("charge", shop.do, "charge")
            await ctx.sleep("stock", 200)
            await ctx.step("ship", shop.do, "ship")
        except asyncio.CancelledError:
            await ctx.step("refund", shop.do, "refund")
            raise

    async def handler(ctx: StrictContext):
        await ctx.race("order", work=work(ctx), limit=ctx.sleep("limit", 100))
        raise GiveUp("too late")

    async def without_limit(ctx: StrictContext):
        await work(ctx)

    await shop.run(handler)
    shop.deploy(without_limit, version=2, removed_steps=["order"])
    assert ((await shop.requeue()).state, shop.effects) == ("DeadLettered", ["charge", "refund"])


@pytest.mark.parametrize("place", ["start", "before the failure", "end of the winner"])
async def test_older_jobs_must_skip_a_new_step_before_a_fallback_or_a_clean_up(shop, place):
    def release(since):
        async def handler(ctx: StrictContext):
            async def add(here):
                if ctx.first_version >= since and here == place:
                    await ctx.step("new", shop.do, "new")

            async def pay():
                await add("before the failure")
                try:
                    await ctx.step(Step("card", retry=ONCE), shop.do, "card", 5)
                except StepFailed:
                    await ctx.step("invoice", shop.do, "invoice")
                await add("end of the winner")

            await add("start")
            await ctx.race("race", pay=pay(), loser=order(shop)(ctx))
            await ctx.sleep("pause", 100)

        return handler

    shop.broken = {"card"}
    h = await shop.start(release(since=2))
    await h.advance(10)
    await assert_stops_until_older_jobs_skip(shop, release)
    assert shop.effects == ["charge", "card!", "invoice", "refund"]


@pytest.mark.parametrize("cause", ["failure", "timeout", "own"])
async def test_a_removed_step_of_an_except_block_must_be_declared_like_any_other(shop, cause):
    def release(tells):
        async def handler(ctx: StrictContext):
            try:
                if cause == "failure":
                    await ctx.step(Step("card", retry=ONCE), shop.do, "card")
                elif cause == "timeout":
                    await ctx.wait_for("answer", timeout=0)
                else:
                    int("no number")
            except StepFailed, SignalTimeout, ValueError:
                if tells:
                    await ctx.step("tell-support", shop.do, "tell")
            await ctx.wait_for("paid", timeout=DAY)
            await ctx.step("ship", shop.do, "ship")

        return handler

    shop.broken = {"card"}
    h = await shop.start(release(tells=True))
    shop.deploy(release(tells=False), version=2)
    await h.signal_job(JOB, "paid")
    assert "without having met the step 'tell-support'" in (await shop.finish()).terminal_cause
    assert shop.effects[-1] == "tell"
    shop.deploy(release(tells=False), version=2, removed_steps=["tell-support"])
    assert ((await shop.requeue()).state, shop.effects[-2:]) == ("Succeeded", ["tell", "ship"])


@pytest.mark.parametrize("first", ["step", "sleep", "signal"])
async def test_the_first_version_stays_until_a_fresh_requeue(shop, first):
    seen = []

    async def begin(ctx):
        if first == "step":
            await ctx.step("a", str)
        await (ctx.sleep("b", 10) if first == "sleep" else ctx.wait_for("b", timeout=10))

    async def handler(ctx: StrictContext):
        seen.append(ctx.first_version)
        with suppress(SignalTimeout):
            await begin(ctx)
        await ctx.step(Step("fails", retry=ONCE), shop.do, "fails")

    shop.broken = {"fails"}
    await shop.start(handler, version=3)
    shop.deploy(handler, version=5)
    await shop.finish()
    await shop.requeue()
    assert set(seen) == {3}
    seen.clear()
    await shop.requeue(fresh=True)
    assert set(seen) == {5}


async def test_returns_by_older_workers_do_not_add_up_while_the_job_makes_progress(shop, monkeypatch):
    monkeypatch.setattr("tidelog.testing.worker.Runner", partial(Runner, quarantine_after=14))

    async def handler(ctx: StrictContext):
        for number in range(20):
            await ctx.step(f"mail-{number}", shop.do, "mail")
            await ctx.wait_for(f"read-{number}", timeout=DAY)

    h = await shop.start(handler, version=2)
    for number in range(20):
        shop.deploy(handler, version=1)
        await h.signal_job(JOB, f"read-{number}")
        await h.run_due()
        shop.deploy(handler, version=2)
        await h.advance(100)
    assert (h.job(JOB).state, len(shop.effects)) == ("Succeeded", 20)


async def test_a_rollback_is_the_old_code_with_a_still_higher_version(shop):
    h = await shop.start(order(shop, after=["mail"]), version=2)
    shop.deploy(order(shop), version=1)
    await h.signal_job(JOB, "in-stock")
    assert (await shop.finish()).state == "Quarantined"
    shop.deploy(order(shop), version=3, removed_steps=["mail"])
    assert ((await shop.requeue()).output_value, shop.effects) == ("work", ["charge", "mail"])


async def test_a_renamed_call_gets_a_new_child_and_its_siblings_do_not(shop):
    def release(*accounts):
        async def handler(ctx: StrictContext):
            await ctx.gather(*(ctx.call(f"pay-{each}", shop.child.job(each)) for each in accounts))

        return handler

    shop.broken = {"wrong"}
    await shop.run(release("a", "wrong", "c"))
    shop.deploy(release("a", "b", "c"), version=2, removed_steps=["pay-wrong"])
    assert ((await shop.requeue()).state, shop.effects) == ("Succeeded", ["a", "wrong!", "c", "b"])


@pytest.mark.parametrize("names", [[""], [1], 7, None])
def test_removed_steps_are_names(names):
    async def handler(_: StrictContext): ...

    with pytest.raises(DefinitionError, match="must be names"):
        App().job("work", removed_steps=names)(handler)


def test_only_a_strict_handler_has_removed_steps():
    async def handler(_: JobContext): ...

    with pytest.raises(DefinitionError, match="must be a StrictContext"):
        App().job("work", removed_steps=["audit"])(handler)


async def test_an_undone_saga_that_waits_for_its_retry_does_no_new_work_after_the_fix(shop):
    h = await shop.start(trip(shop, "town")["async"], retry=Retry(3, delays=[60]))
    assert h.job(JOB).state == "Scheduled"
    shop.deploy(trip(shop, "city")["async"], version=2)
    job = await shop.finish()
    assert (job.state, shop.effects) == ("DeadLettered", ["flight", "cancel", "unlock"])
    assert "'cancel-flight'" in job.terminal_cause
