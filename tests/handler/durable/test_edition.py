"""What edition 2 stops, what edition 1 still allows, and that the advised remedies work."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from tests.handler.durable.shop import JOB
from tests.handler.durable.test_deploys import DAY, ONCE, order, trip
from tests.handler.durable.test_doubts import mails

from tidelog import App, DefinitionError, GiveUp, JobContext, Retry, Step, StepFailed, StrictContext

all_rules = pytest.mark.parametrize(
    "shop", [{}, {"stop_on_doubt": True}, {"edition": 2}], indirect=True, ids=str
)


@pytest.fixture
def shop(request, new_shop):
    return new_shop(**getattr(request, "param", {"edition": 2}))


def test_released_rules_never_change():
    """A stricter rule needs a new edition. Only a new field may be added here, with today's behaviour."""
    doubts = {"unawaited", "shared_cursor", "unmet_at_return"}
    assert App().registry.edition == (set(), True, True, None, True)
    assert App(stop_on_doubt=True).registry.edition == (doubts, True, True, None, True)
    for app in App(edition=2), App(edition=2, stop_on_doubt=True):
        assert app.registry.edition == ({*doubts, "unmet_at_new_work"}, False, False, 3, False)


@pytest.mark.parametrize("edition", [0, 3, "2", 2.0, True, None, []])
def test_an_unknown_edition_is_refused(edition):
    with pytest.raises(DefinitionError, match="only the numbers 1 and 2"):
        App(edition=edition)


async def test_an_order_that_was_refunded_within_an_if_does_not_ship(shop):
    def release(available):
        async def handler(ctx: StrictContext):
            await ctx.step("charge", shop.do, "charge")
            if await ctx.step("stock", str, "OK") != available:
                await ctx.step("refund", shop.do, "refund")
                raise GiveUp("out of stock")
            await ctx.step("ship", shop.do, "ship")

        return handler

    await shop.run(release("ok"))
    shop.deploy(release("OK"), version=2)
    cause = (await shop.requeue()).terminal_cause
    assert "begins 'ship' without having met the step 'refund'" in cause
    assert cause.endswith("If that step has undone work, only a rerun can start over.")
    assert shop.effects == ["charge", "refund"]


@pytest.mark.parametrize("kind", ["async", "plain", "branch"])
async def test_a_fix_that_arrives_during_the_undo_books_nothing(shop, kind):
    shop.broken = {"unlock"}
    await shop.start(trip(shop, "town")[kind])
    shop.deploy(trip(shop, "city")[kind], version=2)
    assert "without having met the step 'cancel-flight'" in (await shop.finish()).terminal_cause
    assert shop.effects == ["flight", "cancel", "unlock!"]


@pytest.mark.parametrize("has_hotel", [True, False])
async def test_an_undone_saga_stops_without_a_guess(shop, has_hotel):
    await shop.run(trip(shop, "town")["async"])
    shop.deploy(trip(shop, "city", has_hotel=has_hotel)["async"], version=2)
    assert "without having met the step 'cancel-flight'" in (await shop.requeue()).terminal_cause
    assert shop.effects == ["flight", "cancel", "unlock"]


async def test_a_refunded_loser_gets_no_further_try_when_its_race_is_removed(shop):
    async def work(ctx: StrictContext):
        try:
            await ctx.step(Step("ship", retry=Retry(2, delays=[50])), shop.do, "ship")
        except asyncio.CancelledError:
            await ctx.step("refund", shop.do, "refund")
            raise

    async def handler(ctx: StrictContext):
        await ctx.race("order", work=work(ctx), limit=ctx.sleep("limit", 5))
        raise GiveUp("too late")

    shop.broken = {"ship"}
    await shop.run(handler)
    shop.broken.clear()
    shop.deploy(work, version=2, removed_steps=["order"])
    assert ((await shop.requeue()).state, shop.effects) == ("DeadLettered", ["ship!", "refund"])


async def test_the_engine_begins_no_call_while_a_record_is_unmet(shop):
    def release(*names):
        async def handler(ctx: StrictContext):
            await ctx.gather(*(ctx.call(n, shop.child.job(n.lower(), 10)) for n in names), limit=1)

        return handler

    async def first(ctx: StrictContext):
        await ctx.call("b", shop.child.job("b"))
        await ctx.gather(release("a")(ctx), ctx.sleep("wake", 5))

    await shop.start(first)
    shop.deploy(release("a", "B"), version=2)
    assert ((await shop.finish()).state, shop.effects) == ("DeadLettered", ["b", "a"])


@pytest.mark.parametrize("shop", [{}, {"stop_on_doubt": True}], indirect=True)
async def test_a_new_step_in_the_past_only_warns_in_edition_1(shop, caplog):
    await shop.start(mails(shop, "a"))
    shop.deploy(mails(shop, "new", "newer", "a"), version=2)
    assert ((await shop.finish()).state, shop.effects) == ("Succeeded", ["a", "new", "newer"])
    [warning] = caplog.messages
    assert "begins 'new' without having met the step 'a'" in warning
    assert "rerun" not in warning


async def test_a_new_step_in_the_past_stops_the_job_until_older_jobs_skip_it(shop):
    h = await shop.start(order(shop))
    shop.deploy(order(shop, ["check"]), version=2)
    await h.signal_job(JOB, "in-stock")
    assert "`ctx.first_version`" in (await shop.finish()).terminal_cause
    shop.deploy(order(shop, ["check"], since=2), version=2)
    assert ((await shop.requeue()).output_value, shop.effects) == ("work", ["charge"])


@all_rules
@pytest.mark.parametrize("kind", ["sleep", "signal", "race", "plain"])
async def test_an_auction_that_has_closed_does_not_wait_for_bids(shop, kind):
    def release(key):
        async def handler(ctx: StrictContext):
            try:
                seconds = {"seconds": 600}[key]
                wait = (
                    ctx.wait_for("bids", timeout=seconds) if kind == "signal" else ctx.sleep("bids", seconds)
                )
                await (ctx.race("end", bids=wait) if kind == "race" else wait)
            finally:
                await ctx.step("close", shop.do, "close")

        def plain(ctx: StrictContext):
            try:
                ctx.sleep_blocking("bids", {"seconds": 600}[key])
            finally:
                ctx.step_blocking("close", shop.do_plain, "close")

        return plain if kind == "plain" else handler

    await shop.run(release("bug"))
    shop.deploy(release("seconds"), version=2)
    assert "the step 'close'" in (await shop.requeue()).terminal_cause


@pytest.mark.parametrize(
    ("shop", "stops"),
    [({}, False), ({"stop_on_doubt": True}, False), ({"edition": 2}, True)],
    indirect=["shop"],
)
@pytest.mark.parametrize("names", [["charge", "pack"], ["charge-card", "pack"], []])
async def test_retry_failed_excuses_only_the_clean_ups_of_an_older_version(shop, stops, names):
    def release(names):
        async def handler(ctx: StrictContext):
            try:
                for name in names:
                    await ctx.step(name, shop.do, name)
            except StepFailed:
                await ctx.step("ticket", shop.do, "ticket")
                raise

        return handler

    shop.broken = {"pack"}
    await shop.run(release(["charge", "pack"]))
    shop.broken, shop.effects = set(), []
    shop.deploy(release(names), version=2)
    job = await shop.requeue(retry_failed=True)
    if stops and "charge" not in names:
        assert (job.state, shop.effects) == ("DeadLettered", [])
    else:
        assert job.state == "Succeeded"


@pytest.mark.parametrize("has_old_winner", [True, False])
async def test_a_new_race_in_the_past_needs_an_old_winner(shop, has_old_winner):
    async def old(ctx: StrictContext):
        await ctx.sleep("before", 10)
        await rest(ctx)

    async def new(ctx: StrictContext):
        async def winner():
            if has_old_winner:
                await ctx.sleep("before", 10)

        await ctx.race("first", a=winner(), b=ctx.wait_for("no", timeout=DAY))
        await rest(ctx)

    async def rest(ctx: StrictContext):
        await ctx.step("charge", shop.do, "charge")
        await ctx.sleep("after", 10)

    await (await shop.start(old)).advance(15)
    shop.deploy(new, version=2)
    assert (await shop.finish()).state == ("Succeeded" if has_old_winner else "DeadLettered")


# The rows of docs/how-to/changing-handlers.md


@all_rules
@pytest.mark.parametrize("change", ["rename", "approval", "removal"])
@pytest.mark.parametrize("first_version", [1, 2])
async def test_a_rollback_keeps_the_withdrawn_code_for_its_jobs(shop, change, first_version):
    async def old(ctx: StrictContext, name: str | None = "charge"):
        await ctx.sleep("before", 10)
        if name:
            await ctx.step(name, shop.do, "charge")
        await ctx.step("pack", str)
        await ctx.sleep("after", 10)

    async def withdrawn(ctx: StrictContext):
        if change == "removal":
            await old(ctx, None)
        elif ctx.first_version < 2:
            await old(ctx)
        elif change == "rename" or await ctx.wait_for("approval", bool, timeout=DAY):
            await old(ctx, "charge-card")

    async def rollback(ctx: StrictContext):
        await (withdrawn if ctx.first_version < 3 else old)(ctx)

    removed = ["charge"] * (change == "removal")
    h = await shop.start(old if first_version == 1 else withdrawn, version=first_version)
    shop.deploy(withdrawn, version=2, removed_steps=removed)
    await h.advance(15)
    shop.deploy(rollback, version=3, removed_steps=removed)
    await h.signal_job(JOB, "approval", False)
    charges = ["charge"] * (change == "rename" or (change, first_version) == ("approval", 1))
    assert ((await shop.finish()).state, shop.effects) == ("Succeeded", charges)
    await h.enqueue("work")
    await shop.finish()
    assert shop.effects == [*charges, "charge"]


@pytest.mark.parametrize("is_added", [True, False])
async def test_an_undo_can_be_added_and_removed(shop, is_added):
    def release(has_undo):
        async def handler(ctx: StrictContext):
            if has_undo(ctx):
                await ctx.on_cancel("refund", shop.child.job("refund"))
            await ctx.step("charge", shop.do, "charge")
            await ctx.sleep("pack", 10)
            await ctx.sleep("ship", DAY)

        return handler

    h = await shop.start(release(lambda _: not is_added))
    removed = [] if is_added else ["on-cancel:refund"]
    shop.deploy(release(lambda ctx: is_added and ctx.first_version >= 2), version=2, removed_steps=removed)
    assert (await shop.finish()).wait.name == "ship"
    await h.cancel(JOB)
    assert ((await shop.finish()).state, "refund" in shop.effects) == ("Cancelled", not is_added)


@all_rules
@pytest.mark.parametrize("seconds", [5, 15, 25])
@pytest.mark.parametrize("is_call", [False, True])
async def test_a_renamed_step_runs_once_if_older_jobs_keep_its_name(shop, seconds, is_call):
    async def handler(ctx: StrictContext):
        await ctx.sleep("before", 10)
        name = "charge" if ctx.first_version < 2 else "charge-card"
        await (ctx.call(name, shop.child.job("charge", 10)) if is_call else ctx.step(name, shop.do, "charge"))
        await ctx.sleep("after", 20)

    h = await shop.start(handler)
    await h.advance(seconds)
    shop.deploy(handler, version=2)
    assert ((await shop.finish()).state, shop.effects) == ("Succeeded", ["charge"])


async def test_older_jobs_must_keep_the_limit_of_a_gather(shop):
    def release(limit):
        async def handler(ctx: StrictContext):
            async def ask(who):
                await ctx.step(f"ask-{who}", shop.do, who)
                await ctx.sleep(f"wait-{who}", 10)
                await ctx.step(f"thank-{who}", shop.do, who.upper())

            await ctx.gather(*map(ask, "abcd"), limit=limit(ctx))

        return handler

    h = await shop.start(release(lambda _: 3))
    await h.enqueue("work", key="b", delay=5)
    await h.advance(6)
    shop.deploy(release(lambda _: 1), version=2)
    await h.advance(6)
    assert h.job(JOB).state == "DeadLettered"
    shop.deploy(release(lambda ctx: 3 if ctx.first_version < 2 else 1), version=2)
    assert (await shop.requeue()).state == h.job("default/b").state == "Succeeded"
    assert sorted(shop.effects) == sorted("abcdABCD" * 2)


@all_rules
@pytest.mark.parametrize("remedy", ["before the deploy", "after the stop"])
async def test_a_step_with_a_fallback_can_be_replaced(shop, remedy):
    def release(name):
        async def handler(ctx: StrictContext):
            await ctx.step("charge", shop.do, "charge")
            try:
                await ctx.step(Step(name(ctx), retry=ONCE), shop.do, name(ctx))
            except StepFailed:
                await ctx.step("mail", shop.do, "mail")
            await ctx.sleep("in-stock", 100)
            await ctx.step("ship", shop.do, "ship")

        return handler

    shop.broken = {"sms"}
    h = await shop.start(release(lambda _: "sms"))
    if remedy == "before the deploy":
        shop.deploy(release(lambda ctx: "sms" if ctx.first_version < 2 else "push"), version=2)
    else:
        shop.deploy(release(lambda _: "push"), version=2)
        cause = (await shop.finish()).terminal_cause
        assert cause.index("`removed_steps`") < cause.index("rerun")
        shop.deploy(release(lambda _: "push"), version=2, removed_steps=["sms", "mail"])
        await h.requeue(JOB)
    assert (await shop.finish()).state == "Succeeded"
    assert shop.effects == ["charge", "sms!", "mail", *["push"] * (remedy == "after the stop"), "ship"]


@all_rules
@pytest.mark.parametrize("version", [1, 2])
async def test_the_first_error_after_a_bug_fix_names_a_remedy_that_works(shop, version):
    def release(field):
        async def handler(ctx: StrictContext):
            try:
                await ctx.step("charge", shop.do, "charge")
                await ctx.step("ship", shop.do, {"what": "ship"}[field])
            finally:
                await ctx.step("report", shop.do, "report")

        return handler

    await shop.run(release("bug"))
    shop.deploy(release("what"), version=version)
    assert "`removed_steps`" in (await shop.requeue()).terminal_cause.partition("rerun")[0]
    shop.deploy(release("what"), version=2, removed_steps=["report"])
    assert ((await shop.requeue()).state, shop.effects) == ("Succeeded", ["charge", "report", "ship"])


@all_rules
async def test_a_step_can_be_added_to_the_reminders_of_an_approval(shop):
    def release(has_sms):
        async def handler(ctx: StrictContext):
            async def remind():
                for number, pause in enumerate([1, DAY]):
                    await ctx.step(f"mail-{number}", shop.do, "mail")
                    if has_sms(ctx):
                        await ctx.step(f"sms-{number}", shop.do, "sms")
                    await ctx.sleep(f"pause-{number}", pause)

            return (await ctx.race("answer", yes=ctx.wait_for("yes", timeout=DAY), late=remind()))[0]

        return handler

    await shop.run(release(lambda _: False))
    shop.deploy(release(lambda _: True), version=2)
    await shop.h.signal_job(JOB, "yes")
    assert "`ctx.first_version`" in (await shop.finish()).terminal_cause
    shop.deploy(release(lambda ctx: ctx.first_version >= 2), version=2)
    assert ((await shop.requeue()).output_value, shop.effects) == ("yes", ["mail", "mail"])


@all_rules
@pytest.mark.parametrize("is_open", [False, True])
async def test_an_older_worker_returns_a_job_with_a_newer_wait(shop, is_open):
    async def old(ctx: StrictContext):
        await ctx.step("pay", shop.do, "pay")

    async def new(ctx: StrictContext):
        if await ctx.wait_for("approval", bool, timeout=DAY):
            await old(ctx)

    h = await shop.start(new, version=2)
    shop.deploy(old)
    await (h.reschedule(JOB, delay=0) if is_open else h.signal_job(JOB, "approval", False))
    job = await shop.finish()
    assert (job.state, shop.effects) == ("Quarantined", [])
    assert "of version 2 has" in job.terminal_cause
    assert ("begun a wait" in job.terminal_cause) == is_open
    assert "a wait, and this one has version 1. Deploy that version" in job.terminal_cause


# Handlers with a JobContext


def use(ctx, shop, method):
    arguments = {
        "step": [shop.do_plain, "a"],
        "sleep": [10],
        "wait_for": [],
        "call": [shop.child.job("a", 10)],
    }
    kind = method.removesuffix("_blocking")
    return getattr(ctx, method)("a", *arguments[kind], **{"timeout": DAY} if kind == "wait_for" else {})


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("method", ["step", "sleep", "wait_for", "call"])
async def test_a_new_job_needs_a_strict_context(shop, method, is_plain):
    async def handler(ctx: JobContext):
        with suppress(Exception):
            await use(ctx, shop, method)

    def plain(ctx: JobContext):
        use(ctx, shop, f"{method}_blocking")

    async def strict(ctx: StrictContext):
        await use(ctx, shop, method)

    h = await shop.start(plain if is_plain else handler)
    await h.signal_job(JOB, "a" if method == "wait_for" else "early")
    for job in h.job(JOB), await shop.requeue():
        assert "Change `JobContext` to `StrictContext`" in job.terminal_cause
        assert "or add `ctx: StrictContext`" in job.terminal_cause
    assert shop.effects == []
    shop.deploy(strict)
    assert (await shop.requeue()).state == "Succeeded"


async def test_a_job_is_still_new_after_a_failed_attempt(shop):
    async def handler(ctx: JobContext):
        if ctx.attempt == 1:
            raise ConnectionError
        await ctx.step("charge", shop.do, "charge")

    assert ((await shop.run(handler)).state, shop.effects) == ("DeadLettered", [])


async def test_a_job_context_keeps_its_cursor(shop):
    async def handler(ctx: JobContext):
        ctx.save_cursor(1)
        return ctx.cursor

    assert (await shop.run(handler)).output_value == 1


@pytest.mark.parametrize("shop", [{}], indirect=True)
@pytest.mark.parametrize("method", ["step", "sleep", "wait_for", "call"])
@pytest.mark.parametrize("is_requeued", [False, True])
async def test_a_job_that_began_before_the_edition_finishes(shop, method, is_requeued):
    async def handler(ctx: JobContext):
        await use(ctx, shop, method)
        await shop.do("load")
        if "bug" in shop.broken:
            raise GiveUp
        await ctx.step("last", shop.do, "last")

    shop.broken = {"load"}
    h = await shop.start(handler)
    shop.broken = {"bug"} if is_requeued else set()
    vars(shop.app.registry)["_edition"] = lambda: App(edition=2).registry.edition
    if method == "wait_for":
        await h.signal_job(JOB, "a")
    if is_requeued:
        await shop.finish()
        shop.broken.clear()
        await h.requeue(JOB)
    new = await h.enqueue("work")
    assert ((await shop.finish()).state, h.job(new).state) == ("Succeeded", "DeadLettered")


async def test_a_job_that_the_edition_has_stopped_can_be_undone(shop):
    def release(name):
        async def handler(ctx: StrictContext):
            await ctx.on_cancel("refund", shop.child.job("refund"))
            await mails(shop, name)(ctx)

        return handler

    h = await shop.start(release("charge"))
    shop.deploy(release("charge-card"), version=2)
    assert (await shop.finish()).state == "DeadLettered"
    await h.cancel(JOB)
    assert ((await shop.finish()).state, shop.effects) == ("Cancelled", ["charge", "refund"])
