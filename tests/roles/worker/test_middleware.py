"""`App(middleware=[...])`: what runs around each attempt, and what it may change."""

import asyncio
from contextvars import ContextVar

import pytest

from tidelog import App, CallNext, GiveUp, JobContext, Retry, TryAgain
from tidelog.testing import Harness

tenant: ContextVar[str] = ContextVar("tenant", default="none")
seen: list[str] = []


async def outer(ctx: JobContext, call_next: CallNext) -> None:
    tenant.set("acme")
    try:
        result = await call_next()
    except BaseException as error:
        seen.append(f"{ctx.job_id}: {type(error).__name__}")
        raise
    seen.append(f"{ctx.job_id}: {result}")


async def inner(ctx: JobContext, call_next: CallNext) -> object:
    tenant.set(f"{tenant.get()}, {ctx.queue}")
    match ctx.wire_name:
        case "skipped":
            return "ignored"
        case "stuck":
            await asyncio.sleep(3600)
        case "limited":
            async with asyncio.timeout(5):
                return await call_next()
    try:
        return await call_next()
    except ConnectionError:
        return None
    except LookupError as error:
        raise GiveUp("no such customer") from error


app = App(middleware=[outer, inner])
job = app.job


@job("async", queue="q")
async def as_async() -> str:
    await asyncio.sleep(1)
    return tenant.get()


@job("plain", queue="q")
def as_plain(ctx: JobContext) -> str:
    ctx.cancelled.wait_blocking(1)
    return tenant.get()


@job("skipped", queue="q")
async def skipped() -> str:
    raise AssertionError("not called")


@job("caught", queue="q")
def caught() -> None:
    raise ConnectionError("already charged")


@job("unknown", queue="q")
async def unknown() -> None:
    raise KeyError("Ann")


@job("again", queue="q")
def again(ctx: JobContext) -> str:
    if ctx.attempt == 1:
        raise TryAgain("busy", delay=60)
    return "done"


@job("limited", queue="q", retry=Retry(max_attempts=1))
def limited(ctx: JobContext) -> None:
    ctx.cancelled.wait_blocking()
    ctx.raise_if_cancelled()


@job("stuck", queue="q", timeout=3, retry=Retry(max_attempts=1))
def stuck() -> None:
    raise AssertionError("not called")


@job("slow", queue="q", timeout=3, retry=Retry(max_attempts=1))
async def slow() -> None:
    await asyncio.sleep(3600)


@job("slow-plain", queue="q", timeout=3, retry=Retry(max_attempts=1))
def slow_plain(ctx: JobContext) -> None:
    ctx.cancelled.wait_blocking()
    ctx.raise_if_cancelled()


@pytest.mark.parametrize(
    ("request_", "state", "output", "noted"),
    [
        (as_async.job(), "Succeeded", "acme, q", ["acme, q"]),
        (as_plain.job(), "Succeeded", "acme, q", ["acme, q"]),
        (skipped.job(), "Succeeded", None, ["None"]),
        (caught.job(), "Succeeded", None, ["None"]),
        (unknown.job(), "DeadLettered", None, ["GiveUp"]),
        (again.job(), "Succeeded", "done", ["TryAgain", "done"]),
        (limited.job(), "DeadLettered", None, ["TimeoutError"]),
        (stuck.job(), "DeadLettered", None, ["CancelledError"]),
        (slow.job(), "DeadLettered", None, ["CancelledError"]),
        (slow_plain.job(), "DeadLettered", None, ["CancelledError"]),
    ],
    ids=lambda value: getattr(value, "wire_name", ""),
)
async def test_middleware(request_: object, state: str, output: object, noted: list[str]) -> None:
    seen.clear()
    async with Harness(app) as h:
        await h.enqueue(request_, key="k")  # type: ignore[arg-type]
        await h.run_until_idle()
        record = h.assert_state("q/k", state)
        assert record.output_value == output
    assert seen == [f"q/k: {each}" for each in noted]


async def test_a_payload_that_does_not_fit_reaches_no_middleware() -> None:
    seen.clear()
    async with Harness(app) as h:
        job_id = await h.enqueue("async", {"unknown": 1}, queue="q")
        await h.run_due()
        h.assert_state(job_id, "Quarantined")
    assert seen == []
