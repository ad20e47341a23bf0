"""A changed handler that skips a recorded step stops the job, and the advised remedies work."""

import asyncio

import pytest
from tests.handler.durable.shop import JOB
from tests.handler.durable.test_deploys import DAY, ONCE, order, trip

from tidelog import GiveUp, Retry, Step, StepFailed, StrictContext


def mails(shop, *names):
    async def handler(ctx: StrictContext):
        for name in names:
            await ctx.step(name, shop.do, name)
        await ctx.sleep("pause", 100)

    return handler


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


async def test_a_handler_that_returns_without_a_recorded_step_stops_until_that_is_declared_removed(shop):
    await shop.start(mails(shop, "a", "mail-1", "mail-2"))
    shop.deploy(mails(shop, "a"), version=2, removed_steps=["mail-1", "mail.2"])
    job = await shop.finish()
    assert job.state == "DeadLettered"
    assert "'mail-2'" in job.terminal_cause
    assert "removed_steps" in job.terminal_cause
    shop.deploy(mails(shop, "a"), version=2, removed_steps=["mail-*"])
    assert (await shop.requeue()).state == "Succeeded"


async def test_a_new_step_in_the_past_stops_the_job_until_older_jobs_skip_it(shop):
    h = await shop.start(order(shop))
    shop.deploy(order(shop, ["check"]), version=2)
    await h.signal_job(JOB, "in-stock")
    assert "`ctx.first_version`" in (await shop.finish()).terminal_cause
    shop.deploy(order(shop, ["check"], since=2), version=2)
    assert ((await shop.requeue()).output_value, shop.effects) == ("work", ["charge"])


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


@pytest.mark.parametrize("names", [["charge", "pack"], ["charge-card", "pack"], []])
async def test_retry_failed_does_not_excuse_a_step_that_a_deploy_has_renamed_or_removed(shop, names):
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
    if "charge" not in names:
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
    assert "a wait, and this one has 1. Deploy that version" in job.terminal_cause


async def test_a_job_that_a_renamed_step_has_stopped_can_be_undone(shop):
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
