"""A worker whose engine has another time, or an older release."""

import asyncio
import threading
import time
from contextlib import suppress

import pytest
from tests.roles.worker.installation import SECONDS

from tidelog import JobContext, NotReschedulable, Retry, Snooze, StrictContext, TryAgain
from tidelog.client.sending import dispatcher
from tidelog_events.instants import SECOND
from tidelog_events.transitions import Enqueued, Leased, RetryScheduled, Returned, Succeeded

HOUR = 3_600


@pytest.fixture
def skew(monkeypatch):
    """Sets by how many seconds the clock is wrong, for everything but the engine."""
    real, seconds = time.time_ns, [0]
    is_wrong = lambda: threading.current_thread().name != "engine"  # noqa: E731
    monkeypatch.setattr(time, "time_ns", lambda: real() + is_wrong() * seconds[-1] * 10**9)
    return seconds.append


@pytest.mark.parametrize(("at_start", "in_handler"), [(0, 0), (-300, -300), (300, 300), (0, -86_400)])
async def test_durations_count_from_the_time_of_the_engine(installation, caplog, skew, at_start, in_handler):
    def fail() -> None:
        raise ConnectionError

    async def strict(ctx: StrictContext, how: str) -> None:
        skew(in_handler)
        await {
            "sleep": lambda: ctx.sleep("a", HOUR),
            "wait": lambda: ctx.wait_for("a", timeout=HOUR),
            "try": lambda: ctx.step("a", fail),
        }[how]()

    def plain(ctx: JobContext, how: str) -> None:
        skew(in_handler)
        if how != "children":
            raise Snooze(HOUR) if how == "snooze" else TryAgain("later", delay=HOUR)
        ctx.follow_up("child", queue="children", key="follows", delay=HOUR)
        ctx.sync_client.enqueue("child", queue="children", key="enqueued", delay=HOUR)
        ctx.sync_client.enqueue("child", queue="children", key="expires", expires_in=HOUR)

    installation.job(strict, retry=Retry(delays=[HOUR]))
    installation.job(plain)
    for name, ways in {"strict": ("sleep", "wait", "try"), "plain": ("snooze", "again", "children")}.items():
        for how in ways:
            await installation.client.enqueue(name, {"how": how}, key=how)
    skew(at_start)
    kinds = {f"default/{how}": Returned for how in ("sleep", "wait", "try", "snooze")}
    kinds |= {f"children/{key}": Enqueued for key in ("follows", "enqueued", "expires")}
    async with installation.running_worker():
        granted = await installation.until("default/sleep", Leased)
        for job_id, kind in (kinds | {"default/again": RetryScheduled}).items():
            event = await installation.until(job_id, kind)
            end = getattr(event, "deadline", None) or event.due_time
            assert granted.at <= end - HOUR * SECOND < event.at + SECONDS * SECOND, job_id
    assert caplog.text.count("the engine of the queue default") == bool(at_start)


@pytest.fixture
def is_old(monkeypatch):
    """While this is set, the engine refuses commands about steps. `make upgrade` has real old engines."""
    is_old, encode = threading.Event(), dispatcher.encode_command

    def with_unknown_field(command):
        is_refused = is_old.is_set() and command.TYPE in ("record_step", "poll_steps")
        return encode(command)[:-1] + b',"newer":1}' if is_refused else encode(command)

    monkeypatch.setattr(dispatcher, "encode_command", with_unknown_field)
    return is_old


@pytest.mark.parametrize("name", ["order", "blocking"])
async def test_strict_jobs_wait_uncharged_whenever_an_old_engine_has_taken_over(installation, is_old, name):
    charged = []

    async def order(ctx: StrictContext) -> None:
        await ctx.step("charge", lambda: charged.append(ctx.job_id))

    def blocking(ctx: StrictContext) -> None:
        ctx.step_blocking("charge", lambda: charged.append(ctx.job_id))

    def plain() -> None: ...

    for handler in (order, blocking, plain):
        installation.job(handler, retry=Retry(1))
    async with installation.running_worker():
        await installation.until(first := await installation.client.enqueue(name), Succeeded)
        is_old.set()
        await installation.replace_engine()
        returned = await installation.until(second := await installation.client.enqueue(name), Returned)
        await installation.until(await installation.client.enqueue("plain"), Succeeded)
        assert (returned.reason, charged) == ("it needs an engine of release 0.6.0 or later", [first])
        is_old.clear()
        await installation.until(second, Succeeded)
    assert charged == [first, second]


async def test_a_step_keeps_its_value_if_an_old_engine_takes_over_meanwhile(installation, is_old, caplog):
    async def order(ctx: StrictContext) -> None:
        await ctx.step("charge", is_old.set)

    installation.job(order, retry=Retry(1))
    async with installation.running_worker(), asyncio.timeout(SECONDS):
        job_id = await installation.client.enqueue("order")
        while "Upgrade the engines" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        is_old.clear()
        assert (await installation.until(job_id, Succeeded)).attempt == 1


async def test_a_job_waits_at_its_undo_for_an_engine_that_knows_undos(installation, monkeypatch, caplog):
    charged, encode = [], dispatcher.encode_command

    async def order(ctx: StrictContext) -> None:
        await ctx.on_cancel("charge", None)
        await ctx.step("charge", charged.append, ctx.job_id)

    installation.job(order, retry=Retry(1))
    monkeypatch.setattr(dispatcher, "encode_command", lambda c: encode(c).replace(b"on_cancel", b"newer"))
    async with installation.running_worker():
        await installation.until(job_id := await installation.client.enqueue("order"), Returned)
        assert not charged
        assert "needs an engine of release 0.7.0" in caplog.text
        monkeypatch.setattr(dispatcher, "encode_command", encode)
        with suppress(NotReschedulable):  # a slow host has started it again already
            await installation.client.reschedule(job_id)
        await installation.until(job_id, Succeeded)
    assert charged == [job_id]
