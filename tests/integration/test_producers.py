"""Other Kafka producers can enqueue jobs, whatever their partitioner and compression."""

import asyncio
import time
from datetime import datetime
from uuid import uuid4

import asyncpg
import pytest
from tests.integration.foreign import CommandSender, TopicReader
from tests.integration.site import PARTITIONS, QUEUES, Site


def assert_ran_once(events: TopicReader, job_id: str, partition: int) -> None:
    """Check the history of a job: each step once, in order and in this partition."""
    events.first(job_id=job_id, type="succeeded")
    events.read_to_end()
    history = events.all(job_id=job_id)
    assert [event["type"] for event in history] == ["enqueued", "leased", "succeeded"]
    assert [event["ordinal"] for event in history] == [0, 1, 2]
    assert {event["partition"] for event in history} == {partition}


@pytest.mark.parametrize("partitioner", ["murmur2_random", "consistent_random"])
def test_commands_are_forwarded_to_their_partition(site: Site, events: TopicReader, partitioner: str) -> None:
    key = uuid4().hex
    command = {"type": "enqueue", "wire_name": "greet", "payload": {"name": "ann"}}
    with CommandSender(site.brokers, site.prefix, partitioner=partitioner) as sender:
        sent = {queue: sender.send({**command, "job_id": f"{queue}/{key}"}, key=queue) for queue in QUEUES}
    decided = {queue: events.first(job_id=f"{queue}/{key}")["partition"] for queue in QUEUES}
    # Kafka's own partitioner is murmur2. With librdkafka's default, some commands have to be forwarded.
    assert (sent == decided) is (partitioner == "murmur2_random")
    for queue, partition in decided.items():
        assert_ran_once(events, f"{queue}/{key}", partition)


def test_a_job_that_is_sent_to_every_partition_exists_once(
    sender: CommandSender, events: TopicReader
) -> None:
    key = uuid4().hex
    command = {"type": "enqueue", "job_id": f"mail/{key}", "wire_name": "greet", "payload": {"name": "ann"}}
    for partition in range(PARTITIONS):
        sender.send({**command, "command_id": f"{key}-{partition}"}, key="mail", partition=partition)
    replies = [sender.replies.first(command_id=f"{key}-{partition}") for partition in range(PARTITIONS)]
    assert sorted(reply["result"] for reply in replies) == ["Duplicate"] * (PARTITIONS - 1) + ["Ok"]
    assert_ran_once(events, f"mail/{key}", replies[0]["partition"])


def test_a_command_without_a_policy_has_that_of_the_handler(
    site: Site, sender: CommandSender, events: TopicReader
) -> None:
    async def enqueue_in_sql() -> str:
        connection = await asyncpg.connect(site.dsn)
        try:
            return await connection.fetchval("SELECT tidelog.enqueue('charge', '{}', queue => 'billing')")
        finally:
            await connection.close()

    reply = sender.request("billing", type="enqueue", queue="billing", wire_name="charge", payload={})
    for job_id in (reply["job_id"], asyncio.run(enqueue_in_sql())):
        assert events.first(job_id=job_id, type="leased")["retry"]["max_attempts"] == 1
        assert events.first(job_id=job_id, type="succeeded")["output"] == 1


def test_expires_in_counts_from_the_time_of_the_record(sender: CommandSender, events: TopicReader) -> None:
    """It may have waited for an engine, and then be forwarded. A time in the future counts as now."""
    now = int(time.time())
    command = {"type": "enqueue", "wire_name": "greet", "payload": {"name": "ann"}, "expires_in": 60}
    for partition in range(PARTITIONS):
        job_id = f"mail/{uuid4().hex}"
        sender.send(
            {**command, "job_id": job_id}, key="mail", partition=partition, timestamp=(now - 61) * 1000
        )
        event = events.first(job_id=job_id)
        assert event["terminal_cause"] == "deadline-passed"
        assert datetime.fromisoformat(event["deadline"]).timestamp() == now - 1
    job_id = f"mail/{uuid4().hex}"
    sender.send({**command, "job_id": job_id}, key="mail", timestamp=(now + 600) * 1000)
    event = events.first(job_id=job_id)
    assert (datetime.fromisoformat(event["deadline"]) - datetime.fromisoformat(event["at"])).seconds == 60


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_commands_may_be_compressed(site: Site, codec: str) -> None:
    """An engine that cannot read a record cannot continue with its partition."""
    with CommandSender(site.brokers, site.prefix, **{"compression.type": codec}) as sender:
        reply = sender.request(
            "audio", type="enqueue", queue="audio", wire_name="greet", payload={"name": "z" * 500}
        )
    assert reply["result"] == "Ok"
