"""An installation whose roles run in the test's process: a real Postgres, and a log in memory for Kafka."""

import asyncio
import os
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from unittest.mock import patch
from uuid import uuid4

import pytest
from tests.at_work import BOUND, at_work
from tests.log.memory import MemoryLog, MemoryStore
from tests.providers.postgres import create_database, drop_database

from tidelog import App, Settings
from tidelog.log.address import open_log
from tidelog.log.kafka.log import KafkaLog
from tidelog.log.port import Committed
from tidelog.log.postgres.outbox import Outbox
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog.roles.projector.projector import Projector
from tidelog.runtime.connections import open_projection
from tidelog.runtime.observer_role import open_observers, select_observers
from tidelog.runtime.roles import on_own_loop
from tidelog.runtime.stopping import StopRequest
from tidelog.runtime.worker_role import open_worker
from tidelog.testing import WorkerSettings
from tidelog_projections.projection import Projection

TEMPLATE_VARIABLE = "TIDELOG_TEST_TEMPLATE"
"""`make mutants` creates one template for all its forks."""


async def create_template(server):
    dsn = await create_database(server)
    async with (
        await Projection.connect(dsn, migrate=True),
        await Outbox.open(dsn, Topics().commands, create=True),
    ):
        return dsn


@pytest.fixture(scope="module")
def template_dsn(postgres_server):
    """A module that imports this fixture gets databases with the tables and an outbox."""
    given = os.environ.get(TEMPLATE_VARIABLE)
    dsn = given or asyncio.run(create_template(postgres_server))
    yield dsn
    if not given:
        asyncio.run(drop_database(postgres_server, dsn))


class SharedStore(MemoryStore):
    """Adds what sources and sinks need of Kafka: topic ids, and offsets in transactions."""

    def __init__(self):
        super().__init__()
        self.generations = defaultdict(int)

    def delete_topic(self, topic):
        del self._topics[topic]
        self._groups = {key: group for key, group in self._groups.items() if key[1] != topic}
        self.generations[topic] += 1

    def delete_before(self, tp, offset):
        partition = self._partition(*tp)
        partition.start = offset
        partition.entries = [each for each in partition.entries if each.offset >= offset]

    async def append_and_commit(self, writer, records, group, offsets):
        self.append(records, fence=writer._fence)  # noqa: SLF001
        for tp, committed in offsets.items():
            if (group, tp.topic) not in self._groups:
                member = self.join(group, tp.topic, (asyncio.get_running_loop(), lambda: None))
                self.leave(group, tp.topic, member)
            state = self._groups[group, tp.topic]
            state.committed[tp.partition], state.notes[tp.partition] = committed.offset, committed.note


class SharedLog(MemoryLog):
    is_shared = True

    async def topic_ids(self, names):
        return {name: f"{name}-{self.store.generations[name]}" for name in await self.describe_topics(names)}

    async def committed(self, group, topic):
        return {
            tp: Committed(offset, each.notes.get(tp, ""))
            for each in await self.groups(group)
            for tp, offset in each.committed.items()
            if (each.name, tp.topic) == (group, topic)
        }

    async def writer(self, transactional_id, **options):
        writer = await super().writer(transactional_id, **options)
        writer.append_and_commit = lambda *arguments, **_: self.store.append_and_commit(writer, *arguments)
        return writer


class OneProcess:
    """Each method that is named after a role runs that role until the end of a block."""

    def __init__(self, postgres, **settings):
        self.settings = Settings(log="kafka://in-memory.invalid:1", postgres=postgres, **settings)
        self.app, self.topics, self.log = App(self.settings), self.settings.topics, SharedLog(SharedStore())

    async def __aenter__(self):
        async def connect(*_):
            return SharedLog(self.log.store)

        await self.log.create_topics(self.topics.specs(2, 2))
        async with AsyncExitStack() as stack:
            stack.enter_context(patch.object(KafkaLog, "open", connect))
            await stack.enter_async_context(self.log)
            self.projection = await stack.enter_async_context(open_projection(self.settings))
            self.client = await stack.enter_async_context(self.app.client())
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_):
        await self._stack.aclose()

    async def sql(self, statement, *arguments):
        return await self.projection.read(lambda connection: connection.fetch(statement, *arguments))

    def engine(self):
        return at_work(Engine(self.log, self.topics))

    def projector(self, delay=0.0):
        return at_work(Projector(self.log, self.topics, self.projection, delay=delay))

    def worker(self, **settings):
        return _running(self._open_worker(settings))

    def worker_on_own_loop(self, **settings):
        """Its handlers may block their event loop, and the other roles continue."""
        return _running(on_own_loop("worker", lambda: self._open_worker(settings)))

    def _open_worker(self, settings):
        chosen, stop = WorkerSettings(quarantine_after=0, **settings), StopRequest()
        return open_worker(self.app, chosen, stop, metrics_enabled=False, give_up=print)

    @asynccontextmanager
    async def observer(self, observer_id):
        """An observer, a source or a sink."""
        async with (
            select_observers(self.app, [observer_id], BOUND, metrics_enabled=False) as selected,
            _running(open_observers(self.app, selected)),
        ):
            yield


class OnRealLog(OneProcess):
    """The same roles on the log that the settings name."""

    def __init__(self, log, postgres, prefix=None):
        self.settings = Settings(log=log, postgres=postgres, prefix=prefix or f"test-{uuid4().hex}")
        self.app, self.topics = App(self.settings), self.settings.topics

    @asynccontextmanager
    async def running(self, partitions=1):
        async with (
            await open_log(self.settings.log) as self.log,
            await Projection.connect(self.settings.postgres, migrate=True) as self.projection,
        ):
            await self.log.create_topics(self.topics.specs(partitions, 1))
            async with self.engine(), self.app.client() as self.client:
                yield self


@asynccontextmanager
async def _running(opening):
    async with opening as role, at_work(SimpleNamespace(run=role)):
        yield
