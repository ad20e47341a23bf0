"""A stream processor writes in a transaction that stays open. Nothing behind it can be read."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import IncompatibleBrokerVersion
from tests.admin.doctor.local import QUEUES, LocalInstallation, of, problems
from tests.explain.why.session import session_of
from tests.metrics.test_engine import value
from tests.providers.waiting import until

from tidelog.admin.doctor.engines import partition_statuses
from tidelog.admin.doctor.findings import CheckContext, Health
from tidelog.inspection import transactions
from tidelog.inspection.transactions import TransactionWatch, describe_open
from tidelog.log.address import open_log
from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.port import NewRecord, OpenTransaction, TopicPartition
from tidelog.metrics.definitions import COMMANDS_BEHIND
from tidelog.metrics.serving import counting_unread, reading
from tidelog.observer.status import observer_statuses
from tidelog.roles.engine.metrics import read_transactions
from tidelog.roles.observer.offsets import set_offsets
from tidelog.util.clock import wall_clock
from tidelog.util.together import meanwhile
from tidelog_events.instants import SECOND
from tidelog_events.states import JobState


@asynccontextmanager
async def held(address: str, name: str, *tps: tuple[str, int]) -> AsyncIterator[None]:
    """Keep a transaction open. As in a stream processor, its records have the times of old input."""
    options = {"transactional_id": name, "transaction_timeout_ms": 120_000}
    async with AIOKafkaProducer(bootstrap_servers=address, **options) as producer:
        await producer.begin_transaction()
        for topic, partition in tps:
            long_ago = round(1_000 * (time.time() - 1_800))
            await producer.send_and_wait(topic, b"{}", b"key", partition, long_ago)
        yield
        await producer.abort_transaction()


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "LONG_SECONDS", 0.3)
    monkeypatch.setattr("tidelog.explain.why.asking._OPEN_SECONDS", 0.3)


@pytest.mark.usefixtures("impatient")
async def test_doctor_and_why_name_it_and_advise_no_worker(kafka, on_kafka: LocalInstallation) -> None:
    topics, name = on_kafka.topics, f"{on_kafka.topics.prefix}-`tidelog purge`"
    async with session_of(on_kafka) as session:
        job_id, other = [await session.client.enqueue("work", queue=queue) for queue in QUEUES[:2]]
        for each in job_id, other:
            await session.until(each, JobState.SCHEDULED)
        async with held(kafka.address, name, (topics.commands, 0)):
            await session.send(QUEUES[0], "claim", "worker-1", queue=QUEUES[0])  # no engine can read it
            later = replace(on_kafka, clock=lambda: wall_clock() + 15 * SECOND)
            findings = await later.examine("lag", "queues", "projection")
            [reason] = (await session.why(job_id)).reasons
            assert await session.codes(other) == ["no_worker"]
            context = CheckContext(session.log, topics, len(QUEUES))
            assert [each.pending for each in await partition_statuses(context)] == [2, 0, 0]

    [lag], [queues, unserved] = of(findings, "lag"), of(findings, "queues")
    assert unserved.queue == QUEUES[1]
    assert (lag.health, queues.health) == (Health.WARNING, Health.WARNING)
    assert not problems(of(findings, "projection"))
    for text in lag.message, queues.message, reason.sentence:
        assert f"records of {topics.commands}[0]. It has been open" in text
        assert f'the transactional id "{topics.prefix}-\'tidelog purge`"' in text
    assert (reason.code, reason.details["topic"]) == ("open_transaction", on_kafka.topics.commands)
    assert 0.3 <= reason.details["seconds"] < 1_800


@pytest.mark.parametrize(
    ("name", "age", "waited", "health"),
    [
        ("flink", 59, 300, Health.WARNING),
        ("flink", 60, 15, Health.ERROR),
        (None, 10, 15, Health.WARNING),
        (None, 10, 300, Health.ERROR),
    ],
)
async def test_it_is_an_error_after_a_minute_even_if_the_brokers_hide_its_age(
    on_kafka: LocalInstallation, monkeypatch, name, age, waited, health
) -> None:
    async def open_transactions(*_):
        return [OpenTransaction(TopicPartition(on_kafka.topics.commands, 0), 0, age, transactional_id=name)]

    async with session_of(on_kafka) as session:
        await session.until(await session.client.enqueue("work", queue=QUEUES[0]), JobState.SCHEDULED)
        monkeypatch.setattr(type(session.log), "open_transactions", open_transactions)
        later = replace(on_kafka, clock=lambda: wall_clock() + waited * SECOND)
        [finding] = await later.examine("queues")
    assert (finding.title, finding.health) == ("A transaction stays open", health)


async def test_concurrent_lookups_on_a_new_connection_all_name_the_producer(kafka, on_kafka) -> None:
    await on_kafka.initialise()
    topic, name = on_kafka.topics.commands, on_kafka.topics.prefix
    async with (
        held(kafka.address, name, (topic, 0), (topic, 1)),
        await open_log(f"kafka://{kafka.address}") as log,
    ):
        assert [each.transactional_id for each in await log.open_transactions([topic], 0)] == [name, name]


@pytest.mark.usefixtures("impatient")
async def test_it_is_found_on_every_topic(kafka, on_kafka: LocalInstallation) -> None:
    await on_kafka.initialise()
    topics = on_kafka.topics
    names = [spec.name for spec in topics.specs()]
    async with await on_kafka.connect() as log:
        await set_offsets(log, topics, "watch", {0: 0, 1: 0, 2: 0})
        async with held(kafka.address, topics.prefix, *((name, 0) for name in names[:-1])):
            [status] = await observer_statuses(log, topics)
            assert status.events == 1
            async with held(kafka.address, f"{topics.prefix}-2", (names[-1], 0)):
                lag, projection = await on_kafka.examine("lag", "projection")
                found = await log.open_transactions([*names, "missing"], 0)
    assert {each.tp for each in found} == {(name, 0) for name in names}
    assert " and 2 more. " in lag.message
    assert f"records of {topics.transitions}[0]. " in projection.message


async def test_the_engine_logs_and_measures_it_even_if_the_brokers_tell_nothing(
    kafka, on_kafka: LocalInstallation, caplog, monkeypatch
) -> None:
    send = BrokerClient.send

    async def without_describe_producers(self, node_id, request, **options):
        if request.API_KEY == 61:
            raise IncompatibleBrokerVersion
        return await send(self, node_id, request, **options)

    monkeypatch.setattr(BrokerClient, "send", without_describe_producers)
    await on_kafka.initialise()
    tp = TopicPartition(on_kafka.topics.commands, 1)
    async with await on_kafka.connect() as log:
        watch = TransactionWatch(log, on_kafka.topics, 0.1)
        async with meanwhile(watch.run()):
            async with held(kafka.address, on_kafka.topics.prefix, tp):
                await until(lambda: any(each.seconds > 1 for each in watch.found))
                async with counting_unread(COMMANDS_BEHIND, log, on_kafka.topics, lambda: {tp: 0}):
                    await until(lambda: value("engine_commands_behind") is not None)
                    assert value("engine_commands_behind") == 1
                with reading(lambda: read_transactions(watch)):
                    labels = {"topic": tp.topic, "partition": "1"}
                    assert await asyncio.to_thread(value, "open_transaction_seconds", **labels) > 1
                assert describe_open(watch.found).endswith("a producer that the brokers do not name")
            await until(lambda: not watch.found)
    [warning] = [
        each for each in caplog.records if each.levelno == logging.WARNING and tp.topic in each.message
    ]
    assert f"an open transaction holds back all later records of {tp.topic}[1]" in warning.message


async def test_transactions_that_overlap_all_the_time_are_not_reported(on_kafka: LocalInstallation) -> None:
    await on_kafka.initialise()
    topics = on_kafka.topics
    async with await on_kafka.connect() as log:
        writers = [await log.writer(f"{topics.prefix}-{number}") for number in range(3)]

        async def write(writer) -> None:
            for _ in range(50):
                await writer.append([NewRecord(topics.replies, 0, b"key", b"{}")], timeout=30)

        writing = asyncio.gather(*map(write, writers))
        while not writing.done():
            assert await log.open_transactions([topics.replies], transactions.LONG_SECONDS) == []
        await writing
