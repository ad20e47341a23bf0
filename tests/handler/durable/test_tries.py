"""Steps that retry themselves, and what a requeue does after their last failure."""

from contextlib import suppress

import pytest
from tests.handler.durable.shop import JOB

from tidelog import (
    CallFailed,
    GiveUp,
    NotRequeueable,
    Retry,
    Snooze,
    Step,
    StepFailed,
    StrictContext,
    TryAgain,
)
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_step_retries_without_a_slot_and_its_failure_is_the_same_in_every_attempt(shop, is_plain):
    shop.broken, seen, card = {"card"}, [], Step("card", retry=Retry(3, delays=[60]))

    async def pay(ctx: StrictContext):
        try:
            await ctx.step(card, shop.do, "card")
        except StepFailed as error:
            seen.append((error.name, error.error_type, error.message, error.attempts, error.__cause__))
            await ctx.step("wallet", shop.do_plain, "wallet")
        await ctx.sleep("delivery", 100)

    def pay_plain(ctx: StrictContext):
        try:
            ctx.step_blocking(card, shop.do_plain, "card")
        except StepFailed as error:
            seen.append((error.name, error.error_type, error.message, error.attempts, error.__cause__))
            ctx.step_blocking("wallet", shop.do, "wallet")
        ctx.sleep_blocking("delivery", 100)

    h = await shop.start(pay_plain if is_plain else pay)
    await h.advance(59)
    assert (h.job(JOB).state, shop.effects) == ("Scheduled", ["card!"])
    await h.reschedule(JOB)
    await h.run_due()
    assert shop.effects == ["card!"] * 2
    assert (await shop.finish()).state == "Succeeded"
    assert shop.effects == ["card!"] * 3 + ["wallet"]
    assert seen == [("card", "ConnectionError", "card is down", 3, None)] * 2
    assert [step.try_number for step in await h.steps(JOB) if step.failed_step == "card"] == [1, 2, 3]


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([GiveUp()], "GiveUp 1"),
        ([KeyError()], "KeyError 1"),
        ([ExceptionGroup("both", [OSError(), GiveUp()])], "GiveUp 1"),
        ([OSError(), ValueError("\ud800" + "x" * 100_000)], "ValueError 2"),
        ([TryAgain(delay=5)] * 4, "done"),
        ([Snooze(5), Snooze(5), OSError()], "done"),
    ],
)
async def test_exceptions_control_the_tries_of_a_step_as_they_do_attempts(shop, errors, expected):
    left = list(errors)

    async def flaky() -> str:
        if left:
            raise left.pop(0)
        return "done"

    async def handler(ctx: StrictContext):
        try:
            return await ctx.step(Step("flaky", retry=Retry(2, give_up_on=(KeyError,))), flaky)
        except StepFailed as error:
            return f"{error.error_type} {error.attempts}"

    assert (await shop.run(handler)).output_value == expected


async def test_a_timeout_ends_each_try(shop):
    async def handler(ctx: StrictContext):
        await ctx.step(Step("slow", timeout=5), shop.do, "slow", 6)

    assert "failed at try 2 with TimeoutError" in (await shop.run(handler)).terminal_cause
    assert shop.effects == []


async def test_a_requeue_tries_the_uncaught_failures_again_and_keeps_the_caught_ones(shop):
    shop.broken = {"card", "courier", "mail", "pack"}

    async def handler(ctx: StrictContext):
        with suppress(StepFailed):
            await ctx.step("card", shop.do, "card")
        with suppress(CallFailed):
            await ctx.call("courier", shop.child.job("courier"))
        await ctx.gather(
            ctx.step("mail", shop.do, "mail"),
            ctx.call("pack", shop.child.job("pack", 15)),
            ctx.step("slow", shop.do, "slow", 30),
        )

    assert (await shop.run(handler)).state == "DeadLettered"
    assert "ConnectionError: mail is down" in shop.h.history(JOB)[-1].failure_detail
    shop.effects.clear()
    assert (await shop.requeue()).state == "DeadLettered"
    shop.broken.clear()
    assert (await shop.requeue()).state == "Succeeded"
    assert shop.effects == ["mail!", "mail!", "pack!", "mail", "pack"]
    tries = [(step.kind, step.try_number) for step in await shop.h.steps(JOB) if step.call == "pack"]
    assert tries[2:] == [("Call", 2), ("CallFailed", 2), ("Call", 3), ("Output", 3)]


def saga_of(shop, *, wraps=False):
    def give_up():
        raise RuntimeError("no trip") from None

    async def trip(ctx: StrictContext):
        await ctx.step("flight", shop.do, "flight")
        try:
            await ctx.step("hotel", shop.do, "hotel")
        except Exception:
            await ctx.step("undo", shop.do, "undo")
            if wraps:
                give_up()
            raise

    return trip


@pytest.mark.parametrize("wraps", [False, True])
@pytest.mark.parametrize(
    ("choice", "effects"),
    [
        ({"fresh": True}, ["flight", "hotel"]),
        ({"from_step": "flight"}, ["flight", "hotel"]),
        ({"retry_failed": True}, ["hotel"]),
    ],
)
async def test_a_saga_finishes_its_clean_up_and_then_needs_a_choice(shop, wraps, choice, effects):
    shop.broken = {"hotel", "undo"}
    await shop.run(saga_of(shop, wraps=wraps))
    shop.broken.clear()
    assert (await shop.requeue()).state == "DeadLettered"
    assert shop.effects == ["flight", "hotel!", "hotel!", "undo!", "undo!", "undo"]
    with pytest.raises(NotRequeueable, match=r"after 'hotel' failed.*--fresh.*--from-step.*--retry-failed"):
        await shop.requeue()
    shop.effects.clear()
    assert ((await shop.requeue(**choice)).state, shop.effects) == ("Succeeded", effects)


async def test_the_requeue_of_a_caller_does_not_restart_a_saga_that_has_cleaned_up(shop):
    shop.broken = {"hotel"}
    trip = shop.app.job("trip", retry=Retry(1))(saga_of(shop))

    async def handler(ctx: StrictContext):
        await ctx.call("trip", trip.job())

    await shop.run(handler)
    shop.broken.clear()
    assert "has cleaned up" in (await shop.requeue()).terminal_cause
    assert shop.effects == ["flight", "hotel!", "undo"]


async def test_retry_failed_repairs_a_loop_that_fails_at_its_end(shop):
    shop.broken = {"bob"}

    async def handler(ctx: StrictContext):
        sent = []
        for name in ("ann", "bob", "cid"):
            with suppress(StepFailed):
                sent.append(await ctx.step(name, shop.do, name))
        if len(sent) < 3:
            raise GiveUp

    await shop.run(handler)
    shop.broken.clear()
    assert (await shop.requeue(retry_failed=True)).state == "Succeeded"
    assert shop.effects == ["ann", "bob!", "bob!", "cid", "bob"]


async def test_with_encryption_no_message_reaches_the_log_or_a_log_line(new_shop, caplog):
    shop = new_shop(encryption=Encryption(Keys({"one": bytes(range(32))}, current="one")))
    shop.broken = {"Ann Smith"}

    async def handler(ctx: StrictContext):
        await ctx.race(
            "first", call=ctx.call("a", shop.child.job("a"), timeout=50), late=ctx.sleep("late", 9)
        )
        await ctx.step("mail", shop.do, "Ann Smith")

    assert (await shop.run(handler)).terminal_cause == "tidelog.StepFailed"
    assert "Smith is down" not in str(shop.h.script()) + caplog.text
    shop.broken.clear()
    assert (await shop.requeue()).state == "Succeeded"


async def test_a_step_fails_at_once_if_its_next_try_would_come_after_the_deadline(shop):
    shop.broken = {"card"}

    @shop.app.job("pay")
    async def pay(ctx: StrictContext) -> str:
        try:
            return await ctx.step(Step("card", retry=Retry(5, delays=[60])), shop.do, "card")
        except StepFailed:
            return await ctx.step("wallet", shop.do, "wallet")

    async with Harness(shop.app) as h:
        job_id = await h.enqueue(pay.job(), expires_in=100)
        await h.advance(99)
        assert shop.effects == ["card!", "card!", "wallet"]
        h.assert_output(job_id, "wallet")


async def test_steps_keep_their_versions_when_a_requeue_drops_a_failure_before_them(shop):
    shop.broken = {"mail"}

    async def old(ctx: StrictContext):
        with suppress(StepFailed):
            await ctx.step("mail", shop.do, "mail")
        await ctx.sleep("nap", 100)

    async def new(ctx: StrictContext):
        await old(ctx)
        await ctx.step("pay", shop.do, "pay")
        raise GiveUp

    h = await shop.start(old)
    await h.advance(50)
    shop.deploy(new, version=2)
    assert (await shop.finish()).state == "DeadLettered"
    shop.broken.clear()
    shop.deploy(old)
    job = await shop.requeue(retry_failed=True)
    assert (job.state, shop.effects) == ("Quarantined", ["mail!", "mail!", "pay"])
    assert "a handler of version 2" in job.terminal_cause
    shop.deploy(new, version=2)
    await shop.requeue()
    assert shop.effects == ["mail!", "mail!", "pay", "mail"]
