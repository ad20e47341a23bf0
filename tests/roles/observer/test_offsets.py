"""Where an observer starts, and how its offsets are reset and deleted."""

import logging
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

import pytest
from tests.providers.waiting import until
from tests.roles.observer.stage import START, TOPICS, Seen, Stage

from tidelog.handler.definitions import Retry
from tidelog.log.port import Member
from tidelog.observer.dead_letters import request_redrive
from tidelog.observer.errors import ObserverRunning, UnknownObserver
from tidelog.observer.status import observer_statuses
from tidelog.roles.observer.offsets import delete_offsets, reset_offsets, start_offsets


async def test_an_observer_resumes_where_it_stopped(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    events = stage.partitions[0]
    await events.enqueued(2)
    seen = Seen()
    with caplog.at_level(logging.INFO, "tidelog.observer"):
        async with stage.observing(seen.handler(), start="now"):
            pass
    assert "Observer watch starts partition 0 at offset 2; partition 1 at offset 0." in caplog.messages
    await events.enqueued(2)  # while it does not run
    async with stage.observing(seen.handler(), start="now"):
        await until(lambda: len(seen) == 2)
        await events.enqueued(1)
        await until(lambda: len(seen) == 3)
    assert seen.keys() == ["0-2", "0-3", "0-4"]


async def test_an_observer_can_start_at_a_time(stage: Stage) -> None:
    await stage.partitions[0].enqueued(3)
    moment = datetime.now(UTC) + timedelta(milliseconds=2)
    await until(lambda: datetime.now(UTC) > moment)
    await stage.partitions[0].enqueued(3)
    assert await start_offsets(stage.log, TOPICS.transitions, moment) == {0: 3, 1: 0}


async def test_an_offset_that_is_not_in_the_log_stops_the_partition_until_it_is_reset(stage: Stage) -> None:
    for events in stage.partitions:
        await events.enqueued(1)
    member = await stage.log.join(TOPICS.observer_group("watch"), TOPICS.transitions)
    await until(lambda: len(member.assignment) == 2)
    await member.commit({0: 77}, timeout=20)
    await member.close()
    seen = Seen()
    async with stage.observing(seen.handler()) as observer:
        await until(lambda: seen.has("1-0") and 0 in observer.stopped)
        assert "offset 77" in str(observer.stopped[0])
        with pytest.raises(ObserverRunning, match="runs in 1 process"):
            await reset_offsets(stage.log, TOPICS, "watch", "beginning")
    assert await stage.committed() == {0: 77, 1: 1}
    assert (await stage.status()).lost == (0,)

    with pytest.raises(UnknownObserver):
        await reset_offsets(stage.log, TOPICS, "watcher", "beginning")
    assert await reset_offsets(stage.log, TOPICS, "watch", "beginning") == {0: 0, 1: 0}
    async with stage.observing(seen.handler()):
        await until(lambda: seen.has("0-0"))


async def test_a_deleted_observer_starts_at_its_declared_start(stage: Stage) -> None:
    events = stage.partitions[0]
    await events.enqueued(1)
    seen = Seen()
    handler = seen.handler(failing=lambda context: not context.is_redrive)
    once = Retry(max_attempts=1)
    async with stage.observing(handler, retry=once) as observer:
        await until(lambda: observer.counters.dead_lettered == 1)
        await request_redrive(stage.log, TOPICS, "watch", actor="ann", at=START)
        await until(lambda: observer.counters.delivered == 1)
        with pytest.raises(ObserverRunning):
            await delete_offsets(stage.log, TOPICS, "watch")
    await delete_offsets(stage.log, TOPICS, "watch")
    assert await observer_statuses(stage.log, TOPICS) == []
    with pytest.raises(UnknownObserver):
        await delete_offsets(stage.log, TOPICS, "watch")

    await events.enqueued(1)
    async with stage.observing(handler, retry=once, start="now") as observer:
        await events.enqueued(1)
        await until(lambda: observer.counters.dead_lettered == 1)
        # The older letter was redriven before, and that is not forgotten.
        assert await request_redrive(stage.log, TOPICS, "watch", actor="ann", at=START) == 1
        await until(lambda: observer.counters.delivered == 1)
    assert seen.keys() == ["0-0", "0-0", "0-2", "0-2"]


async def test_a_process_that_starts_during_a_reset_is_reported(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    for events in stage.partitions:
        await events.enqueued(2)
    seen = Seen()
    async with stage.observing(seen.handler()):
        await until(lambda: len(seen) == 4)
    join = stage.log.join

    async def join_before_another(group: str, topic: str) -> Member:
        member = await join(group, topic)
        commit = member.commit

        async def commit_after_rebalance(offsets: Mapping[int, int], *, timeout: float) -> None:
            await join(group, topic)
            await until(lambda: len(member.assignment) == 1)
            await commit(offsets, timeout=timeout)

        monkeypatch.setattr(member, "commit", commit_after_rebalance)
        return member

    monkeypatch.setattr(stage.log, "join", join_before_another)
    with pytest.raises(ObserverRunning, match="was started during the reset"):
        await reset_offsets(stage.log, TOPICS, "watch", "beginning")
    assert sorted((await stage.committed()).values()) == [0, 2]
