"""Which attempt is the last: what a handler is told, and what exceptions in groups ask for."""

import asyncio

import pytest

from tidelog import App, GiveUp, Retry, Snooze, StrictContext, TryAgain
from tidelog.testing import Harness


@pytest.mark.parametrize(("expires_in", "expected"), [(None, [False, False, True]), (17, [False, True])])
async def test_a_handler_can_tell_its_last_attempt_after_waits(expires_in, expected) -> None:
    app, seen = App(), []

    @app.job("ship", retry=Retry(max_attempts=3, delays=[10]))
    async def ship(ctx: StrictContext) -> None:
        await ctx.sleep("cool-off", 1)
        if ctx.attempt == 2:
            raise Snooze(delay=1)
        seen.append((ctx.counted_attempt, ctx.is_last_attempt))
        raise ConnectionError

    async with Harness(app) as h:
        job_id = await h.enqueue(ship.job(), expires_in=expires_in)
        await h.run_until_idle()
        assert (h.job(job_id).state, seen) == ("DeadLettered", list(enumerate(expected, 1)))


@pytest.mark.parametrize(
    ("errors", "max_attempts", "due_in", "error"),
    [
        ([ConnectionError(), GiveUp("stolen")], 5, None, "tidelog.GiveUp: stolen"),
        ([TryAgain(delay=5), ExceptionGroup("inner", [KeyError("sku")])], 5, None, "KeyError: 'sku'"),
        ([TryAgain("a", delay=5), TryAgain("b", delay=50)], 1, 50, "tidelog.TryAgain: b"),
        ([TryAgain("a", delay=5), ConnectionError()], 5, 5, "tidelog.TryAgain: a"),
        ([TryAgain("a", delay=5), ConnectionError()], 1, None, "ExceptionGroup: unhandled"),
        ([ConnectionError()], 5, 2, "ExceptionGroup: unhandled"),
    ],
)
async def test_the_members_of_a_group_decide_on_the_retry(errors, max_attempts, due_in, error) -> None:
    app = App()

    async def fail(error: Exception) -> None:
        raise error

    @app.job("charge", retry=Retry(max_attempts=max_attempts, give_up_on=(LookupError,)))
    async def charge() -> None:
        async with asyncio.TaskGroup() as group:
            for each in errors:
                group.create_task(fail(each))

    async with Harness(app) as h:
        job_id = await h.enqueue(charge.job())
        await h.run_due()
        job, event = h.job(job_id), h.history(job_id)[-1]
        assert (None if job.terminal_at else (job.due_time - event.at) / 1e6) == due_in
        assert event.error.startswith(error)
        assert "unhandled errors in a TaskGroup" in event.failure_detail
