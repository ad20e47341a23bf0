"""`tidelog move-log` is killed at each of its steps, and started again."""

import asyncio
import os
import signal
import traceback
from collections.abc import AsyncIterator
from itertools import count

import pytest
from tests.log.conformance.cluster import SECONDS, KafkaCluster, PostgresCluster
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker
from tests.providers.waiting import until
from tests.roles.engine.house import CLIENT_ID, REPLY_PARTITIONS, House

from tidelog.admin.move import forward_commands, move_log
from tidelog.admin.move.move import MoveProgress
from tidelog.admin.move.target import CopyTarget, TargetInUse, copy_lock
from tidelog.log.kafka.log import KafkaLog
from tidelog.log.port import (
    Fenced,
    Log,
    LogError,
    LogMoved,
    LogUnavailable,
    NewRecord,
    TopicPartition,
    join_commands,
)
from tidelog.log.postgres.moving import EnginesResumed, MovingLog
from tidelog.log.topics import Topics
from tidelog.roles.projector.projector import Projector
from tidelog_events.wire import WireObject
from tidelog_projections.projection import Projection

PARTITIONS = 2
PAUSE_SECONDS = 0.5


@pytest.fixture
async def old(postgres_server: str) -> AsyncIterator[House]:
    cluster = PostgresCluster(postgres_server)
    yield await House.build(cluster, PARTITIONS)
    await cluster.close()


@pytest.fixture
async def new(old: House, kafka: Broker | GivenBroker) -> AsyncIterator[House]:
    """The same installation on Kafka, before its topics exist."""
    cluster = KafkaCluster(kafka.address)
    house = House(cluster, await cluster.connect(), PARTITIONS)
    house.topics = old.topics
    yield house
    await cluster.close()


def enqueue(job_id: str, *parents: str) -> WireObject:
    return {
        "type": "enqueue",
        "command_id": job_id,
        "queue": job_id.partition("/")[0],
        "job_id": job_id,
        "wire_name": "work",
        "payload": None,
        "parents": list(parents),
    }


async def create_topics(house: House) -> None:
    """All except the one that engines on the new log wait for."""
    specs = house.topics.specs(PARTITIONS, REPLY_PARTITIONS)
    await house.log.create_topics([spec for spec in specs if spec.name != house.topics.replies])


async def move(source: MovingLog, target: Log, topics: Topics, **options) -> None:
    async with await Projection.connect(source.address) as database, copy_lock(database) as lock:
        await move_log(source, CopyTarget(target, topics, lock), **options)


def move_and_die(dsn: str, bootstrap: str, topics: Topics, step: int) -> bool:
    """Move in a process that is killed at a step. Returns whether there was such a step."""
    child = os.fork()
    if child:
        _, status = os.waitpid(child, 0)
        assert status in (0, signal.SIGKILL)
        return status == signal.SIGKILL

    async def attempt(pause_seconds: float) -> None:
        steps = count(1)

        def progress(_: MoveProgress) -> None:
            if next(steps) == step:
                os.kill(os.getpid(), signal.SIGKILL)

        async with await MovingLog.open(dsn) as source, await KafkaLog.open(bootstrap) as target:
            try:
                await move(source, target, topics, progress=progress, pause_seconds=pause_seconds)
            except EnginesResumed:  # this machine was busy for longer than the pause
                await attempt(2 * pause_seconds)

    try:
        asyncio.run(attempt(PAUSE_SECONDS))
    except BaseException:  # noqa: BLE001  pytest must not continue in the child
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


async def move_despite_kills(old: House, bootstrap: str) -> list[str]:
    """Kill the command at its first step, then at its second, until it has no more steps."""
    job_ids = ["a/parent"]
    async with old.running():
        await old.ask(enqueue("a/parent"))
        for step in count(1):
            if not await asyncio.to_thread(move_and_die, old.log.address, bootstrap, old.topics, step):
                assert step > len(("events", "pause", "last events", "observers", "state", "switch"))
                return job_ids
            # The old log is still valid: its engine continues, and the next attempt copies the rest.
            job_ids.append(f"d/{step}")
            assert (await old.ask(enqueue(job_ids[-1], "a/parent")))["result"] == "Ok"
    raise AssertionError


async def test_a_killed_move_loses_and_repeats_nothing(
    old: House, new: House, kafka: Broker | GivenBroker, caplog: pytest.LogCaptureFixture
) -> None:
    await create_topics(new)
    await old.log.partitions(old.topics.transitions)  # caches the topic, like a running projector
    sent = await move_despite_kills(old, kafka.address)
    with pytest.raises(LogMoved, match=new.log.address):
        await (await old.engine()).run(asyncio.Event())
    async with await Projection.connect(old.log.address, migrate=True) as projection:
        with pytest.raises(LogMoved, match=new.log.address):
            await asyncio.wait_for(Projector(old.log, old.topics, projection).run(asyncio.Event()), SECONDS)
    caplog.clear()
    await old.log.reader({TopicPartition(old.topics.replies, 0): 0})

    # A client that is still connected sends a command before anything forwards it, and one during that.
    sent += ["a/unread", "a/too", "d/late"]
    await old.append(*join_commands(old.record_of(enqueue(job_id)) for job_id in ("a/unread", "a/too")))
    senders: set[str] = set()
    stop = asyncio.Event()
    async with await MovingLog.open(old.log.address) as source:
        forwarding = asyncio.create_task(
            forward_commands(
                source, new.log, new.topics, stop, quiet_seconds=SECONDS, progress=senders.update
            )
        )
        await new.log.create_topics(new.topics.specs(PARTITIONS, REPLY_PARTITIONS))
        async with new.running():
            assert (await old.ask(enqueue("d/late", "a/unread")))["result"] == "Ok"
            await until(lambda: f"Set TIDELOG_LOG={new.log.address}" in caplog.text)
            stop.set()
            await forwarding
            with pytest.raises(LogError, match=f"moved to {new.log.address}"):
                await old.send(enqueue("a/refused"))
    assert senders == {CLIENT_ID}
    steps = [step for partition in range(PARTITIONS) for step in await new.steps(partition)]
    assert sorted(step for step in steps if step.startswith("enqueued")) == sorted(
        f"enqueued {job_id}" for job_id in sent
    )


async def test_a_log_in_use_is_refused_and_the_old_engines_continue(old: House, new: House) -> None:
    await new.log.create_topics(new.topics.specs(PARTITIONS, REPLY_PARTITIONS))
    async with new.running():
        pass
    async with old.running(), await MovingLog.open(old.log.address) as source:
        with pytest.raises(TargetInUse, match="An engine has run on"):
            await move(source, new.log, new.topics)
        assert (await old.ask(enqueue("a/still-here")))["result"] == "Ok"


async def assert_no_engine_can_write(old: House) -> None:
    """`old.log` knows its topics already, as the log of a running engine does."""
    for partition in range(PARTITIONS):
        with pytest.raises(LogMoved):
            await old.log.writer(old.topics.transactional_id(partition))


async def test_the_old_engines_stay_stopped_if_their_pause_is_extended_during_the_switch(
    old: House, new: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_topics(new)
    await old.log.partitions(old.topics.transitions)
    leave = MovingLog.leave

    async def leave_and_extend(source, address, topics, writers, *arguments, **options) -> None:
        await leave(source, address, topics, writers, *arguments, **options)
        await source.stay_paused(writers, seconds=SECONDS)  # it has waited for the lock of the switch

    monkeypatch.setattr(MovingLog, "leave", leave_and_extend)
    async with await MovingLog.open(old.log.address) as source:
        await move(source, new.log, new.topics)
    await assert_no_engine_can_write(old)


async def test_the_brokers_reject_events_of_a_move_that_another_has_overtaken(new: House) -> None:
    await create_topics(new)
    tp = TopicPartition(new.topics.transitions, 0)
    records = [NewRecord(*tp, b"key", b"event")]
    late = await new.log.fenced_producer(new.topics.client_transactional_id("move"))
    await late.append(records, timeout=SECONDS)
    successor = await new.log.fenced_producer(new.topics.client_transactional_id("move"))
    await successor.append(records, timeout=SECONDS)
    for error in (Fenced, LogUnavailable):  # it must not connect again, which would give it the newest epoch
        with pytest.raises(error):
            await late.append(records, timeout=SECONDS)
    await successor.append(records, timeout=SECONDS)
    assert await new.log.end_offset(tp) == 3
