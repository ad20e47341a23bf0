"""Steps and the cursor, with the real worker on virtual time."""

import asyncio
import threading
from contextlib import contextmanager, suppress
from datetime import date
from functools import partial

import pytest
from pydantic import BaseModel, Field, SecretStr

from tidelog import (
    App,
    GiveUp,
    InvalidCommand,
    InvalidStep,
    JobContext,
    NotRequeueable,
    Retry,
    Snooze,
    Step,
    StepFailed,
    StrictContext,
    returning,
)
from tidelog.log.port import LogUnavailable
from tidelog.testing import Harness, WorkerSettings
from tidelog_events.commands import CancelledOutcome, Report
from tidelog_events.transitions import CursorSaved

JOB = "default/a"
both_contexts = pytest.mark.parametrize("context", [JobContext, StrictContext])


class Payment(BaseModel):
    reference: str = Field(alias="ref")
    day: date


async def charge(calls: list[str], name: str = "charge") -> Payment:
    calls.append(name)
    return Payment(ref=name, day=date(2026, 3, 1))


async def started(handler, *, app=None, timeout=None, **options) -> Harness:
    """A harness in which `JOB` has run as far as it can now."""
    app = app or App()
    app.job("work", timeout=timeout)(handler)
    h = Harness(app, **options)
    await h.enqueue("work", key="a", retry=Retry(max_attempts=3, delays=[10]))
    await h.run_due()
    return h


def taking(context: type[JobContext], handler):
    """Annotate the handler's parameter `ctx` with this class."""
    handler.__annotations__["ctx"] = context
    return handler


async def recorded(h: Harness) -> list[tuple[str, object]]:
    return [(step.name, step.value) for step in await h.client.steps(JOB)]


async def test_a_tag_may_be_added_between_steps() -> None:
    async def handler(ctx: StrictContext) -> None:
        await ctx.step("pay", int)
        ctx.add_tag("after")
        await ctx.sleep("nap", 60)

    async with await started(handler) as h:
        await h.advance(60)
        assert (h.job(JOB).state, h.job(JOB).tags) == ("Succeeded", ("after",))


async def test_a_retry_gets_the_recorded_value_with_its_type() -> None:
    calls, seen = [], []

    async def handler(ctx: StrictContext) -> str:
        seen.append(await ctx.step("charge", charge, calls))
        seen.append(await ctx.step("nothing", lambda: calls.append("nothing")))
        seen.append(await ctx.step("returning", returning(Payment, lambda: charge(calls, "lambda"))))
        seen.append(await ctx.step("partial", partial(charge, calls), name="partial"))
        if ctx.attempt == 1:
            raise ConnectionError
        return seen[0].reference

    async with await started(handler) as h:
        await h.advance(10)
        assert h.job(JOB).output_value == "charge"
        assert calls == ["charge", "nothing", "lambda", "partial"]
        day = date(2026, 3, 1)
        expected = [Payment(ref="charge", day=day), None, Payment(ref="lambda", day=day)]
        assert seen == [*expected, Payment(ref="partial", day=day)] * 2
        first, *_ = await h.client.steps(JOB)
        assert (first.name, first.kind, first.attempt, first.at) == (
            "charge",
            "Step",
            1,
            h.job(JOB).enqueued_at,
        )
        assert first.value == {"ref": "charge", "day": "2026-03-01"}
        await h.purge(JOB)
        assert await h.client.steps(JOB) == await h.client.steps("default/unknown") == []


async def test_plain_functions_run_in_threads_within_the_hooks() -> None:
    calls, around = [], []

    @contextmanager
    def hook():
        around.append(threading.current_thread())
        yield

    def where(number: int) -> tuple[int, bool]:
        return number, threading.current_thread() in around

    async def handler(ctx: StrictContext) -> object:
        return await ctx.gather(*(ctx.step(f"part {n}", where, n) for n in range(3)))

    def plain(ctx: StrictContext) -> object:
        values = ctx.step_blocking("where", where, 7), ctx.step_blocking("charge", charge, calls).reference
        if ctx.attempt == 1:
            raise ConnectionError
        return values

    async with await started(handler, app=App(thread_hooks=[hook])) as h:
        assert h.job(JOB).output_value == [[0, True], [1, True], [2, True]]
        assert threading.current_thread() not in around
    async with await started(plain, app=App(thread_hooks=[hook])) as h:
        await h.advance(10)
        assert (h.job(JOB).output_value, calls) == ([[7, True], "charge"], ["charge"])


async def test_a_stop_iteration_in_a_thread_is_a_failure_of_its_step() -> None:
    async def handler(ctx: StrictContext) -> str | None:
        try:
            return await ctx.step(Step("call", retry=Retry(1)), next, iter(()))
        except StepFailed as error:
            return error.error_type

    async with await started(handler) as h:
        assert h.job(JOB).output_value == "RuntimeError"
        assert [name for name, _ in await recorded(h)] == ["failed#1:call"]


async def test_a_step_beside_one_that_fails_is_recorded_before_the_job_fails() -> None:
    async def handler(ctx: StrictContext) -> None:
        async def fail() -> None:
            await asyncio.sleep(1)
            raise ConnectionError

        await ctx.gather(
            ctx.step("slow", asyncio.sleep, 5, "done"), ctx.step(Step("fails", retry=Retry(1)), fail)
        )

    async with await started(handler) as h:
        await h.advance(5)
        (failure, _), value = await recorded(h)
        assert (h.job(JOB).state, failure, value) == ("DeadLettered", "failed#1:fails", ("slow", "done"))


def a_secret():
    return {"key": SecretStr("hunter2")}


def a_lie() -> int:
    return "seven"


def a_lock() -> threading.Thread:
    raise AssertionError("it must not run")


def unknown() -> Missing:  # noqa: F821
    raise AssertionError("it must not run")


async def twice(ctx):
    await ctx.step("charge", int)
    await ctx.step("charge", int)


async def many(ctx, count, size):
    for number in range(count):
        await ctx.step(f"part {number}", asyncio.sleep, 0, "x" * size)


async def step_after_signal(ctx):
    await ctx.client.signal_job(ctx.job_id, "paid", True)
    await ctx.step("paid", bool)


@pytest.mark.parametrize(
    ("wrong", "cause"),
    [
        (twice, "'charge' is used twice"),
        (lambda ctx: ctx.gather(*(ctx.step("x", asyncio.sleep, 1) for _ in "ab")), "'x' is used twice"),
        (lambda ctx: ctx.step("", int), "has 0 characters"),
        (lambda ctx: ctx.step("x" * 201, int), "at most 200"),
        (lambda ctx: ctx.step("a\nb", int), "printable"),
        (
            lambda ctx: ctx.step("x", lambda: ctx.step("y", int)),
            "The step 'y' cannot be used in the step 'x'",
        ),
        (lambda ctx: ctx.step("x", ctx.add_tag, "within"), "tag.*step 'x'|step 'x'.*tag"),
        (lambda ctx: ctx.step("x", ctx.follow_up, "work"), "ctx.follow_up cannot be used in the step 'x'"),
        (lambda ctx: ctx.step("x", ctx.sleep, "y", 1), "The wait 'y' cannot be used in the step 'x'"),
        (
            lambda ctx: ctx.step("x", ctx.wait_for, "y", timeout=1),
            "The wait 'y' cannot be used in the step 'x'",
        ),
        (lambda ctx: ctx.step("x", lambda: object()), "'x' cannot be stored: it is not valid JSON"),
        (lambda ctx: ctx.step("x", float, "nan"), "'x' cannot be stored"),
        (lambda ctx: ctx.step("x", a_secret), "is a secret"),
        (lambda ctx: ctx.step("x", a_lie), "does not fit its type"),
        (lambda ctx: ctx.step("x", a_lock), "Use a model"),
        (lambda ctx: ctx.step("x", unknown), "'Missing' is not defined"),
        (lambda ctx: many(ctx, 1, 65_535), "65537 bytes of JSON; at most 65536.*save_cursor"),
        (lambda ctx: many(ctx, 4, 65_534), "'part 3'.*at most 262144.*save_cursor"),
        (lambda ctx: many(ctx, 1_001, 0), "'part 1000'.*1000 steps.*save_cursor"),
        (step_after_signal, "'paid' is that of a signal, not of a step"),
    ],
)
async def test_a_broken_rule_dead_letters_the_job_even_if_it_is_caught(wrong, cause: str) -> None:
    async def handler(ctx: StrictContext) -> str:
        with suppress(BaseException):
            await wrong(ctx)
        return "caught"

    async with await started(handler) as h:
        await h.advance(1)
        assert (h.job(JOB).state, h.job(JOB).attempt) == ("DeadLettered", 1)
        with pytest.raises(InvalidStep, match=cause) as raised:
            raise h.failures[0].error
        assert h.job(JOB).terminal_cause == f"tidelog.InvalidStep: {raised.value}"


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        (lambda ctx: ctx.step("x", int()), "The step 'x' needs a function, not a value of type int."),  # noqa: UP018
        (lambda ctx: ctx.wait_for("x", timeout=None), "The timeout of ctx.wait_for must be seconds or a"),
        (lambda ctx: ctx.sleep("x", date(2030, 1, 1)), "The duration of ctx.sleep must be seconds or a"),
    ],
)
async def test_an_argument_of_the_wrong_type_is_named(wrong, error: str) -> None:
    async def handler(ctx: StrictContext) -> None:
        await wrong(ctx)

    async with await started(handler) as h:
        assert str(h.failures[0].error).startswith(error)


async def test_a_value_that_no_longer_fits_returns_the_job_and_the_step_does_not_run_again() -> None:
    calls = []

    async def handler(ctx: StrictContext) -> None:
        if ctx.attempt == 1:
            await ctx.step("charge", str, "p-17")
            raise Snooze(delay=1)
        with suppress(Exception):
            await ctx.step("charge", charge, calls)

    async with await started(handler) as h:
        await h.advance(1)
        assert (h.job(JOB).state, calls) == ("Quarantined", [])
        assert h.job(JOB).terminal_cause.startswith("the recorded value of 'charge' does not fit its type")


async def test_a_step_that_has_finished_is_recorded_although_the_job_is_cancelled() -> None:
    calls = []

    async def handler(ctx: StrictContext) -> None:
        with suppress(asyncio.CancelledError):
            await ctx.step("in a thread", lambda: ctx.cancelled.wait_blocking(60))
        await ctx.step("charge", charge, calls)

    async with await started(handler) as h:
        await h.cancel(JOB)
        await h.run_due()
        assert (h.job(JOB).state, await recorded(h), calls) == ("Cancelled", [("in a thread", True)], [])


@pytest.mark.parametrize("is_sent", [False, True])
async def test_a_step_is_recorded_although_a_timeout_interrupts_its_record(is_sent, monkeypatch) -> None:
    calls = []

    async def handler(ctx: StrictContext) -> None:
        execute = ctx.client.execute

        async def slow(command, **options):
            await asyncio.sleep(0 if is_sent else 2)
            reply = await execute(command, **options)
            await asyncio.sleep(2)
            return reply

        monkeypatch.setattr(ctx.client, "execute", slow)
        async with asyncio.timeout(1):
            await ctx.step("charge", charge, calls)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, h.job(JOB).attempt, calls) == ("Succeeded", 2, ["charge"])
        assert [type(failure.error) for failure in h.failures] == [TimeoutError]


@pytest.mark.parametrize("is_plain", [False, True])
async def test_an_attempt_whose_lease_is_gone_is_abandoned_at_its_step(is_plain: bool, caplog) -> None:
    reached = []

    async def lose_lease(ctx: StrictContext) -> None:
        row = CancelledOutcome(job_id=JOB, attempt=1)
        await ctx.client.execute(Report(worker_id="harness", outcomes=[row]))

    async def handler(ctx: StrictContext) -> None:
        with suppress(Exception):
            await ctx.step("late", lose_lease, ctx)
        reached.append(True)

    def plain(ctx: StrictContext) -> None:
        with suppress(Exception):
            ctx.step_blocking("late", lose_lease, ctx)
        reached.append(True)

    async with await started(plain if is_plain else handler) as h:
        assert (await recorded(h), reached, h.failures) == ([], [], [])
        assert [record.getMessage()[:14] for record in caplog.records] == ["Lost the lease"]


async def test_a_requeue_keeps_the_steps_and_the_cursor_unless_it_starts_earlier() -> None:
    calls = []

    async def handler(ctx: StrictContext) -> None:
        calls.append(ctx.cursor)
        for name in "abc":
            await ctx.step(name, charge, calls, name)
        ctx.save_cursor(7)
        raise GiveUp

    async with await started(handler) as h:
        for options, expected in (
            ({}, [7]),
            ({"from_step": "b"}, [None, *"bc"]),
            ({"fresh": True}, [None, *"abc"]),
        ):
            calls.clear()
            await h.requeue(JOB, **options)
            await h.run_due()
            assert calls == expected
            assert [name for name, _ in await recorded(h)] == [*"abc"]
        with pytest.raises(NotRequeueable, match="has not recorded the step"):
            await h.requeue(JOB, from_step="d")
        with pytest.raises(InvalidCommand, match="fresh cannot be combined with from_step"):
            await h.requeue(JOB, from_step="a", fresh=True)


@both_contexts
async def test_the_cursor_travels_with_heartbeats_and_outlives_failures_waits_and_timeouts(context) -> None:
    found = []

    async def handler(ctx) -> None:
        found.append(ctx.cursor)
        for row in range(1_000):
            ctx.save_cursor({"attempt": ctx.attempt, "row": row})
        assert ctx.cursor == {"attempt": ctx.attempt, "row": 999}
        match ctx.attempt:
            case 1:
                raise ConnectionError
            case 2:
                raise Snooze(delay=0)
            case 3:
                await asyncio.sleep(100)
            case 4:
                ctx.save_cursor(None)
                raise Snooze(delay=0)

    async with await started(taking(context, handler), timeout=50) as h:
        await h.advance(13)
        saved = [event.cursor for event in h.transitions() if isinstance(event, CursorSaved)]
        assert (h.job(JOB).state, saved[2:]) == ("Leased", [b'{"attempt":3,"row":999}'])
        await h.run_until_idle()
        assert found == [None, *({"attempt": attempt, "row": 999} for attempt in (1, 2, 3)), None]
        assert sum(isinstance(event, CursorSaved) for event in h.transitions()) == 4


async def test_heartbeats_and_reports_with_many_large_cursors_fit_into_records() -> None:
    app = App()

    @app.job("work")
    async def work(ctx: JobContext) -> None:
        ctx.save_cursor("x" * 8_190)
        await asyncio.sleep(3)
        raise Snooze(delay=60)

    async with Harness(app, worker=WorkerSettings(concurrency=400)) as h:
        await h.enqueue_many(work.job() for _ in range(200))
        await h.advance(3)
        assert len(h.jobs(state="Scheduled")) == 200
        assert max(map(len, h.script())) < 512 * 1024


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"day": date(2026, 3, 1)}, "not a JSON value"),
        ({1: "a"}, "would not come back"),
        ((1, 2), "would not come back"),
        ("x" * 8_191, "8193 bytes of JSON; the limit is 8192"),
    ],
    ids=["date", "key", "tuple", "size"],
)
@both_contexts
async def test_a_cursor_must_come_back_as_it_is(context, value: object, message: str) -> None:
    async def handler(ctx) -> object:
        ctx.save_cursor(1)
        with pytest.raises(ValueError, match=message):
            ctx.save_cursor(value)
        return ctx.cursor

    async with await started(taking(context, handler)) as h:
        assert h.job(JOB).output_value == 1


async def test_a_record_is_repeated_while_the_log_is_away(monkeypatch) -> None:
    calls, errors = [], [LogUnavailable("away"), LogUnavailable("away")]

    async def handler(ctx: StrictContext) -> None:
        execute = ctx.client.execute

        async def flaky(command, **options):
            if errors:
                raise errors.pop()
            return await execute(command, **options)

        monkeypatch.setattr(ctx.client, "execute", flaky)
        await ctx.step("charge", charge, calls)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, h.job(JOB).attempt, calls, errors) == ("Succeeded", 1, ["charge"], [])


@pytest.mark.parametrize("name", ["failed#1:card", "retry#1:card"])
@pytest.mark.parametrize(
    "payload", [None, {"step": "card", "after": 0, "error": {"class": "builtins:KeyError"}}]
)
async def test_a_signal_with_the_name_of_a_failure_record_is_no_failure(name: str, payload) -> None:
    calls = []

    def decline_once() -> None:
        calls.append("card")
        if len(calls) == 1:
            raise ConnectionError

    async def handler(ctx: StrictContext) -> None:
        await ctx.sleep("first", 10)
        await ctx.step("card", decline_once)
        await ctx.sleep("second", 10)

    async with await started(handler) as h:
        await h.signal_job(JOB, name, payload)
        await h.run_until_idle()
        assert (h.job(JOB).terminal_cause, h.job(JOB).state, len(calls)) == (None, "Succeeded", 2)
