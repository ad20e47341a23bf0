"""Operators delete topics, create them again, and add partitions. No offset is used on another topic."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import TypeVar
from unittest.mock import AsyncMock

import orjson
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions
from aiokafka.protocol.fetch import FetchRequest
from tests.at_work import BOUND, at_work
from tests.log.conformance.cluster import KafkaCluster
from tests.providers.waiting import until
from tests.roles.observer.stage import HASTY, Seen, Stage

from tidelog.admin.doctor.engines import engine_progress
from tidelog.admin.doctor.findings import CheckContext, Health
from tidelog.admin.doctor.topics import check_topics
from tidelog.cli.admin import initialise
from tidelog.core.state.retention import Retention
from tidelog.inspection.origin import ForeignState
from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.port import Log, NewRecord, Record, TopicMismatch, TopicPartition
from tidelog.log.scan import newest_values, scan
from tidelog.log.topics import TopicReplaced, Topics, TopicWatch
from tidelog.observer.bookmarks import followed_topic
from tidelog.roles.engine import Engine
from tidelog.roles.engine.replica import Replica
from tidelog.roles.engine.takeover import take_over
from tidelog.roles.observer.offsets import reset_offsets
from tidelog.roles.projector.projector import AnotherLog, PositionNotInLog, Projector
from tidelog.runtime.roles import require_topics
from tidelog.settings import Settings
from tidelog_events.identity import partition_of
from tidelog_projections.projection import Projection

LONG = pytest.mark.long
T = TypeVar("T")


async def until_answer(ask: Callable[[], Awaitable[T]], holds: Callable[[T], object]) -> None:
    async def has_answer() -> object:
        return holds(await ask())

    await until(has_answer, BOUND)


@dataclass
class Operated:
    """An installation with one partition, and what an operator can do to it."""

    log: Log
    topics: Topics
    admin: AIOKafkaAdminClient
    store: Path

    @asynccontextmanager
    async def engine(self) -> AsyncIterator[asyncio.Task[None]]:
        engine = Engine(self.log, self.topics, store=self.store)
        async with at_work(engine) as task:
            await until(lambda: engine.serving or task.done())
            yield task

    async def refusal(self) -> str:
        with pytest.raises(ForeignState) as refused:
            async with self.engine():
                pass
        return str(refused.value)

    async def append(self, records: list[NewRecord]) -> None:
        producer = await self.log.producer()
        await producer.append(records, timeout=BOUND)
        await producer.close()

    async def send(self, name: str, count: int, topic: str | None = None) -> set[str]:
        job_ids = {f"mail/{name}-{number}" for number in range(count)}
        commands = [{"type": "enqueue", "job_id": job_id, "wire_name": "mail"} for job_id in job_ids]
        await self.append(
            [NewRecord(topic or self.topics.commands, 0, b"mail", orjson.dumps(c)) for c in commands]
        )
        return job_ids

    async def records(self, topic: str) -> list[Record]:
        tp = TopicPartition(topic, 0)
        return [one async for part, _ in scan(self.log, tp, await self.log.end_offset(tp)) for one in part]

    async def wait_for(self, job_ids: set[str]) -> None:
        keys = {job_id.encode() for job_id in job_ids}
        await until_answer(
            lambda: self.records(self.topics.transitions), lambda got: keys <= {r.key for r in got}
        )

    async def recreate(self, topic: str, partitions: int = 1) -> None:
        await self.admin.delete_topics([topic])
        await until_answer(lambda: self.log.topic_ids([topic]), lambda ids: not ids)
        await self.log.create_topics([spec for spec in self.topics.specs(partitions) if spec.name == topic])

    async def add_partitions(self, total: int) -> None:
        await self.admin.create_partitions({name: NewPartitions(total) for name in self.topics.partitioned})
        await until_answer(
            lambda: self.log.describe_topics(self.topics.partitioned),
            lambda found: {topic.partitions for topic in found.values()} == {total},
        )

    async def as_release_0_3(self) -> None:
        """Write the position again, with only the fields of that release."""
        tp = TopicPartition(self.topics.state, 0)
        position = orjson.loads(
            (await newest_values(self.log, tp, await self.log.end_offset(tp)))["@position"]
        )
        old = {
            key: position[key] for key in position.keys() - {"origin", "last_command", "last_link", "terms"}
        }
        await self.append([NewRecord(*tp, b"@position", orjson.dumps(old))])


@pytest.fixture
async def operated(log: Log, topics: Topics, kafka_admin: AIOKafkaAdminClient, tmp_path: Path) -> Operated:
    """An engine has decided five commands and five forwarded ones, and has stopped."""
    await log.create_topics(topics.specs(1, 1))
    operated = Operated(log, topics, kafka_admin, tmp_path)
    async with operated.engine():
        await operated.wait_for(await operated.send("old", 5) | await operated.send("link", 5, topics.links))
    return operated


@pytest.mark.parametrize(
    ("name", "count"),
    [("commands", 20), pytest.param("commands", 2, marks=LONG), pytest.param("links", 20, marks=LONG)],
)
async def test_a_new_input_is_read_from_its_start(
    operated: Operated, name: str, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    topic = getattr(operated.topics, name)
    await operated.recreate(topic)
    accepted = await operated.send("new", count, topic)
    progress = await engine_progress(CheckContext(operated.log, operated.topics, partitions=1), [0])
    assert progress[0].next_offsets[TopicPartition(topic, 0)] == 0  # so `doctor` counts them as pending
    async with operated.engine():
        await operated.wait_for(accepted)
    (error,) = [record.message for record in caplog.records if record.levelno == logging.ERROR]
    assert f"{topic}[0] was deleted and created again" in error


@LONG
async def test_a_running_engine_notices_a_new_input_that_is_already_longer(operated: Operated) -> None:
    async with operated.engine():
        await operated.recreate(operated.topics.commands)
        await operated.wait_for(await operated.send("new", 20))


async def test_state_of_an_earlier_release_opens_and_is_then_protected(operated: Operated) -> None:
    await operated.as_release_0_3()
    async with operated.engine():
        await operated.wait_for(await operated.send("upgraded", 1))
    await operated.recreate(operated.topics.commands)
    accepted = await operated.send("new", 20)
    async with operated.engine():
        await operated.wait_for(accepted)


@LONG
async def test_state_of_an_earlier_release_notices_a_shorter_input(operated: Operated) -> None:
    await operated.as_release_0_3()
    await operated.recreate(operated.topics.commands)
    accepted = await operated.send("new", 2)
    async with operated.engine():
        await operated.wait_for(accepted)


@LONG
async def test_queues_that_an_earlier_release_has_orphaned_are_named(operated: Operated, caplog) -> None:
    await operated.as_release_0_3()
    count = next(count for count in range(2, 9) if partition_of("mail", count))
    await operated.add_partitions(count)
    replica = Replica(operated.log, operated.topics, 0, operated.store)
    term = await take_over(operated.log, operated.topics, 0, count, Retention(), replica)
    await term.close()
    assert "has jobs or settings of the queue mail, which belongs to another partition" in caplog.text


async def test_engines_refuse_a_deleted_state_and_a_copy_of_it(operated: Operated) -> None:
    entries = await operated.records(operated.topics.state)
    await operated.recreate(operated.topics.state)
    assert "is empty" in await operated.refusal()
    (finding,) = await check_topics(CheckContext(operated.log, operated.topics, partitions=1))
    assert (finding.health, "is empty" in finding.message) == (Health.ERROR, True)
    await operated.append([NewRecord(one.topic, 0, one.key, one.value) for one in entries])
    refusal = await operated.refusal()
    assert "is a copy" in refusal
    assert "tidelog restore" in refusal


async def test_doctor_reports_partitions_of_replies_that_the_engines_do_not_know(operated: Operated) -> None:
    context, replies = CheckContext(operated.log, operated.topics, partitions=1), operated.topics.replies
    await operated.admin.create_partitions({replies: NewPartitions(4)})
    await until_answer(
        lambda: operated.log.describe_topics([replies]),
        lambda found: found[replies].partitions == 4 and not found[replies].replicas.leaderless,
    )
    (finding,) = await check_topics(context)
    assert (finding.health, replies in finding.message) == (Health.ERROR, True)
    async with operated.engine():
        await until_answer(lambda: check_topics(context), lambda findings: findings[0].health is Health.OK)


async def test_a_running_engine_notices_that_replies_was_resized(operated: Operated, caplog) -> None:
    log, replies = operated.log, operated.topics.replies
    client = next(name for name in map(str, range(100)) if partition_of(name, 4) == 3)
    command = {"type": "pause_queue", "queue": "mail", "command_id": "after", "reply_to": client}

    async def ask() -> list[bytes | None]:
        await operated.append([NewRecord(operated.topics.commands, 0, b"mail", orjson.dumps(command))])
        tp = TopicPartition(replies, 3)
        return [r.key async for part, _ in scan(log, tp, await log.end_offset(tp)) for r in part]

    async with operated.engine():
        await operated.admin.delete_topics([replies])
        await until_answer(lambda: log.topic_ids([replies]), lambda ids: not ids)
        await log.create_topics(operated.topics.specs(1, 4))
        await until_answer(ask, lambda keys: client.encode() in keys)
    assert f"{replies} has 4 partitions, but had 1" in caplog.text


@pytest.mark.parametrize("is_old", [False, pytest.param(True, marks=LONG)])
async def test_engines_and_doctor_refuse_added_partitions(operated: Operated, is_old: bool) -> None:
    if is_old:
        await operated.as_release_0_3()
    await operated.add_partitions(3)
    assert "Keep TIDELOG_PARTITIONS=1" in await operated.refusal()
    (finding,) = await check_topics(CheckContext(operated.log, operated.topics, partitions=3))
    assert finding.health is Health.ERROR
    assert f"tidelog restore {operated.topics.prefix}" in (finding.advice or "")
    settings = Settings(
        log=operated.log.address, prefix=operated.topics.prefix, partitions=1, store=str(operated.store)
    )
    with pytest.raises(TopicMismatch, match=r"TIDELOG_PARTITIONS must stay .*`tidelog restore`"):
        await initialise(settings)


@pytest.fixture
def watch_clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """It stands still, so that a topic is replaced right after a check of its id."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("tidelog.log.topics.time", clock)
    return clock


@pytest.fixture
def between_fetches(monkeypatch: pytest.MonkeyPatch) -> asyncio.Lock:
    """While a test holds this, no reader sees that a topic is missing or short."""
    lock, send = asyncio.Lock(), BrokerClient.send

    async def send_in_turn(self, node_id, request, **options):
        async with lock if isinstance(request, FetchRequest) else nullcontext():
            return await send(self, node_id, request, **options)

    monkeypatch.setattr(BrokerClient, "send", send_in_turn)
    return lock


async def test_a_read_between_two_checks_is_checked_soon_although_no_record_follows(
    operated: Operated, watch_clock: SimpleNamespace
) -> None:
    log, topic = operated.log, operated.topics.transitions
    watch = TopicWatch(log, await log.topic_ids([topic]))
    await watch.check()
    await operated.recreate(topic)
    await until_answer(lambda: log.topic_ids([topic]), bool)
    await watch.check()
    watch_clock.now += 1
    with pytest.raises(TopicReplaced):
        await watch.check(is_idle=True)


async def test_brokers_without_topic_ids_are_not_asked_for_them_again() -> None:
    log = AsyncMock(Log)
    await TopicWatch(log, {"transitions": ""}).check_now()
    log.topic_ids.assert_not_called()


@LONG
@pytest.mark.usefixtures("watch_clock")
@pytest.mark.parametrize("is_sudden", [False, True])
async def test_a_running_projector_stops_at_a_new_topic(
    operated: Operated, postgres_dsn: str, between_fetches: asyncio.Lock, is_sudden: bool
) -> None:
    """The new topic has valid events with the sequences that follow, at every offset."""
    log, topics = operated.log, operated.topics
    events = await operated.records(topics.transitions)
    end = await log.end_offset(TopicPartition(topics.transitions, 0))
    first = orjson.loads(events[0].value or b"")
    others = [
        first | {"job_id": f"mail/other-{offset}", "sequence": max(offset - end + len(events), 0)}
        for offset in range(end + 5)
    ]
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        projector = Projector(log, topics, projection)
        with pytest.raises((AnotherLog, PositionNotInLog), match="tidelog rebuild"):  # noqa: PT012
            async with at_work(projector) as task:
                await until(lambda: projector.counters.records == len(events))
                async with between_fetches if is_sudden else nullcontext():
                    await operated.recreate(topics.transitions)
                    await operated.append(
                        [NewRecord(topics.transitions, 0, b"mail", orjson.dumps(e)) for e in others]
                    )
                await until(lambda: task.done() or projector.counters.records > len(events))
        assert projector.counters.records == len(events)


@LONG
@pytest.mark.parametrize("projected", [0, 3])
async def test_a_projector_continues_on_a_new_topic_with_the_projected_records_at_their_offsets(
    operated: Operated, postgres_dsn: str, projected: int
) -> None:
    log, topic = operated.log, operated.topics.transitions
    events = [NewRecord(topic, 0, event.key, event.value) for event in await operated.records(topic)]

    async def project_new_topic(records: list[NewRecord]) -> int:
        await operated.recreate(topic)
        await operated.append(records)
        projector = Projector(log, operated.topics, projection)
        async with at_work(projector) as task:
            await until(lambda: task.done() or list(projector.next_offsets.values()) == [len(records)])
        return projector.counters.records

    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        assert await project_new_topic(events[:projected]) == projected
        assert await project_new_topic(events) == len(events) - projected


@LONG
async def test_a_running_engine_stops_when_partitions_are_added(operated: Operated) -> None:
    with pytest.raises(ForeignState, match="created with 1"):  # noqa: PT012  it is raised at the end
        async with operated.engine() as task:
            await operated.add_partitions(3)
            await until(task.done)


@pytest.mark.parametrize("is_running", [False, pytest.param(True, marks=LONG)])
async def test_an_observer_stops_at_a_new_topic_until_it_is_told_where_to_start(
    cluster: KafkaCluster, topics: Topics, kafka_admin: AIOKafkaAdminClient, tmp_path: Path, is_running: bool
) -> None:
    stage, seen = await Stage.build(cluster, topics), Seen()
    log = await cluster.connect()

    async def replace_events() -> None:
        await Operated(log, topics, kafka_admin, tmp_path).recreate(topics.transitions, len(stage.partitions))
        await stage.partitions[0].enqueued(10)

    await stage.partitions[0].enqueued(3)
    async with stage.observing(seen.handler(), settings=HASTY) as observer:
        await until(lambda: len(seen.keys()) == 3)
        (group,) = await log.groups(topics.observer_groups)
        name = group.name.removeprefix(topics.observer_groups)
        await until_answer(lambda: followed_topic(log, topics, name), all)
        if is_running:
            await replace_events()
            await until(lambda: observer.stopped)
    if not is_running:
        await replace_events()
    async with stage.observing(seen.handler(), settings=HASTY) as observer:
        await until(lambda: len(observer.stopped) == len(stage.partitions))
        assert "was deleted and created again" in str(observer.stopped[0])
        assert f"observers seek {name} beginning" in str(observer.stopped[0])
    await reset_offsets(log, topics, name, "beginning")
    async with stage.observing(seen.handler(), settings=HASTY):
        await until(lambda: len(set(seen.keys())) == 13)


@pytest.mark.parametrize("is_aborted", [False, True])
async def test_the_first_transaction_of_an_engine_is_not_taken_for_an_incomplete_copy(
    log: Log, topics: Topics, postgres_dsn: str, is_aborted: bool
) -> None:
    """Another role starts during that transaction, or the engine dies in it and starts again."""
    settings = Settings(log=log.address, postgres=postgres_dsn, prefix=topics.prefix, partitions=2)
    await initialise(settings)
    broker = log.address.removeprefix("kafka://")
    async with AIOKafkaProducer(
        bootstrap_servers=broker, transactional_id=f"{topics.prefix}-first"
    ) as engine:
        await engine.begin_transaction()
        await engine.send_and_wait(topics.state, b"{}", b"@position", partition=0)
        if is_aborted:
            await engine.abort_transaction()
        await require_topics(log, settings)
        await initialise(settings)
