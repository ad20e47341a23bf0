"""A single broker with Kafka's own default for flushing loses its power during a transaction."""

import asyncio
import os
import re
import shlex
import subprocess
from contextlib import asynccontextmanager

import pytest
from aiokafka import AIOKafkaProducer
from confluent_kafka.admin import AdminClient, ConfigResource
from tests.log.conformance.cluster import SECONDS, read_to_end
from tests.log.kafka.settings import set_on_topic
from tests.log.kafka.test_lost_markers import end_transactions
from tests.providers import kafka_jars
from tests.providers.waiting import until

from tidelog.admin.doctor.findings import CheckContext, Health
from tidelog.admin.doctor.topics import check_topics
from tidelog.admin.doctor.transactions import with_open
from tidelog.log.address import open_log
from tidelog.log.kafka.connection import stop
from tidelog.log.port import NewRecord
from tidelog.log.topics import KAFKA_TOPICS


def flush_of(address, names):
    admin = AdminClient({"bootstrap.servers": address})
    asked = admin.describe_configs([ConfigResource("topic", name) for name in names])
    return {topic.name: answer.result(SECONDS)["flush.messages"].value for topic, answer in asked.items()}


@asynccontextmanager
async def power_fails_after(broker, topics):
    """Each topic that does not flush loses what the block has written, as if that was still in memory."""
    flushes = flush_of(broker.address, [*KAFKA_TOPICS, *topics.partitioned])
    unflushed = [name for name, flush in flushes.items() if flush != "1"]
    files = [file for name in unflushed for file in broker.log_file.parent.glob(f"data/{name}-*/*.log")]
    on_disk = {file: file.stat().st_size for file in files}
    yield
    broker.kill()
    for file, size in on_disk.items():
        os.truncate(file, size)
    await asyncio.to_thread(broker.start)


async def fail_during_a_transaction(broker, topics):
    """Afterwards, the successor of its engine has started, and a client has sent a command."""
    producer = AIOKafkaProducer(bootstrap_servers=broker.address, transactional_id=topics.transactional_id(0))
    await producer.start()
    async with power_fails_after(broker, topics):
        await producer.begin_transaction()
        await producer.send_and_wait(topics.links, b"open", partition=0)
        await stop(producer, seconds=0)
    log = await open_log(f"kafka://{broker.address}")
    await log.create_topics(topics.specs(1, 1))  # waits for their leaders
    await log.writer(topics.transactional_id(0))
    await (await log.producer()).append([NewRecord(topics.links, 0, None, b"later")], timeout=SECONDS)
    return log


async def test_the_topics_of_the_coordinators_flush_as_ours_do(log, topics, kafka_address):
    await log.create_topics(topics.specs(1, 1))
    assert flush_of(kafka_address, KAFKA_TOPICS) == dict.fromkeys(KAFKA_TOPICS, "1")


@pytest.mark.long
async def test_the_open_transaction_ends(broker, topics):
    async with await open_log(f"kafka://{broker.address}") as log:
        await log.create_topics(topics.specs(1, 1))
    async with await fail_during_a_transaction(broker, topics) as log:
        assert await log.open_transactions(topics.partitioned, 10) == []
        assert [record.value for record in await read_to_end(log, topics.links)] == [b"later"]


@pytest.mark.long
async def test_an_operator_who_has_chosen_not_to_flush_gets_advice_that_helps(broker, topics, tmp_path):
    async with await open_log(f"kafka://{broker.address}") as log:
        await log.create_topics(topics.specs(1, 1))
        set_on_topic(broker.address, "__transaction_state", "flush.messages", 100_000)
        await log.create_topics(topics.specs(1, 1))
        *_, risk = await check_topics(CheckContext(log, topics, 1))
    assert (risk.health, risk.message.split()[0]) == (Health.WARNING, "__transaction_state")
    assert "--add-config flush.messages=1`" in risk.advice

    async with await fail_during_a_transaction(broker, topics) as log:
        (finding,) = with_open("lag", await log.open_transactions(topics.partitioned, 1), [])
        assert finding.health is Health.ERROR
        assert "Run `tidelog end-transactions`" in finding.advice
        code, output = await end_transactions(topics, tmp_path, log=f"kafka://{broker.address}")
        assert (code, "its outcome is unknown" in output) == (1, True), output
        command = re.search(r"`kafka-transactions.sh (.*?)`", output)[1]
        tool = [
            kafka_jars.java(),
            "-cp",
            f"{kafka_jars.jars()}/*",
            "org.apache.kafka.tools.TransactionsCommand",
        ]
        arguments = shlex.split(command.replace("BROKER", broker.address))
        await asyncio.to_thread(subprocess.run, [*tool, *arguments], check=True)

        async def has_ended():
            return not await log.open_transactions(topics.partitioned, 0)

        await until(has_ended)
        assert [record.value for record in await read_to_end(log, topics.links)] == [b"later"]
