"""Kafka deletes the offsets of an observer that was off for a week."""

from collections.abc import AsyncIterator
from uuid import uuid4

import pytest
from aiokafka.admin import AIOKafkaAdminClient
from tests.log.conformance.cluster import KafkaCluster
from tests.providers.waiting import until
from tests.roles.observer.stage import PARTITIONS, Seen, Stage

from tidelog.admin.doctor.findings import CheckContext, Health
from tidelog.admin.doctor.readers import check_observers
from tidelog.log.port import TopicSpec
from tidelog.log.topics import Topics
from tidelog.observer.bookmarks import Bookmark, followed_topic, write_bookmark
from tidelog.observer.status import observer_statuses
from tidelog.roles.observer.offsets import delete_offsets, note_first_starts, reset_offsets
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND


@pytest.fixture
async def stage(kafka) -> AsyncIterator[Stage]:
    """An observer has handled one event, and has stopped."""
    cluster = KafkaCluster(kafka.address)
    stage, seen = await Stage.build(cluster, Topics(f"test-{uuid4().hex}")), Seen()
    async with stage.observing(seen.handler(), start="now"):
        await stage.partitions[0].enqueued(1)
        await until(lambda: len(seen) == 1)
    yield stage
    await cluster.close()


async def expire(stage: Stage) -> None:
    await stage.log.delete_group(stage.topics.observer_group("watch"))


async def test_it_resumes_at_its_bookmark(stage: Stage) -> None:
    await stage.partitions[0].enqueued(2)
    await stage.partitions[1].enqueued(1)
    await expire(stage)
    seen = Seen()
    async with stage.observing(seen.handler(), start="now"):
        await stage.partitions[0].enqueued(1)
        await until(lambda: len(seen) == 4)
    assert sorted(seen.keys()) == ["0-1", "0-2", "0-3", "1-0"]


async def test_it_resumes_where_an_operator_has_moved_it(stage: Stage) -> None:
    await stage.partitions[0].enqueued(2)
    await reset_offsets(stage.log, stage.topics, "watch", "now")
    await stage.partitions[0].enqueued(1)
    await expire(stage)
    seen = Seen()
    async with stage.observing(seen.handler(), start="beginning"):
        await until(lambda: len(seen) == 1)
    assert seen.keys() == ["0-3"]


async def test_a_forgotten_observer_is_new(stage: Stage) -> None:
    await stage.partitions[0].enqueued(2)
    await delete_offsets(stage.log, stage.topics, "watch")
    seen = Seen()
    async with stage.observing(seen.handler(), start="now"):
        await stage.partitions[0].enqueued(1)
        await until(lambda: len(seen) == 1)
    assert seen.keys() == ["0-3"]


async def test_a_worker_that_starts_after_the_expiry_does_not_move_it(stage: Stage) -> None:
    await stage.partitions[0].enqueued(1)
    await expire(stage)
    await note_first_starts(stage.log, stage.topics, ["watch"])
    seen = Seen()
    async with stage.observing(seen.handler(), start="now"):
        await until(lambda: len(seen) == 1)
    assert seen.keys() == ["0-1"]


async def test_a_start_that_a_worker_has_noted_long_ago_does_not_count(stage: Stage) -> None:
    await delete_offsets(stage.log, stage.topics, "watch")
    long_ago = int(wall_clock()) - 8 * 86_400 * SECOND
    await write_bookmark(stage.log, stage.topics, "watch", Bookmark(first_offsets={0: 0}, first_at=long_ago))
    await note_first_starts(stage.log, stage.topics, ["watch"])
    await stage.partitions[0].enqueued(1)
    seen = Seen()
    async with stage.observing(seen.handler(), start="now"):
        await stage.partitions[0].enqueued(1)
        await until(lambda: len(seen) == 1)
    assert seen.keys() == ["0-2"]


async def observer_errors(stage: Stage) -> list[str]:
    later = wall_clock() + 120 * SECOND
    findings = await check_observers(CheckContext(stage.log, stage.topics, PARTITIONS, clock=lambda: later))
    return [finding.title for finding in findings if finding.health is Health.ERROR]


async def test_doctor_still_fails_for_its_backlog_until_an_operator_skips_that(stage: Stage) -> None:
    await stage.partitions[0].enqueued(1)
    await expire(stage)
    assert await observer_errors(stage) == ["The observer watch does not run"]
    await reset_offsets(stage.log, stage.topics, "watch", "now")
    assert await observer_errors(stage) == []


async def test_the_bookmark_of_a_replaced_topic_does_not_count_and_doctor_fails(stage: Stage, kafka) -> None:
    name = stage.topics.transitions
    async with stage.observing(Seen().handler(), start="now"):
        await until(lambda: followed(stage))
    admin = AIOKafkaAdminClient(bootstrap_servers=kafka.address)
    await admin.start()
    await admin.delete_topics([name])
    await admin.close()

    async def is_created_again() -> bool:
        return bool(await stage.log.create_topics([TopicSpec(name, PARTITIONS)]))

    await until(is_created_again, pause=0.2)
    await stage.partitions[0].enqueued(3)
    assert (await observer_statuses(stage.log, stage.topics))[0].positions[0].next_offset == 0
    async with stage.observing(Seen().handler(), start="now"):
        await until(lambda: observer_errors(stage), pause=0.2)
    assert await observer_errors(stage) == ["watch is stopped"]
    [status] = await observer_statuses(stage.log, stage.topics)
    assert status.positions[0].next_offset == 0


async def followed(stage: Stage) -> bool:
    return all(await followed_topic(stage.log, stage.topics, "watch"))
