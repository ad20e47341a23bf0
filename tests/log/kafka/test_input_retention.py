"""`commands` and `links` keep accepted work for months, and decided records for a week."""

import time
from dataclasses import replace

import orjson
import pytest
from tests.core.playing import enqueue
from tests.log.conformance.cluster import SECONDS, read_to_end
from tests.log.kafka.settings import set_on_topic
from tests.providers.waiting import until
from tests.roles.engine.house import House

from tidelog.admin.doctor.findings import Health
from tidelog.admin.doctor.topics import judge_topics
from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, TopicPartition
from tidelog.log.topics import KAFKA_TOPICS, NEVER_FLUSH

DAY = 86_400


async def days_kept(log, topics):
    found = await log.describe_topics([topics.commands, topics.links])
    return [topic.retention_seconds and topic.retention_seconds / DAY for topic in found.values()]


async def append_enqueues(log, topic, *days_ago):
    records = [
        NewRecord(
            topic, 0, b"q", orjson.dumps(enqueue(f"q/{days}")), (), round((time.time() - days * DAY) * 1e3)
        )
        for days in days_ago
    ]
    await (await log.producer()).append(records, timeout=SECONDS)


async def test_the_topics_of_earlier_releases_are_kept_longer(log, topics, caplog):
    specs = topics.specs(1, 1)
    await log.create_topics([replace(spec, is_input=False) for spec in specs])
    names = [spec.name for spec in specs]
    (finding,) = judge_topics(specs, await log.describe_topics(names), None)
    assert finding.message.count("retention.ms is 604800000, not 7689600000") == 2

    for _ in range(2):
        assert await log.create_topics(specs) == []
    assert await days_kept(log, topics) == [89, 89]
    assert caplog.text.count("Raised the retention") == 2
    (finding,) = judge_topics(specs, await log.describe_topics(names), None)
    assert finding.health is Health.OK


@pytest.mark.parametrize("days", [30, 90, None])
async def test_a_retention_that_an_operator_has_chosen_holds_for_all_records(
    log, topics, kafka_address, days
):
    await log.create_topics(topics.specs(1, 1))
    set_on_topic(kafka_address, topics.commands, "retention.ms", days * DAY * 1_000 if days else -1)
    await log.create_topics(topics.specs(1, 1))
    assert sorted(await days_kept(log, topics), key=str) == sorted([days, 89.0], key=str)
    await append_enqueues(log, topics.commands, 20)
    await log.trim(TopicPartition(topics.commands, 0), 1, time.time())
    assert len(await read_to_end(log, topics.commands)) == 1


async def test_no_record_is_trimmed_before_it_is_decided(log, topics):
    await log.create_topics(topics.specs(1, 1))
    await append_enqueues(log, topics.commands, 30, 20, 10)
    await log.trim(TopicPartition(topics.commands, 0), 1, time.time())
    assert [record.offset for record in await read_to_end(log, topics.commands)] == [1, 2]


async def test_an_engine_returns_after_a_month_and_deletes_what_it_has_decided(cluster, caplog):
    house = await House.build(cluster)
    log, topics = house.log, house.topics
    house.clock = lambda: round(time.time() * 1e6)
    assert await days_kept(log, topics) == [89, 89]
    await append_enqueues(log, topics.commands, 30, 8, 6)
    await append_enqueues(log, topics.links, 9)

    async def is_trimmed():
        return [
            await log.start_offset(TopicPartition(name, 0)) for name in (topics.commands, topics.links)
        ] == [2, 1]

    async with house.running():
        await until(is_trimmed)
    async with house.running():
        await house.ask(enqueue("q/0", command_id="0"))
        await house.until_step("enqueued q/0")
    assert sorted(await house.steps()) == [f"enqueued q/{days}" for days in (0, 30, 6, 8, 9)]
    assert "lost" not in caplog.text


async def test_an_engine_reports_an_unexpected_error_and_trims_again(cluster, monkeypatch, caplog):
    house = await House.build(cluster)
    house.clock = lambda: round(time.time() * 1e6)
    await append_enqueues(house.log, house.topics.commands, 8)

    async def fail_once(*_):
        patch.undo()
        raise KeyError("unexpected")

    with monkeypatch.context() as patch:
        patch.setattr(type(house.log), "trim", fail_once)
        async with house.running():
            await until(lambda: house.log.start_offset(TopicPartition(house.topics.commands, 0)))
    assert "KeyError: 'unexpected'" in caplog.text


@pytest.mark.long
async def test_several_brokers_trim_tell_their_time_and_need_no_flush(three_brokers, topics, caplog):
    async with await open_log(f"kafka://{three_brokers.address}") as log:
        await log.create_topics(topics.specs(3, 1))
        producer = await log.producer()
        for number in range(3):
            now = await log.server_time(topics.clock_transactional_id(number))
            assert abs(now / 1e6 - time.time()) < SECONDS
            await producer.append([NewRecord(topics.commands, number, None, b"{}")] * 2, timeout=SECONDS)
            tp = TopicPartition(topics.commands, number)
            await log.trim(tp, 1, time.time() + 1)
            assert await log.start_offset(tp) == 1
        await log.create_topics(topics.specs(3, 1))
        coordinators = (await log.describe_topics(KAFKA_TOPICS))["__transaction_state"]
    assert coordinators.replicas.flush_messages == NEVER_FLUSH
    assert "power failure" not in caplog.text
