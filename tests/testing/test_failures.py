"""The exceptions of handlers, as a test gets them."""

import asyncio
import traceback
from datetime import UTC, datetime

import pytest

from tidelog import App, JobContext, Retry
from tidelog.testing import AttemptFailed, Harness

app = App()


@app.job("fails", retry=Retry(max_attempts=2, delays=[10]))
async def fails(ctx: JobContext, name: str) -> None:
    _deeper(f"{name}, attempt {ctx.attempt}")


def _deeper(text: str) -> None:
    raise ValueError(text)


@app.job("ends-the-test")
async def ends_the_test() -> None:
    pytest.fail("the handler says so")


@app.job("hangs", retry=Retry(max_attempts=1), timeout=30)
async def hangs(ignores_cancellation: bool) -> None:
    try:
        await asyncio.sleep(3_600)
    except asyncio.CancelledError:
        if ignores_cancellation:
            await asyncio.sleep(3_600)
        raise


@app.job("returns-much")
async def returns_much() -> str:
    return "x" * 70_000


async def test_failures_are_listed_with_their_exceptions() -> None:
    async with Harness(app) as h:
        first = await h.enqueue(fails.job("a"))
        second = await h.enqueue(fails.job("b"), retry=Retry(max_attempts=1))
        await h.run_until_idle()
        await h.requeue(second)
        await h.run_due()
        assert [(failure.job_id, failure.attempt, str(failure.error)) for failure in h.failures] == [
            (first, 1, "a, attempt 1"),
            (second, 1, "b, attempt 1"),
            (first, 2, "a, attempt 2"),
            (second, 1, "b, attempt 1"),
        ]


async def test_raise_failures_raises_with_the_traceback() -> None:
    async with Harness(app, raise_failures=True) as h:
        job_id = await h.enqueue(fails.job("a"))
        with pytest.raises(ValueError, match="a, attempt 1") as caught:
            await h.advance(60)
        assert "_deeper" in [frame.name for frame in traceback.extract_tb(caught.value.__traceback__)]
        assert caught.value.__notes__ == [f"Raised by attempt 1 of {job_id}."]
        h.assert_state(job_id, "Scheduled")
        with pytest.raises(ValueError, match="a, attempt 2"):
            await h.advance(60)
        h.assert_state(job_id, "DeadLettered")


async def test_exceptions_that_end_the_test_are_always_raised() -> None:
    async with Harness(app) as h:
        await h.enqueue(ends_the_test.job())
        with pytest.raises(pytest.fail.Exception, match="the handler says so"):
            await h.run_due()


@pytest.mark.parametrize(
    ("wire_name", "payload", "second", "error"),
    [
        ("hangs", {"ignores_cancellation": False}, 30, "TimedOut: the attempt took longer than 30 s."),
        ("hangs", {"ignores_cancellation": True}, 35, "TimedOut: .* 30 s, and its handler did not stop."),
        ("returns-much", {}, 0, "OutputTooLarge"),
        ("fails", {"unknown": 1}, 0, "payload for wire name 'fails'"),
        ("unknown", {}, 0, "no handler registered"),
    ],
)
async def test_raise_failures_covers_failures_without_an_exception(
    wire_name: str, payload: dict[str, object], second: int, error: str
) -> None:
    async with Harness(app, raise_failures=True) as h:
        job_id = await h.enqueue(wire_name, payload, retry=Retry(max_attempts=1))
        with pytest.raises(AttemptFailed, match=error):
            await h.advance(600)
        assert h.now == datetime(2026, 1, 1, 0, 0, second, tzinfo=UTC)
        [failure] = h.failures
        assert (failure.job_id, failure.attempt, type(failure.error)) == (job_id, 1, AttemptFailed)


async def test_hanging_handlers_do_not_block_other_jobs() -> None:
    async with Harness(app) as h:
        for _ in range(20):
            await h.enqueue(hangs.job(ignores_cancellation=True))
        await h.run_due()
        later = await h.enqueue(fails.job("later"), retry=Retry(max_attempts=1))
        await h.advance(100)
        h.assert_state(later, "DeadLettered")
