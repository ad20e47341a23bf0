"""An installation to measure: a log with new topics, an engine and a worker, each role in its own process."""

import asyncio
import os
import re
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from math import nan
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO, Any
from uuid import uuid4

import asyncpg
import orjson
from tests.providers.kafka import GivenBroker, running_kafka
from tests.providers.proxy import Proxy

from bench.figures import MeasureFailed
from bench.floor import warm
from bench.jobs import QUEUE
from tidelog.client.client import Client
from tidelog.client.errors import ReplyTimeout
from tidelog.log.address import open_log
from tidelog.log.port import Log, Reader, Record, TopicPartition
from tidelog.log.topics import Topics
from tidelog.runtime.supervisor import RoleProcess
from tidelog_events.identity import Partition, partition_of
from tidelog_events.instants import parse_instant
from tidelog_postgres.embedded import EmbeddedPostgres, embedded_folder
from tidelog_projections.projection import Projection

EMBEDDED = "embedded"
"""Instead of an address: an embedded Postgres, in a new temporary folder for each measure."""
KAFKA = "kafka"
"""Instead of an address: the broker that the tests use."""

_ROOT = Path(__file__).parents[1]
_START_SECONDS = 30.0
_STOP_SECONDS = 15.0
_STALLED_SECONDS = 30.0
_POLL_SECONDS = 0.02
"""Reading more often would take CPU time from the roles."""
_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_EXPECTED_EVENTS = frozenset(
    {"enqueued", "leased", "lease_renewed", "succeeded", "queue_paused", "queue_resumed"}
    | {"batch_closed", "member_ended", "released", "fairness_set", "step_recorded", "job_signalled"}
    | {"returned"}  # on a busy machine, a claim may be granted after the worker has given it up
) | {"worker_joined", "worker_left", "job_type_declared"}


@contextmanager
def addresses(logs: list[str]) -> Iterator[list[str]]:
    """Start and warm a broker if one is needed, and replace `KAFKA` by its address."""
    if KAFKA not in logs:
        yield logs
        return
    with TemporaryDirectory(prefix="tidelog-bench-") as folder, running_kafka(Path(folder)) as broker:
        if not isinstance(broker, GivenBroker):
            asyncio.run(warm(f"kafka://{broker.address}"))
        yield [f"kafka://{broker.address}" if log == KAFKA else log for log in logs]


@asynccontextmanager
async def roomy_postgres() -> AsyncIterator[tuple[str, str]]:
    """Run an embedded Postgres with connections for many processes. Yields its address and a new folder."""
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        server = await EmbeddedPostgres.start(Path(folder, "postgres"))
        try:
            connection = await asyncpg.connect(server.dsn)
            await connection.execute("ALTER SYSTEM SET max_connections = 600")
            await connection.close()
            await server.stop()
            server = await EmbeddedPostgres.start(Path(folder, "postgres"))
            yield server.dsn, folder
        finally:
            await server.stop()


class RunningRole:
    """A role in its own process."""

    def __init__(self, process: RoleProcess, stderr: IO[bytes]) -> None:
        self._process = process
        self._stderr = stderr
        self.was_ended = False

    @property
    def pid(self) -> int:
        """The id of the process."""
        return self._process.pid

    @property
    def cpu_seconds(self) -> float:
        """The CPU time of the process since its start. Raises `MeasureFailed` if it has ended."""
        try:
            stat = Path(f"/proc/{self._process.pid}/stat").read_text()
        except OSError:
            raise self.failure() from None
        fields = stat.rpartition(")")[2].split()  # the name of the program may contain spaces and brackets
        return (int(fields[11]) + int(fields[12])) / _TICKS_PER_SECOND

    @property
    def memory_bytes(self) -> int:
        """The resident memory of the process."""
        pages = Path(f"/proc/{self._process.pid}/statm").read_text().split()[1]
        return int(pages) * os.sysconf("SC_PAGE_SIZE")

    @property
    def peak_bytes(self) -> int:
        """The most resident memory that the process has had."""
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) * 1_024

    def check(self) -> None:
        """Raise `MeasureFailed` if the process has ended."""
        if self._process.returncode is not None:
            raise self.failure()

    async def end(self, *, kill: bool = False) -> None:
        """End the process. Raises `MeasureFailed` if it has ended early, or does not stop gracefully."""
        self.check()
        self.was_ended = True
        (self._process.kill if kill else self._process.request_stop)()
        if await self._process.end(timeout=_STOP_SECONDS) != 0 and not kill:
            raise self.failure()

    def failure(self) -> MeasureFailed:
        """The error of a process that ended, with the end of its log."""
        self._stderr.seek(0)
        text = self._stderr.read()[-2_000:].decode(errors="replace").strip()
        return MeasureFailed(
            f"the {self._process.name} ended with exit code {self._process.returncode}:\n{text}"
        )


@dataclass(frozen=True, slots=True)
class FinishedJob:
    """A job that succeeded.

    Attributes:
        decided_at: when the engine accepted it, in milliseconds since 1970. NaN if the watch began later.
    """

    job_id: str
    decided_at: float
    output: Any


class JobWatch:
    """Reads the events of all jobs, starting at the end of the log. `offset` is after the last one read."""

    def __init__(self, reader: Reader) -> None:
        self.offset = 0
        self._reader = reader
        self._decided: dict[str, str] = {}

    async def succeeded(self, count: int, *roles: RunningRole) -> list[FinishedJob]:
        """Wait until `count` jobs have succeeded. Returns them in the order of success.

        Raises:
            MeasureFailed: a job failed, a role ended, or there was no event for half a minute.
        """
        found: list[FinishedJob] = []
        last_event = time.monotonic()
        while len(found) < count:
            records = await _read(self._reader)
            for record in records:
                self._take(record, found)
            if records:
                self.offset, last_event = records[-1].offset + 1, time.monotonic()
            elif time.monotonic() - last_event > _STALLED_SECONDS:
                raise MeasureFailed(
                    f"{len(found)} of {count} jobs succeeded, and nothing happened for {_STALLED_SECONDS:g} s"
                )
            for role in roles:
                role.check()
            await asyncio.sleep(_POLL_SECONDS)
        return found

    async def close(self) -> None:
        """Stop reading."""
        await self._reader.close()

    def _take(self, record: Record, found: list[FinishedJob]) -> None:
        event = orjson.loads(record.value or b"null")
        if event["type"] not in _EXPECTED_EVENTS:
            raise MeasureFailed(f"unexpected event: {(record.value or b'').decode()}")
        if event["type"] == "enqueued":
            self._decided[event["job_id"]] = event["at"]
        elif event["type"] == "succeeded":
            at = self._decided.pop(event["job_id"], None)
            decided_at = nan if at is None else parse_instant(at) / 1_000
            found.append(FinishedJob(event["job_id"], decided_at, event["output"]))


@dataclass(frozen=True, slots=True)
class RunningProjector:
    """A projector, its database, and the partition of the queue."""

    role: RunningRole
    projection: Projection
    partition: Partition

    async def reach(self, offset: int) -> int:
        """Wait until Postgres has the events before an offset. Returns the offset that it has reached."""
        while True:
            position = (await self.projection.positions()).get(self.partition)
            if position is not None and position.next_offset >= offset:
                return position.next_offset
            self.role.check()
            await asyncio.sleep(_POLL_SECONDS)


@dataclass(frozen=True, slots=True)
class Installation:
    """A log with new topics, and an engine that serves them."""

    address: str
    log: Log
    topics: Topics
    client: Client
    engine: RunningRole
    folder: str

    @asynccontextmanager
    async def worker(
        self, concurrency: int, app: str = "bench.jobs:app", *options: str
    ) -> AsyncIterator[RunningRole]:
        """Run a worker. The block starts when the worker has claimed jobs."""
        commands = await self._reader(self.topics.commands)
        arguments = ["worker", app, "--concurrency", str(concurrency), *options]
        async with running(arguments, self.address, self.topics, self.folder) as worker:
            deadline = time.monotonic() + _START_SECONDS
            while not any(b'"type":"claim"' in (record.value or b"") for record in await _read(commands)):
                worker.check()
                if time.monotonic() > deadline:
                    raise MeasureFailed(f"the worker claimed no jobs within {_START_SECONDS:g} s")
            await commands.close()
            yield worker

    @asynccontextmanager
    async def projector(self) -> AsyncIterator[RunningProjector]:
        """Run a projector, with an embedded Postgres."""
        partition = partition_of(QUEUE, await self.log.partitions(self.topics.transitions))
        async with (
            await Projection.connect(f"embedded:{self.folder}", migrate=True) as projection,
            running(["projector"], self.address, self.topics, self.folder) as role,
        ):
            yield RunningProjector(role, projection, partition)

    async def stored(self, topic: str, since: int) -> tuple[int, int]:
        """The number and bytes of the queue's records after an offset, without those already compacted."""
        tp = TopicPartition(topic, partition_of(QUEUE, await self.log.partitions(topic)))
        end = await self.log.end_offset(tp)
        reader = await self.log.reader({tp: since})
        count = size = 0
        while reader.position(tp) < end:
            records = await _read(reader)
            count += len(records)
            size += sum(len(record.key or b"") + len(record.value or b"") for record in records)
        await reader.close()
        return count, size

    async def end_offset(self, topic: str) -> int:
        """Where the queue's partition ends."""
        return await self.log.end_offset(
            TopicPartition(topic, partition_of(QUEUE, await self.log.partitions(topic)))
        )

    async def watch(self) -> JobWatch:
        """Watch the jobs from now on."""
        return JobWatch(await self._reader(self.topics.transitions))

    async def _reader(self, topic: str) -> Reader:
        tp = TopicPartition(topic, partition_of(QUEUE, await self.log.partitions(topic)))
        return await self.log.reader({tp: await self.log.end_offset(tp)})


@asynccontextmanager
async def installed(address: str, delay_ms: float = 0) -> AsyncIterator[Installation]:
    """Create an installation. Its topics remain on the log, under a new prefix.

    With `delay_ms`, all processes reach the log through a proxy that adds this to each round trip.

    Raises:
        MeasureFailed: the engine does not reply.
        LogError: the log cannot be used.
    """
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        topics = Topics(f"bench-{uuid4().hex[:12]}")
        direct = f"embedded:{folder}" if address == EMBEDDED else address
        async with _delayed(direct, delay_ms) as reached, await open_log(reached) as log:
            await log.create_topics(topics.specs())
            async with (
                running(["engine"], reached, topics, folder) as engine,
                Client.open(log, topics) as client,
            ):
                try:
                    await client.resume_queue(QUEUE, timeout=_START_SECONDS)
                except ReplyTimeout as error:
                    engine.check()
                    raise MeasureFailed(f"the engine does not reply: {error}") from error
                yield Installation(reached, log, topics, client, engine, folder)


async def describe_flush(log: Log, topics: Topics) -> str | None:
    """Say whether the brokers flush a command before they confirm it. None if the log is not in Kafka."""
    replicas = (await log.describe_topics([topics.commands]))[topics.commands].replicas
    if replicas is None:
        return None
    if replicas.flush_messages is None:
        flush = "the brokers do not say whether they flush"
    elif replicas.flush_messages == 1:
        flush = "each write is flushed"
    else:
        flush = "writes are not flushed"
    return f"replication factor {replicas.factor}, {flush}"


@asynccontextmanager
async def _delayed(address: str, delay_ms: float) -> AsyncIterator[str]:
    if not delay_ms:
        yield address
        return
    if address.startswith("kafka:") and not re.fullmatch(r"kafka://127\.0\.0\.1:\d+", address):
        raise MeasureFailed("a delay needs a single broker on 127.0.0.1")
    async with AsyncExitStack() as stack:
        if (folder := embedded_folder(address)) is not None:
            server = await EmbeddedPostgres.start(folder)
            stack.push_async_callback(server.stop)
            address = server.dsn
        proxy = await stack.enter_async_context(Proxy.running(address))
        proxy.delay = delay_ms / 1_000
        yield proxy.dsn


@asynccontextmanager
async def running(
    arguments: Sequence[str], address: str, topics: Topics, folder: str, **variables: str
) -> AsyncIterator[RunningRole]:
    """Run a role. Raises `MeasureFailed` if it ends early, or does not stop gracefully."""
    environment = {
        **os.environ,
        "TIDELOG_LOG": address,
        "TIDELOG_PREFIX": topics.prefix,
        "TIDELOG_STORE": f"{folder}/store",
        "TIDELOG_POSTGRES": f"embedded:{folder}",
        **variables,
    }
    with TemporaryFile() as stderr:
        process = await RoleProcess.start(arguments, environment=environment, directory=_ROOT, stderr=stderr)
        role = RunningRole(process, stderr)
        try:
            yield role
            if not role.was_ended:
                await role.end()
        finally:
            process.kill()
            await process.end(timeout=_STOP_SECONDS)


async def _read(reader: Reader) -> list[Record]:
    return await reader.read(max_records=5_000, timeout=0.2)
