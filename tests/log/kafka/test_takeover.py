"""Taking over a partition while a transaction is open."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from aiokafka import AIOKafkaProducer
from tests.log.conformance.cluster import SECONDS

from tidelog.core.changelog import InputPositions, position_change
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog.log.port import Isolation, Log, NewRecord, TopicPartition
from tidelog.log.topics import Topics
from tidelog.roles.engine.takeover import Term, take_over
from tidelog_events.identity import Partition

pytestmark = pytest.mark.main_path

_COMMITTED = 25


@pytest.fixture
async def state(log: Log, topics: Topics) -> TopicPartition:
    await log.create_topics(topics.specs(1, 1))
    return TopicPartition(topics.state, 0)


@asynccontextmanager
async def hung_producer(
    address: str, transactional_id: str, tp: TopicPartition
) -> AsyncIterator[AIOKafkaProducer]:
    """A producer with an open transaction."""
    producer = AIOKafkaProducer(
        bootstrap_servers=address, transactional_id=transactional_id, transaction_timeout_ms=600_000
    )
    await producer.start()
    await producer.begin_transaction()
    await producer.send_and_wait(tp.topic, b"never seen", key=b"@position", partition=tp.partition)
    yield producer
    async with asyncio.timeout(SECONDS):
        await producer.stop()


async def commit_positions(log: Log, topics: Topics, transactional_id: str) -> None:
    """Append input positions, as an engine does, each in a transaction."""
    producer = await log.producer()
    await producer.append([NewRecord(topics.commands, 0, b"mail", b"{}")] * _COMMITTED, timeout=SECONDS)
    writer = await log.writer(transactional_id)
    for number in range(1, _COMMITTED + 1):
        change = position_change(PartitionState(Partition(0), 1, Retention()), InputPositions(number, 0))
        await writer.append([NewRecord(topics.state, 0, change.key.encode(), change.value)], timeout=SECONDS)


async def taken_over(log: Log, topics: Topics) -> Term:
    async with asyncio.timeout(SECONDS):
        return await take_over(log, topics, Partition(0), 1, Retention())


async def test_a_takeover_aborts_the_open_transaction_of_the_old_engine(
    kafka_address: str, log: Log, topics: Topics, state: TopicPartition
) -> None:
    await commit_positions(log, topics, topics.transactional_id(0))
    async with hung_producer(kafka_address, topics.transactional_id(0), state):
        assert await log.end_offset(state) < await log.end_offset(state, Isolation.UNCOMMITTED)
        term = await taken_over(log, topics)
        assert term.positions.commands == _COMMITTED


async def test_a_takeover_reads_past_the_open_transaction_of_another_producer(
    kafka_address: str, log: Log, topics: Topics, state: TopicPartition
) -> None:
    """The committed end offset is that of the open transaction, so state after it would be missed."""
    async with hung_producer(kafka_address, f"{topics.prefix}-stranger", state) as stranger:
        await commit_positions(log, topics, topics.transactional_id(0))
        assert await log.end_offset(state) == 0
        taking = asyncio.create_task(taken_over(log, topics))
        assert not (await asyncio.wait([taking], timeout=1))[0], (
            "it must wait for the end of that transaction"
        )
        await stranger.abort_transaction()
        term = await taking
        assert term.positions.commands == _COMMITTED
