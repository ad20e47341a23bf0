"""An installation whose roles run in this process, on a log in memory or on Kafka."""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Self
from uuid import uuid4

from tests.at_work import at_work
from tests.log.memory import MemoryLog, MemoryStore
from tests.providers.waiting import until

from tidelog.admin.doctor.examine import NAMES, Target, examine
from tidelog.admin.doctor.findings import Finding, Health
from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.kafka.options import KafkaReplication
from tidelog.log.port import Log, TopicSpec
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog.roles.projector import Projector
from tidelog.util.clock import Clock, wall_clock
from tidelog_events.identity import partition_of
from tidelog_projections.projection import Projection
from tidelog_projections.read.inspection import inspect

PARTITIONS = 3
QUEUES = [
    next(f"q{number}" for number in range(100) if partition_of(f"q{number}", PARTITIONS) == partition)
    for partition in range(PARTITIONS)
]
"""One of each partition."""


@dataclass(frozen=True, slots=True)
class LocalInstallation:
    """A log and a database, before `tidelog init`.

    Attributes:
        connect: connects to the log.
        topics: with a unique prefix.
        dsn: the address of the database.
        replication: on Kafka.
        clock: the doctor's clock.
    """

    connect: Callable[[], Awaitable[Log]]
    topics: Topics
    dsn: str
    replication: KafkaReplication | None = None
    clock: Clock = wall_clock

    @classmethod
    def in_memory(cls, dsn: str) -> Self:
        """With a log in memory."""
        store = MemoryStore()

        async def connect() -> Log:
            return MemoryLog(store)

        return cls(connect, Topics("test"), dsn)

    @classmethod
    def on_kafka(cls, address: str, dsn: str) -> Self:
        """With a log on Kafka."""
        topics = Topics(f"test-{uuid4().hex}")
        return cls(lambda: open_log(f"kafka://{address}"), topics, dsn, KafkaReplication())

    async def initialise(self, *others: TopicSpec) -> None:
        """Create the topics and the schema. `others` replace the topics of the same names."""
        specs = {spec.name: spec for spec in (*self.topics.specs(PARTITIONS), *others)}
        async with await self.connect() as log:
            await log.create_topics(list(specs.values()))
        await (await Projection.connect(self.dsn, migrate=True)).close()

    async def examine(self, *only: str) -> list[Finding]:
        """What the doctor finds."""

        @asynccontextmanager
        async def opened() -> AsyncIterator[Log]:
            async with await self.connect() as log:
                yield log

        target = Target(
            open_log=opened,
            inspect=lambda: inspect(self.dsn, retry_seconds=0.5),
            topics=self.topics,
            partitions=PARTITIONS,
            replication=self.replication,
            clock=self.clock,
        )
        return await examine(target, only or NAMES)

    @asynccontextmanager
    async def engine(self) -> AsyncIterator[None]:
        """Run an engine that serves all partitions, until the block ends."""
        async with await self.connect() as log:
            engine = Engine(log, self.topics)
            async with at_work(engine):
                await until(lambda: len(engine.serving) == PARTITIONS)
                yield

    @asynccontextmanager
    async def projector(self) -> AsyncIterator[Projector]:
        """Run a projector, until the block ends."""
        async with (
            await self.connect() as log,
            await Projection.connect(self.dsn, migrate=True) as projection,
        ):
            projector = Projector(log, self.topics, projection)
            async with at_work(projector):
                yield projector

    async def enqueue(self, jobs: int = 1, **options) -> None:
        """Enqueue this number of jobs in each partition. Needs an engine."""
        async with await self.connect() as log, Client.open(log, self.topics) as client:
            await client.enqueue_many(
                [NewJob("wire", queue=queue, **options) for queue in QUEUES for _ in range(jobs)]
            )


def of(findings: Collection[Finding], check: str) -> list[Finding]:
    """The findings of one check."""
    return [finding for finding in findings if finding.check == check]


def problems(findings: Collection[Finding]) -> list[Finding]:
    """The findings that are not ok."""
    return [finding for finding in findings if finding.health is not Health.OK]
