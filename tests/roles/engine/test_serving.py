"""An engine decides commands, and writes events, state and replies."""

import asyncio

import orjson
import pytest
from tests.core.playing import cancel, claim, enqueue, pause, report, success, time_of
from tests.log.conformance.cluster import SECONDS, Cluster, read_to_end
from tests.providers.waiting import until
from tests.roles.engine.house import CLIENT_ID, REPLY_PARTITIONS, Clock, House, running_tasks

from tidelog.log.port import Cleanup, TopicSpec
from tidelog.roles.engine import EngineError, ProcessorSettings
from tidelog.util.clock import PartitionClock
from tidelog_events.identity import partition_of
from tidelog_events.instants import SECOND, Instant


async def test_commands_lead_to_events_state_and_replies(house: House) -> None:
    async with house.running():
        assert (await house.ask(enqueue("q/a", command_id="1")))["result"] == "Ok"
        granted = await house.ask(claim("q", "w", command_id="2"))
        assert granted["jobs"][0]["job_id"] == "q/a"
        house.clock.advance(5)
        reported = await house.ask(report("w", success("q/a", output=[1]), command_id="3"))
        assert (reported["results"], reported["sequence"]) == (["Applied"], 3)
        await house.send({**pause("q"), "reply_to": None})
        await house.until_step("queue_paused q")
    assert await house.reply_counts() == {"1": 1, "2": 1, "3": 1}
    assert await house.steps() == ["enqueued q/a", "leased q/a", "succeeded q/a", "queue_paused q"]
    assert (await house.transitions())[2]["at"] == time_of(5)
    events = await read_to_end(house.log, house.topics.transitions)
    assert [record.key for record in events] == [b"q/a", b"@roster", b"q/a", b"q/a", b"q"]
    state = await house.state()
    assert set(state) == {"@position", "q", "q/a"}
    job = orjson.loads(state["q/a"])
    assert (job["state"], job["output"], job["attempt"]) == ("Succeeded", [1], 1)


async def test_a_takeover_is_announced_in_every_partition_of_replies(house: House) -> None:
    async with house.running():
        await house.send({**enqueue("q/a"), "reply_to": None})
        await house.until_step("enqueued q/a")
    async with house.running():
        pass
    for number in range(REPLY_PARTITIONS):
        records = await read_to_end(house.log, house.topics.replies, number)
        assert [record.key for record in records] == [None, None]
        hellos = [orjson.loads(record.value or b"") for record in records]
        assert [(hello["type"], hello["partition"]) for hello in hellos] == [("hello", 0)] * 2
        assert [hello["position"] for hello in hellos] == [0, 1]


async def test_the_worker_is_notified_of_a_cancellation_by_another_client(house: House) -> None:
    async with house.running():
        await house.ask(enqueue("q/a", command_id="1"))
        await house.ask(claim("q", "w", command_id="2"))
    async with house.running():
        await house.send({**cancel("q/a", command_id="3"), "reply_to": "operator"})
        await house.until_step("cancel_requested q/a")
    records = await read_to_end(house.log, house.topics.replies, partition_of(CLIENT_ID, REPLY_PARTITIONS))
    (notification,) = [record for record in records if b'"type":"cancel_requested"' in (record.value or b"")]
    assert notification.key == CLIENT_ID.encode()


async def test_timers_fire_when_they_are_due(house: House) -> None:
    async with house.running():
        await house.send(claim("other", "w", wait_seconds=10, command_id="parked"))
        await house.ask(enqueue("q/a", retry={"max_attempts": 1}, command_id="1"))
        await house.ask(claim("q", "w", lease_seconds=10, command_id="2"))
        house.clock.advance(10)
        assert (await house.reply("parked"))["jobs"] == []
        await house.until_step("lease_expired q/a")
        house.clock.advance(14 * 24 * 3_600)
        await house.until_step("purged q/a")
    assert set(await house.state()) == {"@position"}


async def test_timers_run_at_half_speed_after_the_clock_was_set_back(
    house: House, caplog: pytest.LogCaptureFixture
) -> None:
    house.clock.advance(3_600)
    async with house.running():
        await house.ask(enqueue("q/a", command_id="1"))
    house.clock.advance(-3_600)
    async with house.running():
        await house.ask(claim("q", "w", lease_seconds=60, command_id="2"))
        house.clock.advance(119)
        await house.ask(enqueue("q/b", command_id="3"))
        house.clock.advance(1)
        await house.until_step("lease_expired q/a")
        house.clock.advance(7_200)
        await house.ask(enqueue("q/c", command_id="4"))
        (warning,) = [record.getMessage() for record in caplog.records if "clock" in record.getMessage()]
        assert "Partition 0 is 1 h ahead of this host's clock" in warning
        caplog.clear()
        house.clock.advance(-50)
        await house.ask(enqueue("q/d", command_id="5"))
        await house.ask(enqueue("q/e", command_id="6"))
        assert caplog.text.count("Partition 0 is 50.0 s ahead") == 1
    assert [(event["type"], event["at"]) for event in await house.transitions()] == [
        ("enqueued", time_of(3_600)),
        ("leased", time_of(3_600)),
        ("enqueued", "2026-01-01T01:00:59.500000Z"),
        ("lease_expired", time_of(3_660)),
        *[("enqueued", time_of(7_320))] * 3,
    ]


@pytest.mark.parametrize("ahead", [0, 1, 7, 3_600 * SECOND])
@pytest.mark.parametrize("after", [0, 1, 60 * SECOND, 9_000 * SECOND])
def test_an_engine_waits_exactly_until_the_next_timer(ahead: int, after: int) -> None:
    host = Clock()
    clock = PartitionClock(host)
    clock.continue_from(Instant(host.now + ahead))
    due = Instant(clock() + after)
    wait = clock.seconds_until(due)
    if wait:
        host.advance(wait - 1 / SECOND)
        assert clock() < due
        host.advance(1 / SECOND)
    assert clock() == due


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_an_engine_leaves_no_task_behind(house: House, is_cancelled: bool) -> None:
    before = running_tasks()
    engine = await house.engine()
    stop = asyncio.Event()
    task = asyncio.create_task(engine.run(stop))
    await until(lambda: engine.serving == {0})
    if is_cancelled:
        task.cancel()
    else:
        stop.set()
    await asyncio.wait([task], timeout=SECONDS)
    assert task.cancelled() == is_cancelled
    assert engine.serving == frozenset()
    assert running_tasks() == before


async def test_topics_with_different_partition_counts_are_rejected(cluster: Cluster) -> None:
    house = House(cluster, await cluster.connect(), 2)
    state = house.topics.state
    specs = [spec for spec in house.topics.specs(2, REPLY_PARTITIONS) if spec.name != state]
    await house.log.create_topics([*specs, TopicSpec(state, 3, Cleanup.COMPACT)])
    engine = await house.engine()
    with pytest.raises(EngineError, match=r"\.commands has 2, .*\.state has 3"):
        await engine.run(asyncio.Event())


async def test_an_idle_partition_sleeps_until_a_command_or_a_stop(house, monkeypatch):
    monkeypatch.setattr("tidelog.roles.engine.processor._BUSY_SECONDS", 0.001)
    log, waits = await house.cluster.connect(), []
    open_reader = log.reader

    async def impatient_reader(*arguments):
        """Skips the waits up to a minute."""
        reader = await open_reader(*arguments)
        read = reader.read

        async def read_at_once(*, max_records, timeout):
            waits.append(timeout)
            return await read(
                max_records=max_records, timeout=timeout if timeout > 60 else min(timeout, 0.001)
            )

        reader.read = read_at_once
        return reader

    log.reader = impatient_reader
    settings = ProcessorSettings(idle_seconds=3_600)
    async with asyncio.timeout(SECONDS), house.running(log, processor_settings=settings):
        await until(lambda: waits and waits[-1] > 60)
        waits.clear()
        assert (await house.ask(enqueue("q/a", command_id="1")))["result"] == "Ok"
        await until(lambda: waits and waits[-1] > 60)
        assert waits[0] == 0.001
    assert "q/a" in await house.state()  # only a graceful stop writes the entry of a new job
