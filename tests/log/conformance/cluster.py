"""The logs that the conformance suite tests. To add one, write a `Cluster`, and add it to `LOGS`."""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from random import Random
from uuid import uuid4

import aiokafka
import pytest
from aiokafka.admin import AIOKafkaAdminClient, RecordsToDelete
from tests.log.memory import MemoryLog, MemoryStore
from tests.providers.postgres import create_database, drop_database, template_with
from tests.simulation.conditions import Conditions
from tests.simulation.network import Connection, Network

from tidelog.log.kafka.log import KafkaLog
from tidelog.log.port import (
    Cleanup,
    Isolation,
    Log,
    Member,
    NewRecord,
    Reader,
    Record,
    TopicPartition,
    TopicSpec,
)
from tidelog.log.postgres.log import PostgresLog

LOGS = ("memory", "postgres", "kafka")
"""The logs for tests of what depends on the log."""
ALL_LOGS = (*LOGS, "simulated")
"""The names that `cluster_for` knows."""

SECONDS = 60.0
"""The timeout of every wait in these tests. None comes near it."""

_PROCESS = uuid4().hex
_LONG = 30 * 24 * 3_600.0
"""Longer than any retention in these tests."""


class WallClock:
    """A wall clock that tests can advance."""

    def __init__(self) -> None:
        self._ahead = 0.0

    def __call__(self) -> float:
        return time.time() + self._ahead

    def advance(self, seconds: float) -> None:
        self._ahead += seconds


class Cluster(ABC):
    """A log, and connections to it. Each connection acts as another process."""

    @abstractmethod
    async def connect(self) -> Log:
        """Open a new connection."""

    @abstractmethod
    async def expire(self, topic: str) -> None:
        """Delete all records that the topic has now, as its retention would later."""

    @abstractmethod
    async def compact(self) -> None:
        """Compact all compacted topics, if the log can be told to."""

    @abstractmethod
    async def close(self) -> None:
        """Close all connections."""

    async def new_topic(
        self,
        partitions: int = 1,
        cleanup: Cleanup = Cleanup.DELETE,
        *,
        retention_seconds: float | None = None,
    ) -> str:
        """Create a topic with a unique name."""
        name = f"topic-{uuid4().hex}"
        log = await self.connect()
        assert await log.create_topics([TopicSpec(name, partitions, cleanup, retention_seconds)]) == [name]
        return name


class MemoryCluster(Cluster):
    def __init__(self) -> None:
        self._clock = WallClock()
        self._store = MemoryStore(clock=self._clock)
        self._logs: list[MemoryLog] = []

    async def connect(self) -> Log:
        log = MemoryLog(self._store)
        self._logs.append(log)
        return log

    async def expire(self, topic: str) -> None:  # noqa: ARG002 - time passes for all topics
        self._clock.advance(_LONG)
        self._store.clean()

    async def compact(self) -> None:
        self._store.clean()

    async def close(self) -> None:
        for log in self._logs:
            await log.close()


class SimulatedCluster(MemoryCluster):
    """The log of the simulation, with the transactions of Kafka, on real time and without faults."""

    def __init__(self) -> None:
        super().__init__()
        loop = asyncio.get_running_loop()
        conditions = Conditions(Random(0), loop.time)  # noqa: S311 - not for cryptography
        self._network = Network(self._store, loop, conditions, has_markers=True)

    async def connect(self) -> Log:
        log = Connection(self._network, "test")
        self._logs.append(log)
        return log


class PostgresCluster(Cluster):
    """A database of its own, on a server that all tests share."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._dsn = ""
        self._clock = WallClock()
        self._logs: list[PostgresLog] = []

    async def connect(self) -> Log:
        return await self._connect()

    async def _connect(self) -> PostgresLog:
        self._dsn = self._dsn or await create_database(self._server, await template_with(self._server, "log"))
        log = await PostgresLog.open(self._dsn, clock=self._clock)
        self._logs.append(log)
        return log

    async def expire(self, topic: str) -> None:  # noqa: ARG002 - time passes for all topics
        self._clock.advance(_LONG)
        await self.compact()

    async def compact(self) -> None:
        await (await self._connect()).clean()

    async def close(self) -> None:
        await asyncio.gather(*(log.close() for log in self._logs))
        if self._dsn:
            await drop_database(self._server, self._dsn)


class KafkaCluster(Cluster):
    """A broker that all tests share. Each test uses its own topics and ids."""

    def __init__(self, bootstrap: str) -> None:
        self._bootstrap = bootstrap
        self._logs: list[KafkaLog] = []

    async def connect(self) -> Log:
        log = await KafkaLog.open(self._bootstrap)
        self._logs.append(log)
        return log

    async def expire(self, topic: str) -> None:
        """Delete the records by a request. The retention of a broker runs only every few minutes."""
        log = await self.connect()
        tps = [TopicPartition(topic, partition) for partition in range(await log.partitions(topic))]
        ends = {aiokafka.TopicPartition(*tp): RecordsToDelete(await log.end_offset(tp)) for tp in tps}
        admin = AIOKafkaAdminClient(bootstrap_servers=self._bootstrap)
        await admin.start()
        try:
            await admin.delete_records(ends)
        finally:
            await admin.close()

    async def compact(self) -> None:
        """Do nothing: brokers compact at any time. Tests must pass before and after it."""

    async def close(self) -> None:
        await asyncio.gather(*(log.close() for log in self._logs))


def cluster_for(request: pytest.FixtureRequest) -> Cluster:
    """The cluster for a fixture's parameter, which is one of `ALL_LOGS`."""
    match request.param:
        case "memory":
            return MemoryCluster()
        case "simulated":
            return SimulatedCluster()
        # Not arguments of the fixture, so that only these tests start the services.
        case "postgres":
            return PostgresCluster(request.getfixturevalue("postgres_server"))
        case _:
            return KafkaCluster(request.getfixturevalue("kafka").address)


def own_id(name: str) -> str:
    """A transactional id or the name of a group, which no other process of the tests uses on the broker."""
    return f"{name}-{_PROCESS}"


def record(topic: str, value: str | None, *, partition: int = 0, key: str | None = "key") -> NewRecord:
    """A record with text as key and value."""
    return NewRecord(
        topic, partition, None if key is None else key.encode(), None if value is None else value.encode()
    )


def values(records: Sequence[Record]) -> list[str]:
    """The values, as text."""
    return [(found.value or b"").decode() for found in records]


async def append(log: Log, *records: NewRecord) -> None:
    producer = await log.producer()
    await producer.append(records, timeout=SECONDS)


async def read_to_end(log: Log, topic: str, partition: int = 0) -> list[Record]:
    """Read all committed records that a partition has.

    It reads up to the uncommitted end, as a takeover does, because a broker shows a transaction a moment
    after its commit.
    """
    tp = TopicPartition(topic, partition)
    end = await log.end_offset(tp, Isolation.UNCOMMITTED)
    reader = await log.reader({tp: await log.start_offset(tp)})
    found: list[Record] = []
    async with asyncio.timeout(SECONDS):
        while reader.position(tp) < end:
            found += await reader.read(max_records=1_000, timeout=SECONDS)
    await reader.close()
    return found


async def read_count(reader: Reader, count: int) -> list[Record]:
    """Read the next `count` records."""
    found: list[Record] = []
    async with asyncio.timeout(SECONDS):
        while len(found) < count:
            found += await reader.read(max_records=count - len(found), timeout=SECONDS)
    return found


async def next_values(reader: Reader) -> list[str]:
    """The values of the next read that returns any."""
    async with asyncio.timeout(SECONDS):
        while not (records := await reader.read(max_records=10, timeout=SECONDS)):
            pass
    return values(records)


def fold(records: Sequence[Record]) -> Mapping[bytes | None, bytes]:
    """The newest value of each key."""
    state: dict[bytes | None, bytes] = {}
    for found in records:
        if found.value is None:
            state.pop(found.key, None)
        else:
            state[found.key] = found.value
    return state


async def poll_members_until(condition: Callable[[], bool], *members: Member) -> None:
    """Wait until the condition is true, while the members' assignments change."""
    async with asyncio.timeout(SECONDS):
        while not condition():
            await asyncio.gather(*(member.changed(timeout=0.05) for member in members))
