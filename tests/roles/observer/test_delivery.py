"""Events are delivered at least once and in order, and committed when they are resolved."""

import asyncio
import re
import threading
from dataclasses import replace

import pytest
from tests.providers.waiting import until
from tests.roles.engine.faults import Fault, FaultyLog, once
from tests.roles.observer.stage import HASTY, NEVER, PARTITIONS, START, Seen, Stage, position_of

from tidelog.app import App
from tidelog.handler.definitions import Retry
from tidelog.log.port import MAX_RECORD_BYTES
from tidelog.log.topics import Topics
from tidelog.observer.context import ObserverContext
from tidelog.observer.dead_letters import request_redrive
from tidelog.roles.observer import handlers
from tidelog.roles.observer.observer import Observer, run_observer
from tidelog.roles.observer.partition import MAX_WAITING
from tidelog_events.transitions import Transition


def numbered(partition: int, count: int) -> list[str]:
    return [f"{partition}-{sequence}" for sequence in range(count)]


async def test_a_backlog_is_delivered_in_order_and_committed(stage: Stage) -> None:
    count = MAX_WAITING + 200  # so the partition is paused
    await stage.partitions[0].enqueued(count)
    await stage.partitions[1].enqueued(5)
    seen = Seen()
    async with stage.observing(seen.handler()) as observer:
        await until(lambda: len(seen) == count + 5)
        await stage.partitions[1].enqueued(2)
        await until(lambda: len(seen) == count + 7)
    assert (seen.keys(0), seen.keys(1)) == (numbered(0, count), numbered(1, 7))
    assert observer.counters.delivered == len(seen)
    assert await stage.committed() == {p: await stage.end(p) for p in range(PARTITIONS)}


async def test_a_plain_function_runs_in_a_thread_and_takes_the_transition(stage: Stage) -> None:
    await stage.partitions[0].enqueued(3)
    delivered: list[tuple[Transition, threading.Thread]] = []

    def handle(transition: Transition) -> None:
        delivered.append((transition, threading.current_thread()))

    async with stage.observing(handle):
        await until(lambda: len(delivered) == 3)
    assert [event for event, _ in delivered] == stage.partitions[0].written
    assert threading.current_thread() not in [thread for _, thread in delivered]


async def test_a_failure_is_retried_and_only_its_partition_waits(stage: Stage) -> None:
    for events in stage.partitions:
        await events.enqueued(3)
    seen = Seen()
    handler = seen.handler(
        failing=lambda context: position_of(context) == "0-1" and not seen.release.is_set()
    )
    async with stage.observing(handler, retry=Retry(max_attempts=1_000, delays=[0])):
        await until(lambda: len(seen.keys(1)) == 3 and seen.keys(0).count("0-1") >= 3)
    assert not seen.has("0-2")
    [position] = (await stage.status()).failing
    assert re.fullmatch(r"try \d+ of event 0-1 failed: ValueError: not 0-1", position.failing or "")

    seen.release.set()
    async with stage.observing(handler):
        await until(lambda: seen.has("0-2"))
    *before, last = [context.try_number for context in seen.contexts if position_of(context) == "0-1"]
    assert before == list(range(1, len(before) + 1))
    assert last == 1  # a new process counts again
    assert (await stage.status()).failing == ()
    assert await stage.dead_letters() == []


async def test_after_the_last_try_the_event_is_a_dead_letter(stage: Stage) -> None:
    await stage.partitions[0].enqueued(3)
    seen = Seen()
    async with stage.observing(seen.handler(failing=lambda context: context.sequence == 1)) as observer:
        await until(lambda: seen.has("0-2"))
    assert seen.keys() == ["0-0", *3 * ["0-1"], "0-2"]
    assert (observer.counters.failed_tries, observer.counters.dead_lettered) == (3, 1)
    [letter] = await stage.dead_letters()
    assert (letter.observer_id, letter.partition, letter.sequence, letter.tries) == ("watch", 0, 1, 3)
    assert "stage.py" in letter.detail
    status = await stage.status()
    assert (status.events, status.dead_letters, status.last_error) == (0, 1, "ValueError: not 0-1")


async def test_a_stop_does_not_wait_for_the_next_try(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    await stage.partitions[0].enqueued(1)
    async with stage.observing(Seen().handler(failing=lambda _: True), retry=Retry()):
        await until(lambda: "retrying in 2 s" in caplog.text)
    assert (await stage.committed())[0] == 0
    assert await stage.dead_letters() == []


@pytest.mark.parametrize("kind", ["hanging", "blocking", "thread"])
async def test_a_handler_that_does_not_end_after_its_timeout_is_abandoned(stage: Stage, kind: str) -> None:
    seen, other = Seen(), Seen()

    async def hanging(context: ObserverContext) -> None:
        seen.contexts.append(context)
        while context.sequence == 1 and not seen.release.is_set():
            try:
                await asyncio.sleep(0.01)
            except asyncio.CancelledError:
                if context.try_number == 1:
                    raise

    thread = seen.blocking_handler(lambda context: context.sequence == 1)

    async def blocking(context: ObserverContext) -> None:
        thread(context)

    handler = {"hanging": hanging, "blocking": blocking, "thread": thread}[kind]
    await stage.partitions[0].enqueued(3)
    async with (
        stage.observing(handler, timeout=0.05, retry=Retry(max_attempts=2, delays=[0])),
        stage.observing(other.handler(), "other"),
    ):
        await until(lambda: other.keys() == numbered(0, 3))
        await until(lambda: seen.keys() == ["0-0", "0-1", "0-1", "0-2"])
    [letter] = await stage.dead_letters()
    assert letter.error == "TimeoutError: the handler did not end within 0.05 s"
    seen.release.set()


async def test_with_too_many_hanging_handlers_the_observer_waits(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(handlers, "MAX_HANGING", 2)
    seen = Seen()
    await stage.partitions[0].enqueued(3)
    async with stage.observing(seen.blocking_handler(), timeout=0.02, retry=Retry(max_attempts=1)):
        await until(lambda: "2 of its handlers still run after their timeout" in caplog.text)
        assert seen.keys() == ["0-0", "0-1"]
        seen.release.set()
        await until(lambda: seen.has("0-2"))


async def test_an_observer_that_crashes_is_replaced(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    seen = Seen()
    app = App()
    app.observer("watch")(seen.handler())
    [definition] = app.observers
    await stage.partitions[0].enqueued(2)
    observers = (
        Observer(stage.log, topics, definition, starts={0: 0, 1: 0}, settings=HASTY)
        for topics in (Topics("missing"), stage.topics)
    )
    stop = asyncio.Event()
    running = asyncio.create_task(run_observer("watch", lambda: next(observers), stop, restart_seconds=0.0))
    await until(lambda: seen.keys() == ["0-0", "0-1"])
    stop.set()
    await running
    assert "Observer watch failed unexpectedly" in caplog.text


async def test_handlers_that_stop_their_event_loop_do_not_affect_others(stage: Stage) -> None:
    async def raise_in_task(error: BaseException) -> None:
        raise error

    async def handle(context: ObserverContext) -> None:
        if context.try_number > 1 or context.partition == 1:
            return
        if context.sequence == 2:
            asyncio.get_running_loop().stop()
            raise ValueError
        error = (SystemExit(), KeyboardInterrupt())[context.sequence]
        await asyncio.create_task(raise_in_task(error))

    for events in stage.partitions:
        await events.enqueued(3)
    async with stage.observing(handle) as observer:
        await until(lambda: observer.counters.delivered == 6)
    assert observer.counters.failed_tries == 3


async def test_a_stop_waits_for_a_running_delivery_within_the_grace_time(stage: Stage) -> None:
    await stage.partitions[0].enqueued(3)
    cut_off, finished = Seen(), Seen()
    no_grace = replace(HASTY, grace_seconds=0.0)
    async with stage.observing(cut_off.blocking_handler(), settings=no_grace, timeout=NEVER):
        await until(lambda: len(cut_off) == 1)
    assert (await stage.committed())[0] == 0
    cut_off.release.set()
    async with stage.observing(finished.blocking_handler()):
        await until(lambda: len(finished) == 1)
        asyncio.get_running_loop().call_later(0.05, finished.release.set)
    assert finished.keys() == ["0-0"]
    assert (await stage.committed())[0] == 1


async def test_a_record_that_cannot_be_parsed_is_a_dead_letter(stage: Stage) -> None:
    await stage.partitions[0].put_raw(b"{", b'{"type": "of a later release"}', b"x" * (MAX_RECORD_BYTES - 10))
    await stage.partitions[0].enqueued(1)
    seen = Seen()
    async with stage.observing(seen.handler()) as observer:
        await until(lambda: len(seen) == 1)
        first, largest = await stage.dead_letters()
        assert (first.value, first.sequence, first.tries) == (b"{", None, 0)
        assert set(largest.value or b"") == {ord("x")}
        _, record = await stage.dead_letter_records()
        assert dict(record.headers)["truncated-from"] == b"999990"
        assert await request_redrive(stage.log, stage.topics, "watch", actor="ann", at=START, limit=1) == 1
        await until(lambda: observer.counters.dead_lettered == 3)
    assert [letter.offset for letter in await stage.open_letters()] == [largest.offset, first.offset]


@pytest.mark.parametrize(("fault", "letters"), [(Fault.REFUSED, 1), (Fault.UNACKNOWLEDGED, 2)])
async def test_the_next_event_waits_for_the_dead_letter(stage: Stage, fault: Fault, letters: int) -> None:
    await stage.partitions[0].enqueued(2)
    log = FaultyLog(await stage.cluster.connect(), once(fault, stage.topics.observer_dead_letters))
    handler = Seen().handler(failing=lambda context: context.sequence == 0)
    async with stage.observing(handler, log=log) as observer:
        await until(lambda: observer.counters.delivered == 1)
    assert [letter.identity for letter in await stage.dead_letters()] == [(0, 0)] * letters


async def test_an_unknown_version_stops_its_partition(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    await stage.partitions[0].put_raw(b'{"type": "enqueued", "version": 2}')
    seen = Seen()
    async with stage.observing(seen.handler()) as observer:
        await until(lambda: 0 in observer.stopped)
        await stage.partitions[1].enqueued(1)
        await until(lambda: len(seen) == 1)
    assert "stops at partition 0, offset 0" in caplog.text
    assert (await stage.committed())[0] == 0
    [position] = (await stage.status()).failing
    assert "version 2" in (position.failing or "")


async def test_a_revoked_partition_waits_for_its_running_try_when_it_comes_back(stage: Stage) -> None:
    slow, other = Seen(), Seen()
    releases = [threading.Event(), threading.Event()]

    def handle(context: ObserverContext) -> None:
        slow.contexts.append(context)
        if context.sequence == 0:
            releases[context.partition].wait(NEVER)

    for events in stage.partitions:
        await events.enqueued(2)
    async with stage.observing(handle, timeout=NEVER) as first:
        await until(lambda: len(slow) == 2)
        async with stage.observing(other.handler(), share=1) as second:
            [moved] = second.assignment
            await until(lambda: other.keys() == numbered(moved, 2))
            await until(lambda: moved not in first.assignment)
        await stage.partitions[moved].enqueued(1)
        releases[1 - moved].set()
        for number in range(2, 6):  # each takes the first observer, which owns both again, a round
            await stage.partitions[1 - moved].enqueued(1)
            await until(lambda key=f"{1 - moved}-{number}": slow.has(key))  # type: ignore[misc]
        assert slow.keys(moved) == [f"{moved}-0"]
        releases[moved].set()
        await until(lambda: slow.has(f"{moved}-2"))
    # The first observer neither committed the old try nor continued behind it.
    assert slow.keys(moved) == [f"{moved}-0", f"{moved}-2"]
