"""Tries and snoozes do not use up the records of a job."""

import asyncio

import pytest
from tests.handler.durable.shop import JOB

from tidelog import GiveUp, Retry, Snooze, Step, StepFailed, StrictContext, TryAgain
from tidelog.encryption import Encryption, Keys

DAY = 86_400


def newsletter(shop, width, message="refused"):
    async def mail(number: int) -> None:
        if shop.broken:
            raise ConnectionError(message)
        shop.effects.append(number)

    async def handler(ctx: StrictContext):
        await ctx.gather(*(ctx.step(f"mail-{number}", mail, number) for number in range(width)))

    return handler


@pytest.mark.parametrize(
    ("width", "message", "is_encrypted"),
    [(300, "refused", False), (1_000, "refused", False), (300, "x" * 3_000, False), (990, "refused", True)],
    ids=["300", "1000", "long errors", "encrypted"],
)
@pytest.mark.slow
async def test_a_wide_gather_outlasts_an_outage(new_shop, caplog, width, message, is_encrypted):
    caplog.set_level("ERROR", "tidelog")
    shop = new_shop(encryption=Encryption(Keys({"a": bytes(32)})) if is_encrypted else None)
    shop.broken = {"mail"}
    retry = Retry(4, delays=[10])
    h = await shop.start(newsletter(shop, width, message), retry=retry, patience=60)
    await h.advance(15)
    shop.broken.clear()
    job = await shop.finish()
    assert (job.state, job.terminal_cause, sorted(shop.effects)) == ("Succeeded", None, [*range(width)])


@pytest.mark.slow
async def test_a_step_gets_all_its_tries_and_then_its_last_error(shop, caplog):
    caplog.set_level("ERROR", "tidelog")

    async def handler(ctx: StrictContext):
        try:
            await ctx.step(Step("a", retry=Retry(520, delays=[1])), shop.do, "a")
        except StepFailed as error:
            await ctx.sleep("pause", 1)
            return error.attempts, error.message

    shop.broken = {"a"}
    assert ((await shop.run(handler)).output_value, len(shop.effects)) == ([520, "a is down"], 520)
    assert len(await shop.h.steps(JOB)) < 900


async def test_earlier_tries_stay_for_operators_while_there_is_room(shop):
    async def handler(ctx: StrictContext):
        await ctx.step("a", shop.do, "a")

    shop.broken = {"a"}
    await shop.run(handler)
    assert [step.name for step in await shop.h.steps(JOB)] == ["failed#1:a", "retry#1:a", "failed#2:a"]


@pytest.mark.slow
async def test_a_step_may_snooze_within_a_race_for_as_long_as_it_takes(shop):
    async def ask() -> None:
        shop.effects.append("ask")
        if len(shop.effects) <= 1_010:
            raise Snooze(delay=1)

    async def handler(ctx: StrictContext):
        return await ctx.race("race", ready=ctx.step("ask", ask), late=ctx.sleep("late", DAY))

    assert (await shop.run(handler)).output_value == ["ready", None]


async def test_no_step_starts_without_a_place_for_its_value(shop):
    async def handler(ctx: StrictContext):
        await ctx.gather(*(ctx.step(f"mail-{n}", shop.do, "mail", 1) for n in range(1_005)), limit=300)

    job = await shop.run(handler, patience=60)
    assert "room for the records of 1000 steps" in job.terminal_cause
    assert len(shop.effects) == len(await shop.h.steps(JOB)) > 0


@pytest.mark.parametrize("is_plain", [False, True])
async def test_within_a_step_the_last_attempt_is_its_last_try(shop, is_plain):
    def fetch(ctx) -> None:
        shop.effects.append(ctx.is_last_attempt)
        raise GiveUp("still limited") if ctx.is_last_attempt else TryAgain("limited", delay=60)

    async def handler(ctx: StrictContext):
        await ctx.step(Step("fetch", retry=Retry(3)), fetch, ctx)

    def plain(ctx: StrictContext):
        ctx.step_blocking(Step("fetch", retry=Retry(3)), fetch, ctx)

    job = await shop.run(plain if is_plain else handler, retry=Retry(1))
    assert (job.state, shop.effects) == ("DeadLettered", [False, False, True])


async def test_within_a_step_the_last_attempt_after_timeouts_is_known(shop):
    async def draw(ctx) -> None:
        shop.effects.append(ctx.is_last_attempt)
        await asyncio.sleep(1 if ctx.is_last_attempt else 100)

    async def handler(ctx: StrictContext):
        await ctx.step("draw", draw, ctx)

    job = await shop.run(handler, retry=Retry(3), timeout=60)
    assert (job.state, shop.effects) == ("Succeeded", [False, False, True])


async def test_steps_that_fail_together_get_different_jitter(shop):
    shop.broken = {"mail"}
    h = await shop.start(newsletter(shop, 50), retry=Retry(2, delays=[60], jitter=1))
    await h.advance(1)
    shop.broken.clear()
    await h.advance(89)
    assert 10 < len(shop.effects) < 40


async def test_the_messages_of_steps_that_have_recovered_leave_room_for_others(shop):
    async def flaky(number: int) -> None:
        if number not in shop.effects:
            shop.effects.append(number)
            raise ConnectionError("x" * 400)

    async def handler(ctx: StrictContext):
        for number in range(60):
            await ctx.step(f"a{number}", flaky, number)

    await shop.run(handler, retry=Retry(2, delays=[0]))
    failures = [step for step in await shop.h.steps(JOB) if step.name.startswith("failed#")]
    assert [len(step.value["message"]) for step in failures] == [400] * 60
