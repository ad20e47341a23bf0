"""An installation in memory, for tests from end to end: a log, an engine, a client and real workers."""

import asyncio
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, TypeVar

from tests.at_work import at_work
from tests.log.memory import MemoryLog, MemoryStore

from tidelog.client.client import Client
from tidelog.handler.definitions import declare
from tidelog.log.port import Log, Reader, TopicPartition
from tidelog.log.topics import Topics
from tidelog.roles.engine.engine import Engine
from tidelog.roles.worker.metrics import WorkerMetrics
from tidelog.roles.worker.pump import LogFactory
from tidelog.roles.worker.registry import JobRegistry
from tidelog.roles.worker.settings import NO_LIMITS, WorkerLimits, WorkerSettings
from tidelog.roles.worker.worker import Worker
from tidelog.runtime.roles import Role, on_own_loop
from tidelog_events.codec import decode_transition
from tidelog_events.transitions import JobEvent

TOPICS = Topics()
PARTITIONS = 3
SECONDS = 30.0
"""The timeout of every wait; all of them take much less."""
E = TypeVar("E", bound=JobEvent)


class Installation:
    """Enqueue jobs with `client`. Workers open the log with `open_log`, which a test may replace."""

    def __init__(
        self, open_log: LogFactory, engine: AsyncExitStack, log: Log, client: Client, transitions: Reader
    ) -> None:
        self.open_log = open_log
        self._engine = engine
        self.log = log
        self.client = client
        self.registry = JobRegistry()
        self._transitions = transitions
        self._events: defaultdict[str, list[JobEvent]] = defaultdict(list)

    def job(self, function: Callable[..., Any], **options: Any) -> None:
        """Declare a handler. The job type is the name of the function."""
        declare(function.__name__, register=self.registry.add, **options)(function)

    def worker(
        self, *, limits: WorkerLimits = NO_LIMITS, metrics: WorkerMetrics | None = None, **settings: Any
    ) -> Worker:
        """A worker that does not run yet."""
        return Worker(
            registry=self.registry,
            open_log=self.open_log,
            topics=TOPICS,
            settings=WorkerSettings(**settings),
            client=self.client,
            limits=limits,
            metrics=metrics,
        )

    @asynccontextmanager
    async def running_worker(self, **settings: Any) -> AsyncIterator[Worker]:
        """Run a worker until the end of the block."""
        worker = self.worker(**settings)
        async with at_work(worker, bound=SECONDS):
            yield worker

    async def replace_engine(self) -> None:
        """Stop the engine. Another one takes over its partitions."""
        await self.stop_engine()
        await self.start_engine()

    async def stop_engine(self) -> None:
        """Leave the partitions without an engine."""
        await self._engine.aclose()

    async def start_engine(self) -> None:
        """Start an engine, after `stop_engine`."""
        await self._engine.enter_async_context(_running_engine(self.open_log))

    async def until(self, job_id: str, kind: type[E]) -> E:
        """Wait for an event of a job, and return it."""
        deadline = time.monotonic() + SECONDS
        while True:
            for event in self._events[job_id]:
                if isinstance(event, kind):
                    return event
            assert time.monotonic() < deadline, f"{job_id} has only {self.steps(job_id)}"
            for record in await self._transitions.read(max_records=1_000, timeout=0.2):
                read = decode_transition(record.value)
                if isinstance(read, JobEvent):
                    self._events[read.job_id].append(read)

    def events(self, job_id: str, kind: type[E]) -> list[E]:
        """The events of a kind that `until` has read for a job."""
        return [event for event in self._events[job_id] if isinstance(event, kind)]

    def steps(self, job_id: str) -> list[str]:
        """The types of a job's events that `until` has read, without renewals of the lease."""
        return [event.TYPE for event in self._events[job_id] if event.TYPE != "lease_renewed"]


@asynccontextmanager
async def running_installation() -> AsyncIterator[Installation]:
    """An installation with an engine, until the end of the block."""
    store = MemoryStore()

    async def open_log() -> Log:
        return MemoryLog(store)

    async with await open_log() as log:
        await log.create_topics(TOPICS.specs(PARTITIONS, 2))
        partitions = [TopicPartition(TOPICS.transitions, partition) for partition in range(PARTITIONS)]
        transitions = await log.reader(dict.fromkeys(partitions, 0))
        async with AsyncExitStack() as engine, Client.open(log, TOPICS) as client:
            await engine.enter_async_context(_running_engine(open_log))
            yield Installation(open_log, engine, log, client, transitions)


@asynccontextmanager
async def _running_engine(open_log: LogFactory) -> AsyncIterator[None]:
    """Run an engine on its own thread, since some handlers block the event loop of the test."""

    @asynccontextmanager
    async def open_engine() -> AsyncIterator[Role]:
        async with await open_log() as log:
            yield Engine(log, TOPICS).run

    async with on_own_loop("engine", open_engine) as run:
        stop = asyncio.Event()
        serving = asyncio.ensure_future(run(stop))
        yield
        stop.set()
        await serving
