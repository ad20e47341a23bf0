"""Engines on a log, and a client that sends commands and reads what the engines have written."""

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import uuid4

import orjson
import pytest
from tests.at_work import at_work
from tests.log.conformance.cluster import LOGS, SECONDS, Cluster, fold, read_count, read_to_end
from tests.providers.waiting import until

from tidelog.core.replay import START
from tidelog.core.state.retention import Retention
from tidelog.log.port import Log, NewRecord, Reader, Record, TopicPartition, TopicSpec
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine, EngineSettings, ProcessorSettings
from tidelog.roles.engine.processor import Processor
from tidelog.roles.engine.replica import Replica
from tidelog.roles.engine.takeover import Term, take_over
from tidelog_events.codec import values_in
from tidelog_events.identity import Partition, partition_of, queue_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.wire import WireObject

REPLY_PARTITIONS = 3
CLIENT_ID = "client"

FAST = EngineSettings(poll=0.01, first_pause=0.01, longest_pause=0.05, copy_interval=0.05)
FAST_PROCESSOR = ProcessorSettings(idle_seconds=0.01)

on_every_log = pytest.mark.parametrize("cluster", LOGS, indirect=True)
"""For tests of what depends on the log: fences, and offsets after transactions and retention."""


class Clock:
    """A clock that only moves when a test advances it."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> Instant:
        return self.now

    def advance(self, seconds: float) -> None:
        self.now = Instant(self.now + round(seconds * SECOND))


def running_tasks() -> set[asyncio.Task[object]]:
    """The tasks of this event loop, except those of open connections to a log."""
    return {
        task
        for task in asyncio.all_tasks()
        if "/aiokafka/" not in repr(task) and "/log/postgres/" not in repr(task)
    }


class House:
    """Topics with a unique prefix, and engines that serve them. Each engine has its own connection."""

    def __init__(self, cluster: Cluster, log: Log, partitions: int) -> None:
        self.cluster = cluster
        self.log = log
        self.partitions = partitions
        self.topics = Topics(f"t-{uuid4().hex}")
        self.clock = Clock()
        self.store: Path | None = None
        self.retention = Retention()
        self._replies: list[WireObject] = []
        self._reader: Reader | None = None

    @classmethod
    async def build(
        cls, cluster: Cluster, partitions: int = 1, *, event_seconds: float | None = None
    ) -> House:
        """Create the topics. `event_seconds` is the retention of events. By default they are kept forever."""
        house = cls(cluster, await cluster.connect(), partitions)
        transitions = TopicSpec(house.topics.transitions, partitions, retention_seconds=event_seconds)
        await house.log.create_topics([transitions])
        await house.log.create_topics(house.topics.specs(partitions, REPLY_PARTITIONS))
        return house

    async def engine(
        self,
        log: Log | None = None,
        *,
        settings: EngineSettings = FAST,
        processor_settings: ProcessorSettings = FAST_PROCESSOR,
    ) -> Engine:
        """An engine that does not run yet."""
        return Engine(
            log or await self.cluster.connect(),
            self.topics,
            retention=self.retention,
            store=self.store,
            clock=self.clock,
            settings=settings,
            processor_settings=processor_settings,
        )

    @asynccontextmanager
    async def running(
        self,
        log: Log | None = None,
        *,
        settings: EngineSettings = FAST,
        processor_settings: ProcessorSettings = FAST_PROCESSOR,
    ) -> AsyncIterator[Engine]:
        """Run an engine. The block starts when it serves all partitions."""
        engine = await self.engine(log, settings=settings, processor_settings=processor_settings)
        async with at_work(engine):
            await until(lambda: len(engine.serving) == self.partitions)
            yield engine

    def processor(self, log: Log, partition: int = 0) -> Processor:
        """What serves one partition, without an engine that restarts it."""
        return Processor(
            log,
            self.topics,
            Partition(partition),
            partitions=self.partitions,
            reply_partitions=REPLY_PARTITIONS,
            retention=self.retention,
            clock=self.clock,
            settings=FAST_PROCESSOR,
        )

    async def take_over(self, folder: Path | None = None) -> Term:
        """Take over partition 0, with its store in a folder."""
        replica = Replica(self.log, self.topics, 0, folder)
        return await take_over(self.log, self.topics, Partition(0), self.partitions, Retention(), replica)

    async def send(self, *commands: WireObject, partition: int | None = None) -> None:
        """Append commands together, to their own partitions or to the given one."""
        await self.append(*(self.record_of(command, partition=partition) for command in commands))

    def record_of(self, command: WireObject, *, partition: int | None = None) -> NewRecord:
        """A command as `send` writes it."""
        queue = _queue(command)
        return NewRecord(
            self.topics.commands,
            partition_of(queue, self.partitions) if partition is None else partition,
            queue.encode(),
            json.dumps({"reply_to": CLIENT_ID, **command}).encode(),
        )

    async def append(self, *records: NewRecord) -> None:
        """Append records unchanged."""
        producer = await self.log.producer()
        await producer.append(records, timeout=SECONDS)
        await producer.close()

    async def reply(self, command_id: str) -> WireObject:
        """Wait for the first reply to a command."""
        if self._reader is None:
            tps = [TopicPartition(self.topics.replies, number) for number in range(REPLY_PARTITIONS)]
            self._reader = await self.log.reader(dict.fromkeys(tps, 0))
        async with asyncio.timeout(SECONDS):
            while True:
                for reply in self._replies:
                    if reply.get("command_id") == command_id:
                        return reply
                records = await self._reader.read(max_records=1_000, timeout=SECONDS)
                self._replies += _replies_in(records)

    async def ask(self, command: WireObject) -> WireObject:
        """Send a command and wait for its reply."""
        await self.send(command)
        return await self.reply(command["command_id"])

    async def reply_records(self) -> list[Record]:
        """The topic of replies."""
        topic = self.topics.replies
        partitions = [await read_to_end(self.log, topic, number) for number in range(REPLY_PARTITIONS)]
        return [record for records in partitions for record in records]

    async def replies(self) -> list[WireObject]:
        """Everything in the topic of replies, including each `hello`."""
        return _replies_in(await self.reply_records())

    async def reply_counts(self) -> Counter[str]:
        """How many replies each command has."""
        return Counter(reply["command_id"] for reply in await self.replies() if reply["type"] != "hello")

    async def transitions(self, partition: int = 0) -> list[WireObject]:
        """The events of a partition, except those of its roster."""
        records = await read_to_end(self.log, self.topics.transitions, partition)
        events = [orjson.loads(record.value or b"") for record in records]
        assert [event["sequence"] for event in events] == list(range(len(events)))
        return [event for event, record in zip(events, records, strict=True) if record.key != b"@roster"]

    async def steps(self, partition: int = 0) -> list[str]:
        """The events of a partition, each as `type subject`."""
        return [_step(event) for event in await self.transitions(partition)]

    async def until_step(self, step: str, partition: int = 0) -> None:
        """Wait for an event."""
        tp = TopicPartition(self.topics.transitions, partition)
        reader = await self.log.reader({tp: await self.log.start_offset(tp)})
        async with asyncio.timeout(SECONDS):
            found: list[str] = []
            while step not in found:
                records = await reader.read(max_records=1_000, timeout=SECONDS)
                found = [_step(orjson.loads(record.value or b"")) for record in records]
        await reader.close()

    async def state(self, partition: int = 0) -> dict[str, bytes]:
        """The newest value of each key in the state of a partition, except those of its workers."""
        newest = fold(await read_to_end(self.log, self.topics.state, partition))
        return {key.decode(): value for key, value in newest.items() if key and not key.startswith(b"~@")}

    async def until_entry(self, key: str) -> bytes:
        """Wait for an entry of the state. Those of new jobs are written after a minute."""
        async with asyncio.timeout(SECONDS):
            while key not in (state := await self.state()):  # noqa: ASYNC110  the log has no event to wait for
                await asyncio.sleep(0.005)
        return state[key]

    async def rejects(self) -> list[Record]:
        """The rejected records."""
        return await read_to_end(self.log, self.topics.rejects)

    async def until_rejects(self, count: int) -> list[Record]:
        """Wait for rejected records."""
        reader = await self.log.reader({TopicPartition(self.topics.rejects, 0): 0})
        found = await read_count(reader, count)
        await reader.close()
        return found


def _replies_in(records: Iterable[Record]) -> list[WireObject]:
    return [orjson.loads(value or b"") for record in records for value in values_in(record.value)]


def _queue(command: WireObject) -> str:
    if "queue" in command:
        return str(command["queue"])
    rows = command.get("leases") or command.get("outcomes") or [command]
    return queue_of(rows[0].get("job_id") or rows[0]["schedule_id"])


def _step(event: WireObject) -> str:
    return f"{event['type']} {event.get('job_id') or event.get('queue')}"
