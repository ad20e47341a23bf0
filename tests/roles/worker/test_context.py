"""`JobContext`: tags and the stop signal."""

import asyncio
import threading
from datetime import UTC, datetime

import pytest
from tests.roles.worker.grants import granted

from tidelog import App
from tidelog.client.building.entries import new_follow_up
from tidelog.handler.context import InvalidTag, JobContext
from tidelog.testing import Harness
from tidelog_events.identity import JobId
from tidelog_events.instants import from_datetime

EXPIRY = datetime(2026, 1, 1, tzinfo=UTC)


def new_context() -> JobContext:
    grant = granted(JobId("q/1"), 7, lease_expiry=from_datetime(EXPIRY))
    return JobContext(grant, client=Harness(App()).client, new_follow_up=new_follow_up, new_steps=None)


def test_tags_are_distinct_and_at_most_32() -> None:
    context = new_context()
    for label, value in [("b", None), ("a", "1"), ("b", None), ("a", "2")]:
        context.add_tag(label, value)
    assert context.added_tags == ("b", ("a", "1"), ("a", "2"))
    for number in range(29):
        context.add_tag(f"t{number}")
    context.add_tag("b")
    with pytest.raises(InvalidTag, match="32"):
        context.add_tag("one more")


@pytest.mark.parametrize("texts", [("",), ("a", ""), ("x" * 201,), ("a", "x" * 201), ("\ud800",)])
def test_invalid_tags_are_rejected(texts: tuple[str, ...]) -> None:
    with pytest.raises(InvalidTag):
        new_context().add_tag(*texts)


def test_the_lease_expiry_only_moves_forward() -> None:
    context = new_context()
    assert context.lease_expiry == EXPIRY
    context.renewed_until(from_datetime(EXPIRY.replace(hour=1)))
    context.renewed_until(from_datetime(EXPIRY.replace(minute=1)))
    assert context.lease_expiry == EXPIRY.replace(hour=1)


async def test_the_stop_signal_wakes_tasks_on_any_event_loop_and_threads() -> None:
    context = new_context()
    seen: list[str] = []

    async def wait(name: str) -> None:
        await context.cancelled.wait()
        seen.append(name)

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await context.cancelled.wait()  # this waiter has gone when the signal is set
    here = asyncio.create_task(wait("here"))
    blocked = threading.Thread(target=lambda: seen.append(f"blocking {context.cancelled.wait_blocking(20)}"))
    other = threading.Thread(target=lambda: asyncio.run(wait("another loop")))
    blocked.start()
    other.start()
    assert not context.cancelled.is_set()
    threading.Thread(target=context.cancelled.set).start()
    async with asyncio.timeout(20):
        await here
        await asyncio.to_thread(blocked.join, 20)
        await asyncio.to_thread(other.join, 20)
        await context.cancelled.wait()
    assert sorted(seen) == ["another loop", "blocking True", "here"]


def test_a_thread_can_stop_where_it_checks_for_the_signal() -> None:
    context = new_context()
    context.raise_if_cancelled()
    context.cancelled.set()
    with pytest.raises(asyncio.CancelledError):
        context.raise_if_cancelled()
