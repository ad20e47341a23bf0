"""A worker whose engine has another time."""

import threading
import time

import pytest
from tests.roles.worker.installation import SECONDS

from tidelog import JobContext, Retry, Snooze, StrictContext, TryAgain
from tidelog_events.instants import SECOND
from tidelog_events.transitions import Enqueued, Leased, RetryScheduled, Returned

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
