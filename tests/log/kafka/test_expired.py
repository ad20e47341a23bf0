"""Continuing after retention has deleted the last transactions with their markers."""

import logging
from collections.abc import Awaitable, Callable

import orjson
import pytest
from aiokafka import AIOKafkaProducer
from tests.at_work import at_work
from tests.log.conformance.cluster import SECONDS, KafkaCluster, append, record
from tests.projections.story import Story, records_of
from tests.providers.waiting import until

from tidelog.core.state.retention import Retention
from tidelog.inspection.lag import committed_lags
from tidelog.log.port import Isolation, Log, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog.roles.engine.takeover import take_over
from tidelog.roles.projector import Projector
from tidelog_events.identity import Partition
from tidelog_projections.projection import Projection


async def abort_transaction(address: str, log: Log, tp: TopicPartition) -> int:
    """Abort a transaction, like a client that disconnects in the middle of an atomic batch.

    Returns the offset after its marker, which the broker writes a moment later.
    """
    end = await log.end_offset(tp, Isolation.UNCOMMITTED) + 2
    producer = AIOKafkaProducer(bootstrap_servers=address, transactional_id=f"{tp.topic}-aborts")
    await producer.start()
    await producer.begin_transaction()
    await producer.send_and_wait(tp.topic, b"never seen", partition=tp.partition)
    await producer.abort_transaction()
    await producer.stop()
    await until_read_to(lambda: log.end_offset(tp, Isolation.UNCOMMITTED), end)
    return end


async def until_read_to(position: Callable[[], Awaitable[int]], end: int) -> None:
    async def has_read() -> bool:
        return await position() >= end

    await until(has_read, SECONDS)


async def test_an_engine_saves_its_position_after_an_aborted_transaction(
    kafka_address: str, cluster: KafkaCluster, log: Log, topics: Topics, caplog: pytest.LogCaptureFixture
) -> None:
    await log.create_topics(topics.specs(1, 1))
    commands, state = TopicPartition(topics.commands, 0), TopicPartition(topics.state, 0)

    async def saved() -> int:
        newest = await newest_records(log, [state], timeout=SECONDS, key=b"@position")
        return int(orjson.loads(newest[state].value or b"")["commands"]) if newest else 0

    async with at_work(Engine(await cluster.connect(), topics)):
        end = await abort_transaction(kafka_address, log, commands)
        await until_read_to(saved, end)
    await cluster.expire(topics.commands)
    term = await take_over(log, topics, Partition(0), 1, Retention())
    assert term.positions.commands == end
    errors = [record.message for record in caplog.records if record.levelno >= logging.ERROR]
    assert [error for error in errors if "GroupCoordinatorNotAvailable" not in error] == [], "a new broker"


async def test_a_projector_saves_its_position_after_an_aborted_transaction(
    kafka_address: str, cluster: KafkaCluster, log: Log, topics: Topics, postgres_dsn: str
) -> None:
    await log.create_topics(topics.specs(1, 1))
    transitions = TopicPartition(topics.transitions, 0)
    story = Story()
    story.enqueue("default/a")
    await append(log, *records_of(story.events, topics))
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:

        async def saved() -> int:
            position = (await projection.positions()).get(Partition(0))
            return 0 if position is None else position.next_offset

        async with at_work(Projector(await cluster.connect(), topics, projection)):
            await until_read_to(saved, 1)
            end = await abort_transaction(kafka_address, log, transitions)
            await until_read_to(saved, end)
        await cluster.expire(topics.transitions)
        projector = Projector(await cluster.connect(), topics, projection)
        async with at_work(projector):
            story.enqueue("default/b")
            await append(log, *records_of(story.events[1:], topics))
            await until_read_to(saved, end + 1)
        assert projector.stopped == {}


async def test_a_group_that_committed_before_the_last_marker_has_no_lag(
    cluster: KafkaCluster, log: Log
) -> None:
    """Faust commits the offset after the last record, which is that of the marker."""
    topic = await cluster.new_topic()
    tp = TopicPartition(topic, 0)
    writer = await log.writer(f"{topic}-writer")
    await writer.append([record(topic, "a")], timeout=SECONDS)
    await cluster.expire(topic)
    assert await log.start_offset(tp) == 2
    left = (await committed_lags(log, {tp: 1}, {})).get(tp)
    assert left is not None
    assert left.events == 0
    assert await committed_lags(log, {tp: 0}, {}) == {}
