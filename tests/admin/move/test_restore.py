"""Restores from mirrors whose topics end at different moments, and from topics with added partitions."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any, TypeAlias
from uuid import uuid4

import orjson
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions, NewTopic
from tests.at_work import BOUND, at_work
from tests.cli.running import Installation
from tests.inspection.test_replaced_topics import until_answer
from tests.log.kafka.refuser import Api, Code, Refuser
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker

from tidelog.admin.move.copying import records_of
from tidelog.admin.move.cut import Placement, RestoreRefused
from tidelog.admin.move.restore import Restore, RestoreReport
from tidelog.admin.move.target import CopyTarget, TargetInUse, copy_lock
from tidelog.log.address import open_log
from tidelog.log.port import Log, NewRecord, Record, TopicPartition
from tidelog.log.topics import Topics, letters_partition
from tidelog.observer.dead_letters import DeadLetter, open_letters
from tidelog.roles.engine import Engine
from tidelog.roles.observer.offsets import set_offsets
from tidelog.roles.projector import rebuild
from tidelog_events.identity import partition_of
from tidelog_events.instants import SECOND, Instant, format_instant, parse_instant
from tidelog_projections.projection import Projection
from tidelog_projections.read import lost_jobs

INPUTS = ("commands", "links")
NAMES = (*INPUTS, "transitions", "state")
Moment: TypeAlias = dict[tuple[str, int], list[Record]]
"""The committed records of each partition."""


def enqueue(job_id: str, **more: object) -> dict[str, object]:
    return {"type": "enqueue", "job_id": job_id, "wire_name": "work", **more}


@dataclass
class Site:
    """Two partitions: the queue `work` is in the first, `far` in the second."""

    address: str
    log: Log
    tables: Projection
    old: Topics = field(default_factory=lambda: Topics(f"old-{uuid4().hex}"))
    mirror: Topics = field(default_factory=lambda: Topics(f"mirror-{uuid4().hex}"))
    new: Topics = field(default_factory=lambda: Topics(f"new-{uuid4().hex}"))
    moments: dict[str, Moment] = field(default_factory=dict)

    async def append(self, *records: NewRecord) -> None:
        producer = await self.log.producer()
        await producer.append(records, timeout=BOUND)
        await producer.close()

    async def send(self, topics: Topics, queue: str, command: object, partitions: int = 2) -> None:
        partition = partition_of(queue, partitions)
        await self.append(NewRecord(topics.commands, partition, queue.encode(), orjson.dumps(command)))

    async def read(self, topic: str, partition: int) -> list[Record]:
        return [record async for record in records_of(self.log, TopicPartition(topic, partition))]

    async def events(self, topics: Topics) -> list[dict[str, Any]]:
        records = [*await self.read(topics.transitions, 0), *await self.read(topics.transitions, 1)]
        return [orjson.loads(record.value or b"") for record in records]

    async def wait_for(self, topics: Topics, kind: str, key: str) -> None:
        await until_answer(lambda: self.events(topics), lambda events: (kind, key) in map(summary, events))

    async def remember(self, name: str) -> None:
        tps = [(topic, partition) for topic in NAMES for partition in (0, 1)]
        found = await asyncio.gather(*(self.read(getattr(self.old, topic), number) for topic, number in tps))
        self.moments[name] = dict(zip(tps, found, strict=True))

    async def fill_mirror(self, records: Callable[[str, int], list[Record]]) -> None:
        await self.log.create_topics(self.mirror.specs(2, 1)[:4])
        async with AIOKafkaProducer(bootstrap_servers=self.address) as producer:
            for name, partition in self.moments["ended"]:
                for one in records(name, partition):
                    topic, headers = getattr(self.mirror, name), list(one.headers)
                    await producer.send(topic, one.value, one.key, partition, one.written_at, headers)

    async def copy(
        self, source: Topics, target: Topics, *observers: str, partitions: int = 2, **options
    ) -> RestoreReport:
        async with copy_lock(self.tables) as lock:
            new = CopyTarget(self.log, target, lock)
            restore = Restore(self.log, source, new, self.tables, partitions, watch_seconds=0, **options)
            return await restore.run(observers)

    async def restore(self, source: Topics, *observers: str, **options) -> RestoreReport:
        report = await self.copy(source, self.new, *observers, **options)
        await self.log.create_topics(self.new.specs(2, 1))
        return report


def summary(event: dict[str, Any]) -> tuple[str, str]:
    return event["type"], event.get("job_id") or event.get("queue") or event["worker_id"]


@pytest.fixture
async def site(kafka: Broker | GivenBroker, postgres_dsn: str) -> AsyncIterator[Site]:
    """An engine has gone through the moments `empty`, `parent`, `child` and `ended`, and has stopped."""
    async with (
        await open_log(f"kafka://{kafka.address}") as log,
        await Projection.connect(postgres_dsn, migrate=True) as tables,
    ):
        site = Site(kafka.address, log, tables)
        old = site.old
        await log.create_topics(old.specs(2, 1))
        async with at_work(Engine(log, old)):
            await site.send(old, "work", {"type": "enqueue", "queue": "work", "wire_name": "without-id"})
            await site.send(old, "far", {"type": "pause_queue", "queue": "far"})
            await site.wait_for(old, "queue_paused", "far")
            await until_answer(lambda: site.events(old), lambda events: len(events) == 2)
            await site.remember("empty")
            await site.send(old, "work", enqueue("work/parent"))
            await site.wait_for(old, "enqueued", "work/parent")
            await site.remember("parent")
            await site.send(old, "far", enqueue("far/child", parents=["work/parent"]))
            await site.wait_for(old, "enqueued", "far/child")
            await site.remember("child")
            await site.send(old, "work", enqueue("work/late"))
            await site.send(old, "work", {"type": "cancel", "job_id": "work/parent"})
            await site.wait_for(old, "cancelled", "far/child")
        await site.remember("ended")
        yield site


@pytest.mark.parametrize(
    "behind", ["transitions", *(pytest.param(name, marks=pytest.mark.long) for name in ("state", *INPUTS))]
)
async def test_each_command_is_decided_once_whichever_topic_is_behind(site: Site, behind: str) -> None:
    def records(name: str, partition: int) -> list[Record]:
        earlier, later = (site.moments[moment][name, partition] for moment in ("child", "ended"))
        if name == behind:  # the state ends within a transaction
            return later[: len(earlier) + (name == "state")]
        return later if name in INPUTS else earlier + later + earlier[:2]  # the mirror has restarted twice

    await site.fill_mirror(records)
    report = await site.restore(site.mirror)
    assert any(cut.undone for cut in report.cuts) == (behind == "state")
    async with at_work(Engine(site.log, site.new)):
        await site.wait_for(site.new, "cancelled", "far/child")
        await site.send(site.new, "work", enqueue("work/parent"))
        await site.send(site.new, "work", enqueue("work/last"))
        await site.wait_for(site.new, "enqueued", "work/last")
    restored = [event for event in await site.events(site.new) if event.get("job_id") != "work/last"]
    original = await site.events(site.old)
    assert [(e["sequence"], *summary(e)) for e in restored] == [
        (e["sequence"], *summary(e)) for e in original
    ]


@pytest.mark.long
@pytest.mark.parametrize("moment", ["empty", "parent", "ended"])
async def test_a_child_does_not_wait_for_a_message_that_is_lost(site: Site, moment: str) -> None:
    """The parent's partition has lost the parent, does not know the child, or has told it already."""
    await site.fill_mirror(
        lambda name, number: (
            [] if name == "links" else site.moments["child" if number else moment][name, number]
        )
    )
    await site.restore(site.mirror)
    async with at_work(Engine(site.log, site.new)):
        if moment == "parent":
            await until_answer(lambda: site.read(site.new.links, 1), bool)  # the reply about the parent
            assert ("cancelled", "far/child") not in map(summary, await site.events(site.new))
            await site.send(site.new, "work", {"type": "cancel", "job_id": "work/parent"})
        await site.wait_for(site.new, "cancelled", "far/child")


@pytest.mark.long
@pytest.mark.parametrize(("moment", "kind"), [("empty", "CallFailed"), ("done", "Output")])
async def test_a_caller_does_not_wait_for_a_message_that_is_lost(site: Site, moment: str, kind: str) -> None:
    """The child's partition has lost the child, or has told the caller already."""
    old, worker = site.old, {"worker_id": "worker"}
    async with at_work(Engine(site.log, old)):
        await site.send(old, "work", enqueue("work/caller"))
        await site.wait_for(old, "enqueued", "work/caller")
        await site.send(old, "work", {"type": "claim", "queue": "work", "max_jobs": 9, **worker})
        child = {"job_id": "far/called", "wire_name": "work"}
        call = {"job_id": "work/caller", "attempt": 1, "name": "call#1:a", "kind": "Call", "value": child}
        await site.send(old, "work", {"type": "record_step", **call, **worker})
        await site.wait_for(old, "enqueued", "far/called")
        await site.remember("called")
        await site.send(old, "far", {"type": "resume_queue", "queue": "far"})
        await site.wait_for(old, "queue_resumed", "far")
        await site.send(old, "far", {"type": "claim", "queue": "far", **worker})
        success = {"job_id": "far/called", "attempt": 1, "outcome": "Success", "output": 7}
        await site.send(old, "far", {"type": "report", "outcomes": [success], **worker})
        await site.wait_for(old, "succeeded", "far/called")
    await site.remember("done")
    await site.fill_mirror(
        lambda name, number: (
            [] if name == "links" else site.moments[moment if number else "called"][name, number]
        )
    )
    await site.restore(site.mirror)
    async with at_work(Engine(site.log, site.new)):
        await until_answer(
            lambda: site.events(site.new), lambda found: kind in (e.get("kind") for e in found)
        )
    [value] = [event["value"] for event in await site.events(site.new) if event.get("kind") == kind]
    assert value == (7 if kind == "Output" else {"cause": "it was purged or lost", "lost": True})


async def test_a_job_from_empty_topics_is_saved_even_if_the_mirror_knows_its_id(site: Site) -> None:
    """A deployment has restarted on empty topics, and has accepted the key of a job that had ended."""
    empty = Topics(f"empty-{uuid4().hex}")
    await site.log.create_topics(empty.specs(2, 1))
    async with at_work(Engine(site.log, empty)):
        await site.send(empty, "work", enqueue("work/parent"))
        await site.wait_for(empty, "enqueued", "work/parent")
    await rebuild(site.log, empty, site.tables)
    await site.fill_mirror(lambda name, number: site.moments["ended"][name, number])
    await site.restore(site.mirror)
    assert [job_id for job_id, _ in await site.tables.read(lost_jobs.unfinished)] == ["work/parent"]


@pytest.mark.long
async def test_jobs_are_restored_without_their_history(site: Site) -> None:
    """The entry of a waiting job is in the last transaction, which has decided nothing."""
    async with at_work(Engine(site.log, site.old)):
        await site.send(site.old, "work", enqueue("work/waits"))
        await site.wait_for(site.old, "enqueued", "work/waits")
    await site.remember("ended")
    await site.fill_mirror(lambda name, number: site.moments["ended"][name, number] * (name == "state"))
    await site.restore(site.mirror)
    async with at_work(Engine(site.log, site.new)):
        await site.send(site.new, "work", {"type": "cancel", "job_id": "work/waits"})
        await site.wait_for(site.new, "cancelled", "work/waits")


@pytest.mark.long
async def test_what_cannot_be_restored_is_refused(site: Site) -> None:
    with pytest.raises(RestoreRefused, match="has no topic"):
        await site.restore(site.mirror)
    with pytest.raises(RestoreRefused, match="created with 2 partitions"):
        await site.restore(site.old, partitions=3)
    with pytest.raises(RestoreRefused, match="Set TIDELOG_PREFIX to another"):
        await site.copy(site.old, site.old)
    await site.fill_mirror(lambda *_: [])
    with pytest.raises(RestoreRefused, match="nothing to restore"):
        await site.restore(site.mirror)
    ended, empty = site.moments["ended"], site.moments["empty"]
    await site.fill_mirror(
        lambda name, number: ended[name, number][-1:] if name == "state" else empty[name, number]
    )
    with pytest.raises(RestoreRefused, match="ends before the oldest state"):
        await site.restore(site.mirror)
    with pytest.raises(TargetInUse, match="An engine has run"):
        await site.copy(site.old, site.mirror)
    aborted = orjson.dumps((await site.events(site.old))[0] | {"wire_name": "aborted"})
    await site.append(NewRecord(site.mirror.transitions, 0, b"work/aborted", aborted))
    with pytest.raises(RestoreRefused, match="read_committed"):
        await site.restore(site.mirror)
    assert not await site.log.topic_ids(site.new.partitioned)


@pytest.mark.parametrize("is_old", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_nothing_is_lost_after_partitions_were_added(site: Site, is_old: bool) -> None:
    old, new, log = site.old, site.new, site.log
    for partition in (0, 1) if is_old else ():  # the position of release 0.3.0
        position = orjson.loads(site.moments["ended"]["state", partition][-1].value or b"")
        position["now"] = format_instant(Instant(parse_instant(position["now"]) + 1))
        value = orjson.dumps(
            {key: position[key] for key in position.keys() - {"origin", "last_command", "last_link"}}
        )
        writer = await log.writer(old.transactional_id(partition))
        await writer.append([NewRecord(old.state, partition, b"@position", value)], timeout=BOUND)
    late = next(record for record in site.moments["ended"]["transitions", 0] if record.key == b"work/late")
    await set_offsets(log, old, "watch", {0: late.offset, 1: 0})
    letter = DeadLetter("watch", late.value, 0, late.offset, 2, "failed", "", 1, Instant(0))
    await site.append(letter.record(letters_partition(old)))
    await site.send(old, "work", enqueue("work/before"))
    admin = AIOKafkaAdminClient(bootstrap_servers=site.address)
    await admin.start()
    await admin.create_partitions({name: NewPartitions(5) for name in old.partitioned})
    await admin.close()
    await until_answer(lambda: log.partitions(old.commands), lambda count: count == 5)
    await site.send(
        old, "work", [enqueue("work/parent"), enqueue("work/after", expires_in=600)], partitions=5
    )
    sent_at = time.time()
    if is_old:
        with pytest.raises(RestoreRefused, match="does not belong with 5 partitions"):
            await site.restore(old, partitions=5)

    source = old
    if is_old:  # in two steps, as the manual does to keep the prefix
        await site.copy(old, source := site.mirror)
    report = await site.restore(source, "unknown")

    assert (report.commands, report.observers) == (2, ["unknown", "watch"])
    async with at_work(Engine(log, new)):
        await site.send(new, "far", {"type": "resume_queue", "queue": "far"})
        await site.wait_for(new, "queue_resumed", "far")  # so it was paused
        await site.wait_for(new, "enqueued", "work/after")
    original = await site.events(old)
    added = [event for event in await site.events(new) if event not in original]
    assert [event.get("job_id") for event in added] == ["work/before", "work/after", None]
    assert parse_instant(added[1]["deadline"]) / SECOND <= sent_at + 600
    offset = next(record.offset for record in await site.read(new.transitions, 0) if record.key == late.key)
    unknown, watch = await log.groups(new.observer_groups)
    first = TopicPartition(new.transitions, 0)
    assert (unknown.committed[first], watch.committed[first]) == (0, offset)
    ((_, kept),) = (await open_letters(log, new, ["watch"]))["watch"]
    assert (kept.value, kept.offset) == (late.value, offset)


async def test_an_observer_keeps_its_offsets_while_its_coordinator_loads(site: Site, monkeypatch) -> None:
    await set_offsets(site.log, site.old, "watch", {0: 0, 1: 0})
    refuser = Refuser(monkeypatch)
    refuser.refuse(Api.OFFSET_FETCH, Code.COORDINATOR_LOAD_IN_PROGRESS, 3, group=site.old.observer_groups)
    assert (await site.restore(site.old)).observers == ["watch"]
    assert refuser.times == 0


async def test_unread_commands_reach_their_queues_in_order_whatever_their_keys(site: Site) -> None:
    old = site.old
    forwarded = NewRecord(old.links, 1, b"work", orjson.dumps(enqueue("far/forwarded")))
    await site.append(forwarded)
    await site.send(old, "work", [enqueue("work/1"), enqueue("far/1", order_key="k")])  # joined by a client
    await site.append(NewRecord(old.commands, 0, b"far", orjson.dumps(enqueue("far/2", order_key="k"))))
    async with AIOKafkaProducer(bootstrap_servers=site.address, max_request_size=2_000_000) as producer:
        large = [enqueue(f"work/large-{number}", payload="x" * 50_500) for number in range(20)]
        await producer.send_and_wait(old.commands, orjson.dumps(large), b"work", 0)
        bare = orjson.dumps(enqueue("work/bare-header"))
        await producer.send_and_wait(old.commands, bare, b"work", 0, headers=[("flag", None)])
    await site.restore(old)
    async with at_work(Engine(site.log, site.new)):
        for job_id in ("far/forwarded", "far/1", "far/2", "work/large-19", "work/bare-header"):
            await site.wait_for(site.new, "enqueued", job_id)
    line = [event["job_id"] for event in await site.events(site.new) if event.get("order_key")]
    assert (line, await site.read(site.new.rejects, 0)) == (["far/1", "far/2"], [])


@pytest.mark.long
async def test_equal_commands_of_one_millisecond_are_decided_once(site: Site) -> None:
    twin, now = (
        orjson.dumps({"type": "enqueue", "queue": "work", "wire_name": "twin"}),
        int(time.time() * 1e3),
    )

    async def twins(topics: Topics) -> int:
        return sum(event.get("wire_name") == "twin" for event in await site.events(topics))

    async with AIOKafkaProducer(bootstrap_servers=site.address) as producer:
        async with at_work(Engine(site.log, site.old)):
            for _ in range(5):
                await producer.send_and_wait(site.old.commands, twin, b"work", 0, now)
            await until_answer(lambda: twins(site.old), lambda count: count == 5)
        await producer.send_and_wait(site.old.commands, twin, b"work", 0, now)
    await site.remember("ended")
    await site.fill_mirror(lambda name, number: site.moments["ended"][name, number])
    assert (await site.restore(site.mirror)).commands == 1


@pytest.mark.long
@pytest.mark.parametrize("chosen", [None, 4])
async def test_replies_keeps_its_size_unless_init_has_chosen_another(
    site: Site, postgres_dsn: str, tmp_path, chosen: int | None
) -> None:
    new = Installation(tmp_path).having(
        log=f"kafka://{site.address}", postgres=postgres_dsn, prefix=site.new.prefix, partitions="2"
    )
    if chosen:
        await site.log.create_topics(site.new.specs(2, chosen))
    with new.start("restore", site.old.prefix) as restoring:
        assert restoring.end() == 0, restoring.output()
    assert await site.log.partitions(site.new.replies) == (chosen or 1)


@pytest.mark.long
@pytest.mark.parametrize("setting", ["LogAppendTime", "CreateTime"])
async def test_a_mirror_with_its_own_times_is_read_by_content_or_refused(site: Site, setting: str) -> None:
    """With CreateTime, it is the mirror's producer that replaces the times."""
    admin = AIOKafkaAdminClient(bootstrap_servers=site.address)
    await admin.start()
    configs = {"message.timestamp.type": setting, "cleanup.policy": "delete"}
    await admin.create_topics([NewTopic(site.mirror.commands, 2, 1, topic_configs=configs)])
    await admin.close()

    async def mirror_since(earlier: Moment) -> None:
        await site.fill_mirror(
            lambda name, number: [
                record._replace(written_at=None)
                for record in site.moments["ended"][name, number][len(earlier.get((name, number), ())) :]
            ]
        )

    await mirror_since({})  # the last commands have no id, so equal ones may have come before or after
    with pytest.raises(RestoreRefused, match="--if-unsure"):
        await site.restore(site.mirror)
    assert not await site.log.topic_ids(site.new.partitioned)
    for choice, commands in (("skip", 0), ("repeat", 6)):
        report = await site.copy(site.mirror, Topics(f"{choice}-{uuid4().hex}"), if_unsure=choice)
        assert (report.commands, report.placements) == (commands, [Placement.UNKNOWN] * 2)

    earlier = site.moments["ended"]
    async with at_work(Engine(site.log, site.old)):
        for queue in ("work", "far"):
            await site.send(site.old, queue, enqueue(f"{queue}/last", command_id=queue))
            await site.wait_for(site.old, "enqueued", f"{queue}/last")
    await site.send(site.old, "work", enqueue("work/unread"))
    await site.remember("ended")
    await mirror_since(earlier)
    report = await site.restore(site.mirror)
    assert (report.commands, report.placements) == (1, [Placement.FOUND] * 2)
    async with at_work(Engine(site.log, site.new)):
        await site.wait_for(site.new, "enqueued", "work/unread")
