"""Topics get safe settings, whatever the cluster's defaults, and `doctor` compares them."""

import asyncio
from itertools import count
from pathlib import Path

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.errors import KafkaTimeoutError
from aiokafka.protocol.admin import DescribeConfigsRequest
from tests.providers.waiting import until

from tidelog.admin.doctor.findings import Health
from tidelog.admin.doctor.topics import judge_topics
from tidelog.log.address import open_log
from tidelog.log.kafka import admin
from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.port import Cleanup, Log, LogError, LogUnavailable, TopicSpec
from tidelog.log.topics import Topics

_SET_ON_THE_TOPIC = 1
_COMMON = {
    "flush.messages": "1",
    "min.insync.replicas": "1",
    "max.message.bytes": "1048588",
    "unclean.leader.election.enable": "false",
}


async def own_settings(kafka_admin: AIOKafkaAdminClient, topic: str) -> dict[str, str]:
    """The settings that a topic does not inherit from the cluster."""
    (response,) = await kafka_admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, topic)])
    return {entry[0]: entry[1] for entry in response.resources[0][4] if entry[3] == _SET_ON_THE_TOPIC}


async def test_topics_inherit_no_setting_that_could_lose_records(
    log: Log, topics: Topics, kafka_admin: AIOKafkaAdminClient
) -> None:
    await log.create_topics(topics.specs(1, 1))
    deleting = _COMMON | {"cleanup.policy": "delete", "retention.bytes": "-1"}
    assert await own_settings(kafka_admin, topics.transitions) == deleting | {"retention.ms": "-1"}
    assert await own_settings(kafka_admin, topics.commands) == deleting | {
        "retention.ms": "7689600000",
        "segment.ms": "151200000",
    }
    assert await own_settings(kafka_admin, topics.replies) == deleting | {
        "retention.ms": "3600000",
        "segment.ms": "900000",
    }
    assert await own_settings(kafka_admin, topics.state) == _COMMON | {
        "cleanup.policy": "compact",
        "delete.retention.ms": "86400000",
        "segment.bytes": "67108864",
    }


async def test_only_the_settings_that_a_cluster_refuses_are_left_out(
    log: Log,
    topics: Topics,
    kafka_admin: AIOKafkaAdminClient,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The broker refuses these values as a managed service refuses the settings."""
    usual, refused = admin.topic_configs, {"segment.bytes": "1", "min.insync.replicas": "0"}
    monkeypatch.setattr(admin, "topic_configs", lambda *given: usual(*given) | refused)
    spec = TopicSpec(topics.state, 1, Cleanup.COMPACT)
    assert await log.create_topics([spec]) == [topics.state]
    assert (await own_settings(kafka_admin, topics.state)).keys() == usual(spec, 1, 1).keys() - refused.keys()
    assert "refuses the topic settings min.insync.replicas, segment.bytes," in caplog.text

    refused["retention.ms"] = "-2"  # the cluster's own retention would delete the history
    with pytest.raises(LogError, match=r"could not create the topic.*retention\.ms"):
        await log.create_topics([TopicSpec(topics.transitions, 1)])


async def test_doctor_gives_the_remedy_for_unsafe_settings_of_existing_topics(
    log: Log, topics: Topics, kafka_admin: AIOKafkaAdminClient
) -> None:
    specs = [TopicSpec(topics.transitions, 1), TopicSpec(topics.state, 1, Cleanup.COMPACT)]
    unsafe = {
        "retention.bytes": "1000",
        "delete.retention.ms": "60000",
        "unclean.leader.election.enable": "true",
    }
    await kafka_admin.create_topics(
        [NewTopic(s.name, 1, 1, topic_configs=unsafe | {"cleanup.policy": s.cleanup.value}) for s in specs]
    )
    await log.create_topics(specs)  # waits for their leaders
    size, tombstones, election, flush = judge_topics(
        specs, await log.describe_topics([s.name for s in specs]), (1, 1)
    )
    assert size.message == f"{topics.transitions}: retention.bytes is 1000, not -1"
    assert tombstones.message == f"{topics.state}: delete.retention.ms is 60000, not 86400000"
    assert election.message.count("unclean.leader.election.enable is true, not false") == 2
    assert "--add-config retention.bytes=-1`" in size.advice
    assert "--add-config delete.retention.ms=86400000`" in tombstones.advice
    assert "--add-config unclean.leader.election.enable=false`" in election.advice
    assert (flush.health, flush.message.count("flush.messages is unlimited, not 1")) == (Health.WARNING, 2)
    assert "--add-config flush.messages=1`" in flush.advice


def test_topics_with_several_replicas_leave_the_flush_to_the_broker() -> None:
    for spec in Topics().specs():
        assert "flush.messages" not in admin.topic_configs(spec, 2, 1)


@pytest.mark.slow
async def test_doctor_accepts_a_topic_whose_broker_flushes(own_kafka, topics: Topics) -> None:
    spec = TopicSpec(topics.transitions, 1)
    kafka_admin = AIOKafkaAdminClient(bootstrap_servers=own_kafka.address)
    await kafka_admin.start()
    try:
        await kafka_admin.create_topics([NewTopic(spec.name, 1, 1)])
        async with await open_log(f"kafka://{own_kafka.address}") as log:
            await log.create_topics([spec])  # waits for its leader

            async def is_accepted() -> bool:
                (finding,) = judge_topics([spec], await log.describe_topics([spec.name]), None)
                return finding.health is Health.OK

            assert not await is_accepted()
            flush = {"log.flush.interval.messages": "1"}
            await kafka_admin.alter_configs([ConfigResource(ConfigResourceType.BROKER, "1", flush)])
            await until(is_accepted)
            await kafka_admin.alter_configs([ConfigResource(ConfigResourceType.BROKER, "1", {})])
    finally:
        await kafka_admin.close()


async def test_a_broker_may_lack_topic_settings(
    log: Log, topics: Topics, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = BrokerClient.send

    async def send_and_drop_settings(client, node_id, request, **options):
        response = await send(client, node_id, request, **options)
        if isinstance(request, DescribeConfigsRequest):
            for *_, entries in response.resources:
                entries[:] = [entry for entry in entries if entry[0] == "cleanup.policy"]
        return response

    monkeypatch.setattr(BrokerClient, "send", send_and_drop_settings)
    specs = [TopicSpec(topics.commands, 1, retention_seconds=60), TopicSpec(topics.state, 1, Cleanup.COMPACT)]
    await log.create_topics(specs)
    (finding,) = judge_topics(specs, await log.describe_topics([spec.name for spec in specs]), (1, 2))
    assert finding.health is Health.OK


async def test_new_partitions_may_take_longer_than_a_request(log, topics, monkeypatch) -> None:
    end_offsets, timeouts = AIOKafkaConsumer.end_offsets, iter(range(2))

    async def of_busy_broker(consumer, partitions):
        if next(timeouts, None) is not None:
            await asyncio.sleep(0.01)
            raise KafkaTimeoutError
        return await end_offsets(consumer, partitions)

    monkeypatch.setattr(AIOKafkaConsumer, "end_offsets", of_busy_broker)
    assert await log.create_topics([TopicSpec(topics.commands, 2)]) == [topics.commands]
    timeouts = count()
    monkeypatch.setattr("tidelog.log.kafka.reader._LEADERS_SECONDS", 0.1)
    with pytest.raises(LogUnavailable, match="has the topics, but not all of their 2 partitions"):
        await log.create_topics([TopicSpec(topics.links, 2)])


@pytest.fixture
async def vanishing_replies(log, topics, kafka_admin, monkeypatch) -> None:
    """Creates `replies` and `links`, and deletes `replies` just before the next request for settings."""
    await log.create_topics([TopicSpec(topics.replies, 1), TopicSpec(topics.links, 1)])
    ask_any = BrokerClient.ask_any

    async def delete_first(client, request):
        if isinstance(request, DescribeConfigsRequest):
            monkeypatch.setattr(BrokerClient, "ask_any", ask_any)
            await kafka_admin.delete_topics([topics.replies])
            while topics.replies in await kafka_admin.list_topics():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        return await ask_any(client, request)

    monkeypatch.setattr(BrokerClient, "ask_any", delete_first)


@pytest.mark.usefixtures("vanishing_replies")
async def test_a_topic_that_is_deleted_while_it_is_described_is_left_out(log: Log, topics: Topics) -> None:
    assert list(await log.describe_topics([topics.replies, topics.links])) == [topics.links]


@pytest.mark.usefixtures("vanishing_replies")
async def test_a_topic_that_is_deleted_while_it_is_compared_is_created(log: Log, topics: Topics) -> None:
    specs = [TopicSpec(topics.replies, 1), TopicSpec(topics.links, 1)]
    assert await log.create_topics(specs) == [topics.replies]


def test_the_manual_lists_the_topics_that_init_creates() -> None:
    page = (Path(__file__).parents[3] / "docs/managed-kafka.md").read_text(encoding="utf-8")
    for spec in Topics().specs():
        configs = admin.topic_configs(admin.on_kafka(spec), 3, 2)
        cells = (
            f"`{spec.name}` | {spec.partitions} | `{spec.cleanup.value}` | {configs.get('retention.ms', '')}"
        )
        assert f"| {cells.strip()} |" in page
