"""Snoozes, sleeps and signals, with the real worker on virtual time."""

import asyncio
import logging
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import BaseModel, SecretStr
from tests.handler.durable.test_steps import JOB, recorded, started

from tidelog import (
    App,
    GiveUp,
    InvalidCommand,
    JobContext,
    PayloadTooLarge,
    Result,
    SignalTimeout,
    Snooze,
    StrictContext,
)
from tidelog.testing import Harness

DAY = 86_400


class Approval(BaseModel):
    ok: bool


def seconds_of_leases(h: Harness) -> list[float]:
    first, *later = h.history(JOB)
    return [(event.at - first.at) / 1_000_000 for event in later if event.TYPE == "leased"]


async def test_snoozes_are_no_failures_and_do_not_lengthen_the_backoff(caplog) -> None:
    app = App()

    @app.job("poll")
    async def poll(ctx: JobContext) -> None:
        try:
            ctx.add_tag(f"attempt-{ctx.attempt}")
            ctx.follow_up("other", key=f"after-{ctx.attempt}", queue="others")
            if ctx.attempt <= 20:
                raise Snooze(delay=timedelta(seconds=30))  # noqa: TRY301
        except Exception:
            logging.getLogger(__name__).exception("a failure")
        if ctx.attempt == 21:
            raise ConnectionError

    async with Harness(app) as h:
        await h.enqueue(poll.job(), key="a")
        await h.advance(599)
        assert (h.job(JOB).wait.kind, h.failures, caplog.records) == ("Snooze", [], [])
        await h.advance(3)
        assert seconds_of_leases(h)[-3:] == [570, 600, 602]
        assert (h.job(JOB).state, h.job(JOB).tags) == ("Succeeded", ("attempt-21", "attempt-22"))
        assert [job.job_id for job in h.jobs(queue="others")] == ["others/after-22"]


async def test_a_snooze_may_name_a_time_come_from_a_step_or_a_task_group_and_be_caught() -> None:
    def not_yet() -> None:
        raise Snooze(at=datetime(2026, 1, 1, 0, 1, tzinfo=UTC))

    async def in_a_task() -> None:
        raise Snooze(5)

    async def handler(ctx: StrictContext) -> None:
        if ctx.attempt == 1:
            await ctx.step("poll", not_yet)
        if ctx.attempt == 2:
            async with asyncio.TaskGroup() as group:
                group.create_task(in_a_task())
        with suppress(Snooze):
            raise Snooze(1)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, seconds_of_leases(h), await recorded(h)) == ("Succeeded", [0, 60, 65], [])
    for wrong in ({}, {"delay": -1}, {"at": datetime(2026, 1, 1)}):  # noqa: DTZ001
        with pytest.raises(ValueError, match=r"Snooze needs|must be 0 to|is not valid"):
            Snooze(**wrong)


async def test_a_sleep_frees_the_worker_and_a_retry_does_not_start_it_again() -> None:
    def handler(ctx: StrictContext) -> None:
        ctx.sleep_blocking("cool-off", timedelta(days=3))
        if ctx.attempt == 2:
            raise ConnectionError
        ctx.sleep_blocking("until", datetime(2027, 1, 1, tzinfo=UTC))
        ctx.sleep_blocking("past", -5)

    async with await started(handler) as h:
        assert (h.job(JOB).state, await recorded(h)) == ("Scheduled", [("cool-off", "2026-01-04T00:00:00Z")])
        await h.advance(timedelta(days=4))
        await h.reschedule(JOB)
        await h.run_due()
        assert h.job(JOB).state == "Succeeded"
        assert seconds_of_leases(h) == [0, 259_200, 259_210, 345_600]


async def test_a_wait_that_is_caught_still_ends_the_attempt() -> None:
    calls = []

    async def swallow(_ctx, call_next):
        with suppress(BaseException):
            await call_next()

    async def handler(ctx: StrictContext) -> None:
        with suppress(BaseException):
            await ctx.sleep("first", 10)
        await ctx.step("later", calls.append, ctx.attempt)

    async with await started(handler, app=App(middleware=[swallow])) as h:
        await h.run_until_idle()
        assert (seconds_of_leases(h), calls) == ([0, 10], [2])


async def test_a_step_that_outlasts_the_timeout_is_a_failure_even_beside_a_wait() -> None:
    async def handler(ctx: StrictContext) -> None:
        await ctx.gather(ctx.step("hangs", asyncio.sleep, 100), ctx.sleep("nap", 1))

    async with await started(handler, timeout=5) as h:
        await h.advance(5)
        assert h.history(JOB)[-1].error.startswith("TimedOut")


async def approve(ctx: StrictContext) -> object:
    await asyncio.sleep(1)
    try:
        return repr(await ctx.wait_for("approval", Approval | None, timeout=timedelta(minutes=1)))
    except SignalTimeout as timeout:
        if ctx.attempt == 2:
            raise
        return f"{timeout.name} timed out"


@pytest.mark.parametrize(("second", "leases"), [(0, [0, 1]), (30, [0, 30])], ids=["running", "waiting"])
async def test_no_signal_is_lost(second: int, leases: list[int]) -> None:
    async with await started(approve) as h:
        await h.advance(second)
        assert await h.signal_job(JOB, "approval", Approval(ok=True), command_id="c") is Result.OK
        assert await h.signal_job(JOB, "approval", Approval(ok=False)) is Result.DUPLICATE
        await h.run_until_idle()
        assert (h.job(JOB).output_value, seconds_of_leases(h)) == ("Approval(ok=True)", leases)
        assert await h.signal_job(JOB, "approval", command_id="c") is Result.OK
        assert await h.signal_job(JOB, "other") is await h.signal_job("default/b", "x") is Result.NOT_WAITING


async def test_a_signal_before_the_first_attempt_needs_no_wait_and_null_is_no_timeout() -> None:
    app = App()

    @app.job("work")
    def work(ctx: StrictContext) -> object:
        return [ctx.wait_for_blocking(name, timeout=1) for name in "ab"]

    async with Harness(app) as h:
        await h.enqueue(work.job(), key="a")
        await h.signal_job(JOB, "b", {"by": "ann"})
        await h.signal_job(JOB, "a")
        await h.run_due()
        assert (h.job(JOB).output_value, h.job(JOB).attempt) == ([None, {"by": "ann"}], 1)


async def test_a_timeout_is_recorded_for_good() -> None:
    async with await started(approve) as h:
        await h.advance(62)
        assert h.job(JOB).state == "Scheduled"
        assert (
            h.history(JOB)[-1].error == "tidelog.SignalTimeout: The signal 'approval' did not come in time."
        )
        assert await h.signal_job(JOB, "approval", {"ok": True}) is Result.DUPLICATE
        await h.run_until_idle()
        assert h.job(JOB).output_value == "approval timed out"
        assert [(step.kind, step.value) for step in await h.steps(JOB)] == [("Timeout", None)]


async def test_a_signal_that_does_not_fit_is_treated_like_such_a_payload() -> None:
    async with await started(approve) as h:
        await h.signal_job(JOB, "approval", {"ok": "perhaps"})
        await h.run_until_idle()
        assert h.job(JOB).state == "Quarantined"
        await h.requeue(JOB, from_step="approval")
        await h.signal_job(JOB, "approval", {"ok": False})
        await h.run_until_idle()
        assert h.job(JOB).output_value == "Approval(ok=False)"


async def test_a_signal_over_a_bound_is_refused_and_a_wait_over_it_dead_letters_the_job() -> None:
    async with await started(approve) as h:
        with pytest.raises(PayloadTooLarge, match="has 2000002 bytes; the limit is 65536"):
            await h.signal_job(JOB, "large", "x" * 2_000_000)
        with pytest.raises(InvalidCommand, match="is a secret"):
            await h.signal_job(JOB, "secret", {"key": SecretStr("hunter2")})
        for name in "abcd":
            await h.signal_job(JOB, name, "x" * 65_533)
        with pytest.raises(PayloadTooLarge, match=r"'e' to default/a was not stored.*at most 262144"):
            await h.signal_job(JOB, "e")
        await h.advance(1)
        assert h.job(JOB).state == "DeadLettered"
        assert h.job(JOB).terminal_cause.startswith("WaitRefused: ")
        assert [name for name, _ in await recorded(h)] == [*"abcd"]


async def test_a_wait_in_a_loop_needs_a_new_name_each_time() -> None:
    async def handler(ctx: StrictContext) -> None:
        while True:
            with suppress(SignalTimeout):
                await ctx.wait_for("approval", timeout=1)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert "'approval' is used twice" in h.job(JOB).terminal_cause


async def test_a_signal_to_a_dead_lettered_job_is_there_after_the_requeue() -> None:
    async def handler(ctx: StrictContext) -> object:
        if not is_repaired:
            raise GiveUp
        return await ctx.wait_for("approval", timeout=60)

    is_repaired = False
    async with await started(handler) as h:
        assert await h.signal_job(JOB, "approval", "ann") is Result.OK
        is_repaired = True
        await h.requeue(JOB)
        await h.run_due()
        assert h.job(JOB).output_value == "ann"


async def test_a_requeue_after_the_deadline_does_not_cut_a_sleep_short() -> None:
    app = App()

    @app.job("close-account")
    async def close_account(ctx: StrictContext) -> None:
        await ctx.step("notice", int)
        await ctx.sleep("cool-off", 7_200)

    async with Harness(app) as h:
        await h.enqueue(close_account.job(), key="a", expires_in=60)
        await h.advance(60)
        await h.requeue(JOB)
        await h.run_until_idle()
        assert (h.job(JOB).state, seconds_of_leases(h)) == ("Succeeded", [0, 7_200])


async def test_sleeps_overlap_with_each_other_and_with_steps() -> None:
    after = []

    async def handler(ctx: StrictContext) -> None:
        async def after_a_query() -> None:
            await ctx.step("query", asyncio.sleep, 0.5)
            await ctx.sleep("third", 29.5)

        await ctx.gather(
            ctx.step("running", asyncio.sleep, 5, "done"),
            ctx.sleep("first", 60),
            ctx.step("later", asyncio.sleep, 0),
            ctx.sleep("second", 1),
            after_a_query(),
        )
        after.append(ctx.attempt)

    async with await started(handler) as h:
        await h.advance(5)
        assert [name for name, _ in await recorded(h)] == ["later", "query", "second", "running"]
        assert [wait.name for wait in h.job(JOB).wait.named] == ["third", "first"]
        await h.run_until_idle()
        assert (h.job(JOB).state, seconds_of_leases(h)) == ("Succeeded", [0, 30, 60])
        assert (after, h.failures) == ([3], [])


@pytest.mark.parametrize(("width", "state"), [(20, "Succeeded"), (200, "DeadLettered")])
async def test_hundreds_of_sleeps_wake_the_job_once_or_are_refused(width: int, state: str) -> None:
    async def handler(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.sleep(f"{number:0{width}}", 60) for number in range(500)))

    async with await started(handler) as h:
        await h.advance(60)
        assert (h.job(JOB).state, h.job(JOB).attempt) == (state, 2 if state == "Succeeded" else 1)
        assert state == "Succeeded" or "32768 bytes of names" in h.job(JOB).terminal_cause


@pytest.mark.parametrize("gap", [0, 60])
async def test_the_first_signal_wins_in_every_attempt(gap: int) -> None:
    winners = []

    async def handler(ctx: StrictContext) -> None:
        waits = {name: ctx.wait_for(name, timeout=DAY) for name in ("approve", "reject")}
        winners.append((await ctx.race("answer", **waits))[0])
        await ctx.sleep("archive", 600)

    async with await started(handler) as h:
        assert (h.job(JOB).state, winners) == ("Scheduled", [])
        await h.signal_job(JOB, "reject")
        if gap:
            await h.advance(gap)
        await h.signal_job(JOB, "approve")
        await h.advance(630)
        assert (h.job(JOB).state, winners) == ("Succeeded", ["reject"] * 2)


async def test_rescheduling_ends_the_sleep_of_a_race_but_not_its_wait_for_a_signal() -> None:
    reminded = []

    async def handler(ctx: StrictContext) -> int:
        for day in range(7):
            winner, _ = await ctx.race(
                f"round-{day}", paid=ctx.wait_for("paid", timeout=30 * DAY), late=ctx.sleep(f"day-{day}", DAY)
            )
            if winner == "paid":
                break
            await ctx.step(f"remind-{day}", reminded.append, day)
        return day

    async with await started(handler) as h:
        await h.reschedule(JOB)
        await h.advance(2.5 * DAY)
        await h.signal_job(JOB, "paid")
        await h.run_due()
        assert (h.job(JOB).output_value, reminded) == (3, [0, 1, 2])
