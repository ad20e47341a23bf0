"""Atomic batches over several partitions."""

import asyncio
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaTimeoutError
from tests.at_work import at_work
from tests.log.conformance.cluster import KafkaCluster, read_to_end
from tests.log.kafka.engine_process import queues_for
from tests.providers.waiting import until

from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.log.port import Isolation, Log, TopicPartition
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog_events.codec import decode_transition
from tidelog_events.transitions import Enqueued

QUEUES = queues_for(4)
_BOUND = 60.0


@pytest.fixture
async def log(cluster: KafkaCluster, topics: Topics) -> Log:
    """A log with Tidelog's topics."""
    log = await cluster.connect()
    await log.create_topics(topics.specs(len(QUEUES), 2))
    return log


@pytest.fixture
async def client(log: Log, topics: Topics) -> AsyncIterator[Client]:
    async with Client.open(log, topics) as client:
        yield client


@pytest.fixture
async def engine(cluster: KafkaCluster, log: Log, topics: Topics) -> Engine:  # noqa: ARG001 - creates the topics
    return Engine(await cluster.connect(), topics)


async def enqueued(log: Log, topics: Topics) -> dict[str, int]:
    """The enqueued jobs, each with the number of parents it waits for."""
    found: dict[str, int] = {}
    for partition in range(len(QUEUES)):
        for record in await read_to_end(log, topics.transitions, partition):
            event = decode_transition(record.value)
            if isinstance(event, Enqueued):
                found[event.job_id] = event.parents_remaining
    return found


@pytest.mark.parametrize("atomic", [True, False])
async def test_parents_and_children_in_several_partitions(
    topics: Topics, log: Log, client: Client, engine: Engine, atomic: bool
) -> None:
    parents = [NewJob("x", queue=queue) for queue in QUEUES]
    children = [NewJob("x", queue=queue, parents=[job.job_id for job in parents]) for queue in QUEUES]
    grandchildren = [NewJob("x", queue=queue, parents=[job.job_id for job in children]) for queue in QUEUES]
    jobs = [*grandchildren, *children, *parents]
    enqueueing = asyncio.create_task(client.enqueue_many(jobs, atomic=atomic, timeout=_BOUND))
    await until(lambda: client.pending > 0)  # some commands are in the log before the engine starts
    async with at_work(engine):
        assert await enqueueing == [job.job_id for job in jobs]
    assert await enqueued(log, topics) == {job.job_id: len(job.parents) for job in jobs}


@pytest.mark.parametrize("is_committed", [True, False])
async def test_a_batch_is_enqueued_once_although_the_response_to_its_commit_was_lost(
    topics: Topics,
    log: Log,
    client: Client,
    engine: Engine,
    monkeypatch: pytest.MonkeyPatch,
    is_committed: bool,
) -> None:
    commit = AIOKafkaProducer.commit_transaction
    lost: list[str] = []

    async def lose_first_response(producer: AIOKafkaProducer) -> None:
        name = producer._txn_manager.transactional_id  # noqa: SLF001 - engines commit, too
        is_lost = name == topics.client_transactional_id(client.client_id) and not lost
        if is_committed or not is_lost:
            await commit(producer)
        if is_lost:
            lost.append(name)
            raise KafkaTimeoutError

    monkeypatch.setattr(AIOKafkaProducer, "commit_transaction", lose_first_response)
    jobs = [NewJob("x", queue=queue) for queue in QUEUES]
    async with at_work(engine):
        assert await client.enqueue_many(jobs, atomic=True, timeout=_BOUND) == [job.job_id for job in jobs]

    assert len(lost) == 1
    assert await enqueued(log, topics) == {job.job_id: 0 for job in jobs}
    commands = [await read_to_end(log, topics.commands, partition) for partition in range(len(QUEUES))]
    assert [len(found) for found in commands] == [2 if is_committed else 1] * len(QUEUES)


@asynccontextmanager
async def stopped_before_its_commit(address: str, topics: Topics, key: str) -> AsyncIterator[Process]:
    """A client process in the middle of an atomic batch over all queues."""
    child = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.log.kafka.atomic_child", address, topics.prefix, key, *QUEUES),
        stdout=PIPE,
    )
    try:
        async with asyncio.timeout(_BOUND):
            assert child.stdout is not None
            assert await child.stdout.readline() == b"sent\n"
        yield child
    finally:
        if child.returncode is None:
            child.kill()
        await child.wait()


async def test_a_client_that_crashes_or_hangs_before_its_commit_blocks_others_only_briefly(
    kafka_address: str, topics: Topics, log: Log, client: Client, engine: Engine
) -> None:
    others = [NewJob("x", queue=queue, key="another") for queue in QUEUES]
    async with at_work(engine), stopped_before_its_commit(kafka_address, topics, "suspended") as suspended:
        async with stopped_before_its_commit(kafka_address, topics, "killed"):
            pass
        for partition in range(len(QUEUES)):
            written = TopicPartition(topics.commands, partition)
            assert await log.end_offset(written) < await log.end_offset(written, Isolation.UNCOMMITTED)

        await client.enqueue_many(others, timeout=_BOUND)
        assert await enqueued(log, topics) == {job.job_id: 0 for job in others}

        suspended.send_signal(signal.SIGCONT)
        async with asyncio.timeout(_BOUND):
            assert await suspended.wait() == 0

    ids = [*(job.job_id for job in others), *(f"{queue}/suspended" for queue in QUEUES)]
    assert await enqueued(log, topics) == dict.fromkeys(ids, 0)
