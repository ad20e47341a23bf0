"""Takeovers: after a restart, a failure or a rebalance an engine continues from what is in the log."""

import asyncio
import gc
import logging
import threading
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import orjson
import pytest
from tests.at_work import at_work
from tests.core.playing import (
    cancel,
    claim,
    enqueue,
    heartbeat,
    lease,
    pause,
    report,
    resume,
    success,
    time_of,
)
from tests.log.conformance.cluster import SECONDS, Cluster, read_to_end
from tests.providers.waiting import until
from tests.roles.engine.faults import Fault, FaultyLog, Held, once
from tests.roles.engine.house import FAST_PROCESSOR, House, on_every_log

from tidelog.core.changelog import Restored, restore
from tidelog.core.state.entities import Job
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog.log.port import Isolation, LogUnavailable, NewRecord, Reader, TopicPartition
from tidelog.log.postgres.log import PostgresLog
from tidelog.roles.engine import EngineSettings
from tidelog.roles.engine.takeover import take_over
from tidelog_events.identity import Partition, partition_of

EXEMPT = replace(FAST_PROCESSOR, exempt_jobs=True)


async def killed(task: asyncio.Task[None]) -> None:
    """End an engine without letting it stop its partitions."""
    task.cancel()
    await asyncio.wait([task])


@on_every_log
async def test_a_signal_sent_during_an_outage_is_in_time(house: House) -> None:
    signal = {"key": "paid", "timeout_seconds": 30}
    async with house.running():
        await house.ask(enqueue("q/a", signal=signal, command_id="1"))
        await house.ask(enqueue("q/b", signal={**signal, "key": "never"}, command_id="2"))
    await house.send({"type": "signal", "queue": "q", "key": "paid", "command_id": "3"})
    house.clock.advance(60)
    async with house.running():
        assert (await house.reply("3"))["count"] == 1
        await house.until_step("dead_lettered q/b")
    assert (await house.steps())[-3:] == ["signalled q/a", "released q/a", "dead_lettered q/b"]


@on_every_log
@pytest.mark.main_path
async def test_a_claim_from_before_a_takeover_gets_no_jobs(house: House) -> None:
    """Its worker may be dead. A living one claims again: at the `hello` if the claim waits, else at once."""
    granted = claim("q", "w", command_id="0")
    async with house.running():
        await house.ask(enqueue("q/before", command_id="1"))
        await house.ask(granted)
    await house.send(
        claim("q", "dead", wait_seconds=30, command_id="2"),
        claim("q", "patient", wait_seconds=600, command_id="2"),
        enqueue("q/a", command_id="3"),
        claim("q", "dead", command_id="4"),
        {**granted, "reply_to": "again"},
    )
    async with house.running():
        (job,) = (await house.ask(claim("q", "alive", wait_seconds=30, command_id="5")))["jobs"]
        refused = await house.reply("4")
    assert job["job_id"] == "q/a"
    assert (refused["jobs"], refused["more_due"]) == ([], True)
    counts = await house.reply_counts()
    assert (counts["0"], counts["2"]) == (2, 0)
    repeated = [reply for reply in await house.replies() if reply.get("command_id") == "0"]
    assert [[job["job_id"] for job in reply["jobs"]] for reply in repeated] == 2 * [["q/before"]]


async def test_a_repeated_report_starts_follow_ups_once(wide_house: House) -> None:
    """The worker has lost the reply, and another engine has taken over. The batch is in another partition."""
    batch = {"wire_name": "report", "job_id": "shop/batch", "batch": True}
    member = {"wire_name": "work", "job_id": "shop/member", "member_of": "shop/batch"}
    here, there = partition_of("q", 4), partition_of("shop", 4)
    assert here != there
    done = report("w", success("q/a", follow_ups=[batch, member]), command_id="3")
    async with wide_house.running():
        await wide_house.ask(enqueue("q/a", command_id="1"))
        await wide_house.ask(claim("q", "w", command_id="2"))
        assert (await wide_house.ask(done))["results"] == ["Applied"]
    async with wide_house.running():
        assert (await wide_house.ask({**done, "command_id": "4"}))["results"] == ["StaleLease"]
        await wide_house.until_step("batch_closed shop/batch", there)
    assert await wide_house.steps(here) == ["enqueued q/a", "leased q/a", "succeeded q/a"]
    assert await wide_house.steps(there) == [
        "enqueued shop/batch",
        "enqueued shop/member",
        "batch_closed shop/batch",
    ]


@on_every_log
@pytest.mark.main_path
async def test_an_engine_continues_where_another_stopped(house: House) -> None:
    async with house.running():
        await house.ask(enqueue("q/a", retry={"max_attempts": 1}, command_id="1"))
        await house.ask(claim("q", "w", command_id="2"))
        await house.ask(enqueue("q/b", command_id="3"))
        await house.ask(pause("q", command_id="4"))
        await house.ask(cancel("q/a", command_id="5"))
    async with house.running():
        assert (await house.ask(enqueue("q/a", command_id="6")))["result"] == "Duplicate"
        await house.send(enqueue("q/b", command_id="3"))
        assert (await house.ask(claim("q", "v", command_id="7")))["jobs"] == []
        renewed = await house.ask(heartbeat("w", lease("q/a"), lease_seconds=30, command_id="8"))
        assert renewed["leases"] == [{"job_id": "q/a", "renewed": True, "cancel_requested": True}]
        await house.ask(resume("q", command_id="9"))
    replies = [reply["result"] for reply in await house.replies() if reply.get("command_id") == "3"]
    assert replies == ["Ok", "Ok"], "a repeated command gets the same reply"
    house.clock.advance(30)
    async with house.running():
        await house.until_step("lease_expired q/a")
        (job,) = (await house.ask(claim("q", "v", command_id="10")))["jobs"]
        assert job["job_id"] == "q/b"
    assert (await house.steps())[-2:] == ["lease_expired q/a", "leased q/b"]


@on_every_log
@pytest.mark.main_path
async def test_crashes_lose_no_job_that_has_no_entry_yet(house: House) -> None:
    async with at_work(await house.engine()) as task:
        await house.ask(enqueue("q/a", command_id="1"))
        await house.ask(enqueue("q/b", command_id="2"))
        await house.ask(claim("q", "w", command_id="3"))
        await killed(task)
    for command_id in "45":
        async with at_work(await house.engine()) as task:
            assert (await house.ask(enqueue("q/b", command_id=command_id)))["result"] == "Duplicate"
            await killed(task)
    assert set(await house.state()) == {"@position"}
    async with house.running():
        assert (await house.ask(cancel("q/a", command_id="6")))["result"] == "CancellationRequested"
        assert (await house.ask(report("w", success("q/a"), command_id="7")))["results"] == ["Applied"]
        (job,) = (await house.ask(claim("q", "w", command_id="8")))["jobs"]
    assert job["job_id"] == "q/b"
    assert [reply["job_id"] for reply in await house.replies() if reply["type"] == "cancel_requested"] == [
        "q/a"
    ]


async def test_a_job_outlives_its_events(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    """Its entry is written after a while, or when the engine stops."""
    house = await House.build(cluster, event_seconds=3_600)
    async with at_work(await house.engine()) as task:
        await house.ask(enqueue("q/a", command_id="1"))
        house.clock.advance(60)
        await house.until_entry("q/a")
        await killed(task)
    async with house.running():
        await house.ask(enqueue("q/b", command_id="2"))
    await house.cluster.expire(house.topics.transitions)
    engine = await house.engine()
    async with at_work(engine) as task:
        await until(lambda: len(engine.serving) == 1)
        (job, other) = (await house.ask(claim("q", "w", max_jobs=2, command_id="3")))["jobs"]
        assert (job["job_id"], other["job_id"]) == ("q/a", "q/b")
        await house.ask(enqueue("q/lost", command_id="4"))
        assert not caplog.records
        await killed(task)
    await house.cluster.expire(house.topics.transitions)
    async with house.running():
        assert (await house.ask(enqueue("q/lost", command_id="5")))["result"] == "Ok"
    assert "enqueue them again" in caplog.text


async def test_an_import_leaves_few_events_to_a_takeover(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Delayed entries are written meanwhile, in transactions that do not get too large."""
    jobs, in_array, delayed, max_bytes = 6_000, 250, 1_000, 4 * 1024 * 1024
    monkeypatch.setattr("tidelog.core.state.checkpoint._MAX_EVENTS", delayed)
    details = {"payload": "x" * 500, "tags": [f"{number}" + "\N{GRINNING FACE}" * 100 for number in range(5)]}
    for first in range(0, jobs, in_array):
        commands = [
            {**enqueue(f"{first}/{number}"), **details, "command_id": f"{number}", "reply_to": "client"}
            for number in range(first, first + in_array)
        ]
        await house.append(NewRecord(house.topics.commands, 0, b"q", orjson.dumps(commands)))
    async with at_work(await house.engine()) as task:
        await house.reply(f"{jobs - 1}")
        await killed(task)
    size, missing = 0, []
    for record in await read_to_end(house.log, house.topics.state):
        size += len(record.value or b"")
        if record.key == b"@position":  # the last entry of each transaction
            assert size < max_bytes
            size, position = 0, orjson.loads(record.value or b"")
            missing.append(position["sequence"] - position.get("first_delayed", position["sequence"]))
    assert delayed < max(missing) < 4 * delayed


async def test_entries_of_jobs_at_the_end_of_a_long_queue_are_not_delayed(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would all become due together, and slow down the queue for seconds."""
    monkeypatch.setattr("tidelog.core.state.checkpoint._MAX_EVENTS", 10)
    job_ids = [*(f"long/{number}" for number in range(7)), "short/0"]
    async with at_work(await house.engine()) as task:
        for job_id in job_ids:
            await house.ask(enqueue(job_id, command_id=job_id, due_time=time_of(1)))
        await house.ask(enqueue("long/earlier", command_id="earlier"))
        await killed(task)
    written = {record.key for record in await read_to_end(house.log, house.topics.state)}
    assert written == {b"long/5", b"long/6", b"@position"}
    house.clock.advance(2)
    async with house.running():
        reply = await house.ask(claim("long", "w", command_id="claim", max_jobs=10))
    assert [job["job_id"] for job in reply["jobs"]] == ["long/earlier", *job_ids[:7]]


async def test_a_busy_engine_does_not_delay_entries_forever(house: House, cluster: Cluster) -> None:
    """There is always a transaction in flight."""
    held = Held()
    faults: list[Held] = []
    log = FaultyLog(await cluster.connect(), lambda _: faults.pop() if faults else None)
    async with house.running(log) as engine:
        await house.ask(enqueue("q/a", command_id="1"))
        faults.append(held)
        await house.send(enqueue("q/b", command_id="2"))
        await held.reached.wait()
        house.clock.advance(120)
        await house.send(enqueue("q/c", command_id="3"))
        await until(lambda: engine.states[0].sequence == 3)
        held.release.set()
        await house.reply("3")
    written = [
        (record.key, record.value or b"") for record in await read_to_end(house.log, house.topics.state)
    ]
    third = next(
        number
        for number, (key, value) in enumerate(written)
        if key == b"@position" and orjson.loads(value)["sequence"] == 3
    )
    assert b"q/a" in dict(written[:third])


async def test_a_takeover_is_repeated_until_it_succeeds(house: House, cluster: Cluster) -> None:
    faults = [Fault.REFUSED] * 5
    log = FaultyLog(await cluster.connect(), lambda _: faults.pop() if faults else None)
    async with house.running(log) as engine:
        assert (engine.counters.failures, engine.counters.takeovers) == (5, 6)


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_an_engine_ends_while_it_waits_to_retry(
    house: House, cluster: Cluster, is_cancelled: bool
) -> None:
    log = FaultyLog(await cluster.connect(), lambda _: Fault.REFUSED)
    engine = await house.engine(log, settings=EngineSettings(poll=0.01, first_pause=3_600))
    async with at_work(engine, bound=SECONDS / 2) as task:
        await until(lambda: engine.counters.failures == 1)
        if is_cancelled:
            task.cancel()
    assert engine.counters.takeovers == 1


class SlowToClose(FaultyLog):
    """The reader of an engine's input takes a moment to close, as if the broker were slow."""

    closed = 0

    async def reader(
        self, offsets: Mapping[TopicPartition, int], isolation: Isolation = Isolation.COMMITTED
    ) -> Reader:
        reader = await super().reader(offsets, isolation)
        close = reader.close

        async def close_slowly() -> None:
            try:
                if len(offsets) > 1:  # commands and links
                    await asyncio.sleep(0.2)
                    self.closed += 1
            finally:
                await close()

        reader.close = close_slowly  # type: ignore[method-assign]
        return reader


async def test_a_partition_that_hangs_is_taken_over_again(house: House, cluster: Cluster) -> None:
    log = SlowToClose(await cluster.connect(), once(Fault.HANGS, house.topics.transitions))
    settings = EngineSettings(poll=0.01, stalled=0.5, first_pause=0.01)
    async with house.running(log, settings=settings) as engine:
        assert (await house.ask(enqueue("q/a", command_id="1")))["result"] == "Ok"
        assert (engine.counters.stalled, engine.counters.takeovers, log.closed) == (1, 2, 1)
    assert await house.steps() == ["enqueued q/a"]


async def test_engines_share_the_partitions(wide_house: House) -> None:
    first, second = await wide_house.engine(), await wide_house.engine()
    queues = [f"queue-{number}" for number in range(12)]
    async with at_work(first):
        await until(lambda: len(first.serving) == 4)
        async with at_work(second):
            await until(lambda: len(first.serving) == len(second.serving) == 2)
            assert first.serving | second.serving == {0, 1, 2, 3}
            for queue in queues:
                assert (await wide_house.ask(enqueue(f"{queue}/a", command_id=queue)))["result"] == "Ok"
        await until(lambda: len(first.serving) == 4)
        for queue in queues:
            reply = await wide_house.ask(enqueue(f"{queue}/a", command_id=f"{queue} again"))
            assert reply["result"] == "Duplicate"


async def test_an_engine_without_partitions_is_the_standby(house: House) -> None:
    first, standby = await house.engine(), await house.engine()
    stop = asyncio.Event()
    running = asyncio.create_task(first.run(stop))
    await until(lambda: first.serving == {0})
    async with at_work(standby):
        await house.ask(enqueue("q/a", command_id="1"))
        assert standby.serving == frozenset()
        stop.set()
        await until(lambda: standby.serving == {0})
        await house.ask(claim("q", "w", command_id="2"))
    await running
    assert await house.steps() == ["enqueued q/a", "leased q/a"]


async def test_an_engine_that_loses_a_partition_keeps_the_others(
    wide_house: House, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    queues = {partition_of(f"queue-{number}", 4): f"queue-{number}" for number in range(30)}
    async with wide_house.running() as engine:
        other = wide_house.processor(await cluster.connect(), partition=0)
        task = asyncio.create_task(other.serve())
        await until(lambda: other.serving or task.done())
        for partition, queue in queues.items():
            reply = await wide_house.ask(enqueue(f"{queue}/a", command_id=queue))
            assert (reply["result"], reply["partition"]) == ("Ok", partition)
        await until(lambda: engine.counters.fenced == 1)
        other.stop()
        await asyncio.gather(task, return_exceptions=True)
    assert [len(await wide_house.steps(partition)) for partition in range(4)] == [1, 1, 1, 1]
    assert not [record for record in caplog.records if record.levelno > logging.INFO]


async def test_the_event_loop_runs_while_a_state_is_restored(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, has_run = asyncio.get_running_loop(), threading.Event()

    def restore_beside_the_loop(*arguments: Any, **options: Any) -> Restored:
        loop.call_soon_threadsafe(has_run.set)
        assert has_run.wait(timeout=SECONDS), "the event loop is blocked"
        return restore(*arguments, **options)

    monkeypatch.setattr("tidelog.roles.engine.takeover.restore", restore_beside_the_loop)
    async with house.running() as engine:
        assert engine.counters.failures == 0


async def test_jobs_are_exempt_from_garbage_collection(house: House, monkeypatch: pytest.MonkeyPatch) -> None:
    def collectable_jobs() -> int:
        return sum(isinstance(found, Job) for found in gc.get_objects())

    monkeypatch.setattr("tidelog.roles.engine.processor._FREEZE_EVENTS", 2)
    async with house.running(processor_settings=EXEMPT):
        await house.ask(enqueue("q/a", command_id="1"))
        await house.ask(enqueue("q/b", command_id="2"))
        await until(lambda: not collectable_jobs())
    async with house.running(processor_settings=EXEMPT):
        await until(lambda: not collectable_jobs())


async def test_jobs_are_freed_when_a_takeover_has_replaced_them(
    house: House, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """They are exempt from collection, so a reference cycle would keep them until the process ends."""
    caplog.set_level(logging.CRITICAL)  # captured warnings keep the exception, and with it the state
    freed: list[int] = []
    monkeypatch.setattr("tidelog.roles.engine.processor._FREEZE_EVENTS", 1)
    gc.collect()  # states of earlier tests
    monkeypatch.setattr(PartitionState, "__del__", lambda state: freed.append(len(state.jobs)), raising=False)
    log = FaultyLog(await cluster.connect(), once(Fault.REFUSED, house.topics.transitions))
    async with house.running(processor_settings=EXEMPT):
        await house.ask(enqueue("q/a", command_id="1"))
    async with house.running(log, processor_settings=EXEMPT) as engine:
        await house.ask(enqueue("q/b", command_id="2"))
        assert engine.counters.failures == 1
        gc.collect()
        assert freed == [1, 2]


@on_every_log
async def test_a_partition_is_served_after_all_its_input_has_expired(
    wide_house: House, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    topics, queues = wide_house.topics, ["a", "billing"]
    assert len({partition_of(queue, 4) for queue in queues}) == 2
    async with wide_house.running():
        client = await wide_house.log.writer(f"{topics.prefix}-client")
        child = enqueue("billing/child", parents=["a/parent"], command_id="child")
        records = map(wide_house.record_of, (enqueue("a/parent", command_id="parent"), child))
        await client.append(list(records), timeout=SECONDS)
        assert (await wide_house.reply("child"))["result"] == "Ok"
    await cluster.expire(topics.links)
    await cluster.expire(topics.commands)
    async with wide_house.running() as engine:
        for queue in queues:
            assert (await wide_house.ask(enqueue(f"{queue}/next", command_id=queue)))["result"] == "Ok"
        assert (engine.counters.failures, engine.counters.takeovers) == (0, 4)
    errors = [
        record
        for record in caplog.records
        if record.levelno >= logging.ERROR and record.name == "tidelog.engine"
    ]
    assert [record.message for record in errors if record.name.startswith("tidelog")] == []


@on_every_log
async def test_commands_that_expired_before_they_were_read_are_kept_or_reported(
    house: House, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    async with house.running():
        await house.ask(enqueue("q/a", command_id="1"))
    await house.send(*(enqueue(f"q/{number}", command_id=f"lost{number}") for number in range(5)))
    await cluster.expire(house.topics.commands)
    async with house.running():
        assert (await house.ask(enqueue("q/b", command_id="2")))["result"] == "Ok"
    if isinstance(house.log, PostgresLog):  # its retention waits for the engine
        assert await house.steps() == [f"enqueued q/{key}" for key in "a01234b"]
        return
    assert await house.steps() == ["enqueued q/a", "enqueued q/b"]
    (error,) = [
        record.message
        for record in caplog.records
        if record.levelno >= logging.ERROR and record.name == "tidelog.engine"
    ]
    assert f"{house.topics.commands}[0]" in error
    assert "Up to 5 commands are lost" in error


async def test_an_outage_of_the_log_is_reported_once(
    wide_house: House, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Not for each partition, nor at each retry."""
    is_down = False
    log = FaultyLog(await cluster.connect(), lambda _: Fault.REFUSED if is_down else None)
    queues = [str(number) for number in range(20)]
    assert len({partition_of(queue, 4) for queue in queues}) == 4
    async with wide_house.running(log) as engine:
        is_down = True
        await wide_house.send(*(enqueue(f"{queue}/a", command_id=queue) for queue in queues))
        await until(lambda: engine.counters.failures > 8)
        is_down = False
        for queue in queues:
            assert (await wide_house.reply(queue))["result"] == "Ok"
    assert caplog.text.count("The log did not respond") == 1


async def test_an_engine_on_a_closed_log_does_not_start(house: House, cluster: Cluster) -> None:
    log = await cluster.connect()
    engine = await house.engine(log)
    await log.close()
    with pytest.raises(LogUnavailable):
        await engine.run(asyncio.Event())


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
@pytest.mark.parametrize("is_orphaned", [True, False])
async def test_a_queue_is_named_if_an_earlier_release_has_orphaned_it(
    house: House, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_orphaned: bool
) -> None:
    """The log in memory has no topic ids, so its state has no origin, like one that 0.3 wrote on Kafka."""

    async def topic_ids(names: Sequence[str]) -> dict[str, str]:
        return {name: f"id of {name}" for name in names}

    queue = next(name for name in "abcdefgh" if (partition_of(name, 2) != 0) is is_orphaned)
    async with house.running():
        await house.ask(enqueue(f"{queue}/a", command_id="1"))
    monkeypatch.setattr(house.log, "topic_ids", topic_ids)
    term = await take_over(house.log, house.topics, Partition(0), 2, Retention())
    await term.close()
    assert (f"of the queue {queue}, which belongs to another partition" in caplog.text) is is_orphaned


async def test_a_replaced_job_does_not_come_back_after_a_crash(house: House) -> None:
    debounced = {"unique_key": "k", "on_conflict": "Replace"}
    async with at_work(await house.engine()) as task:
        await house.ask(enqueue("q/old", command_id="1", **debounced))
        await house.ask(claim("q", "slow", command_id="2"))
        await house.ask(enqueue("q/new", command_id="3", **debounced))
        await house.ask(claim("q", "fast", command_id="4"))
        await house.ask(report("fast", success("q/new"), command_id="5"))
        await killed(task)
    house.clock.advance(3_600)
    async with house.running():
        await house.until_step("lease_expired q/old")
        assert (await house.ask(cancel("q/old", command_id="6")))["result"] == "NotCancellable"
    assert (await house.transitions())[-1]["terminal_cause"] == "replaced-by:q/new"
