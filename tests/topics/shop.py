"""An application between two topics, which confluent-kafka writes and reads."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from uuid import uuid4

import confluent_kafka
import orjson
from confluent_kafka.admin import AdminClient, NewTopic
from tests.at_work import at_work
from tests.cli.running import SECONDS, Installation
from tests.providers.waiting import until

from tidelog import App, Settings
from tidelog.admin.doctor.findings import Finding
from tidelog.admin.doctor.readers import judge_observer
from tidelog.log.address import open_log
from tidelog.observer.status import ObserverStatus, observer_statuses
from tidelog.runtime.observer_role import open_observers, select_observers
from tidelog.runtime.stopping import StopRequest
from tidelog.runtime.worker_role import open_worker
from tidelog.testing import WorkerSettings
from tidelog.util.clock import wall_clock


class Shop:
    """The names of one test: `name` is its job type and its queue, `orders` and `shipments` its topics."""

    def __init__(self, site: Installation, address: str, stack: AsyncExitStack) -> None:
        self.site, self.address, self.stack = site, address, stack
        self.name = f"ship-{uuid4().hex[:8]}"
        self.orders, self.shipments = f"{self.name}.orders", f"{self.name}.shipments"
        self.source, self.sink = f"source:{self.name}", f"sink:{self.name}"
        self.admin = stack.enter_context(AdminClient({"bootstrap.servers": address}))
        self.settings = Settings(**{name[8:].lower(): value for name, value in site.variables.items()})
        self.app = App(self.settings)

    def job(self, name=None, **options):
        return self.app.job(name or self.name, queue=self.name, **options)

    async def create(self, topic: str, partitions: int = 1, **config: str) -> None:
        future = self.admin.create_topics([NewTopic(topic, partitions, 1, config=config)])[topic]
        await asyncio.wrap_future(future)
        await until(lambda: topic in self.admin.list_topics(timeout=SECONDS).topics)

    async def delete(self, topic: str) -> None:
        await asyncio.wrap_future(self.admin.delete_topics([topic])[topic])
        await until(lambda: topic not in self.admin.list_topics(timeout=SECONDS).topics)

    async def trim(self, topic: str, offset: int) -> None:
        """Delete the records of partition 0 before an offset, as retention does. -1 is the end."""
        [future] = self.admin.delete_records([confluent_kafka.TopicPartition(topic, 0, offset)]).values()
        await asyncio.wrap_future(future)

    def producer(self, **options: object) -> confluent_kafka.Producer:
        return confluent_kafka.Producer({"bootstrap.servers": self.address, **options})

    async def produce(self, *records: tuple[object, object], **options: object) -> None:
        """Write keys and values to `orders`. A value that is not bytes or None becomes JSON."""
        producer, errors = self.producer(**{"enable.idempotence": True, "message.max.bytes": 10**8}), []
        for key, value in records:
            data = value if isinstance(value, bytes | None) else orjson.dumps(value)
            producer.produce(
                self.orders, data, key, on_delivery=lambda error, _: errors.append(error), **options
            )
        assert await asyncio.to_thread(producer.flush, SECONDS) == 0
        assert not any(errors)

    async def written(self, count: int = 0) -> list:
        """All committed records of `shipments`, as soon as there are `count`."""
        async with await open_log(self.settings.log) as log:
            numbers = range(await log.partitions(self.shipments))
        options = {"group.id": "unused", "enable.partition.eof": True, "enable.auto.commit": False}
        consumer = confluent_kafka.Consumer(
            {"bootstrap.servers": self.address, "fetch.wait.max.ms": 20, **options}
        )

        def read() -> list:
            consumer.assign([confluent_kafka.TopicPartition(self.shipments, number, 0) for number in numbers])
            found, ended, deadline = [], set(), time.monotonic() + SECONDS
            while len(found) < count or len(ended) < len(numbers):
                message = consumer.poll(SECONDS)
                assert time.monotonic() < deadline, f"{len(found)} of {count} records"
                if message.error() is None:
                    found.append(message)
                    ended.discard(message.partition())
                else:
                    ended.add(message.partition())
            return found

        try:
            return await asyncio.to_thread(read)
        finally:
            consumer.close()

    async def values(self, count: int = 0) -> list:
        return [orjson.loads(message.value()) for message in await self.written(count)]

    @asynccontextmanager
    async def observing(self, *ids: str, metrics: bool = False):
        """What `tidelog observe` runs."""
        async with (
            select_observers(self.app, ids, 1.0, metrics_enabled=metrics) as selected,
            open_observers(self.app, selected) as role,
            at_work(SimpleNamespace(run=role)),
        ):
            yield

    @asynccontextmanager
    async def working(self, **settings: object):
        chosen = WorkerSettings(**{"quarantine_after": 0.0, "grace_seconds": 0.0, **settings})
        async with (
            open_worker(self.app, chosen, StopRequest(), metrics_enabled=False, give_up=print) as role,
            at_work(SimpleNamespace(run=role)),
        ):
            yield

    async def start(self, **settings: object) -> None:
        """Run source, sink and worker until the test ends."""
        await self.stack.enter_async_context(self.observing())
        await self.stack.enter_async_context(self.working(**settings))

    async def jobs(self, count: int = 0, **filters: object) -> list:
        """The test's jobs in the order of their enqueues, as soon as there are `count`."""
        async with self.app.client() as client:

            async def found():
                jobs = [job async for job in client.jobs(queue=self.name, **filters)]
                return len(jobs) >= count and [jobs]

            records = [await client.get(job.job_id) for job in (await until(found))[0]]
        return sorted(records, key=lambda job: job.enqueue_sequence)

    async def command(self, *arguments: str) -> dict:
        """The JSON that a command prints."""
        with self.site.start(*arguments, "--json") as process:
            return orjson.loads(await asyncio.to_thread(process.output))

    async def status(self, observer_id: str) -> ObserverStatus | None:
        async with await open_log(self.settings.log) as log:
            found = await observer_statuses(log, self.settings.topics)
        return next((each for each in found if each.observer_id == observer_id), None)

    async def caught_up(self, observer_id: str) -> None:
        async def has_no_lag():
            status = await self.status(observer_id)
            return status and status.members and not status.events and not status.last_error

        await until(has_no_lag)

    async def finding(self, observer_id: str, text: str) -> Finding:
        """The finding of `tidelog doctor` that has this text, as soon as there is one."""

        async def find():
            status = await self.status(observer_id)
            findings = judge_observer(status, wall_clock()) if status else []
            return next((each for each in findings if text in each.message), None)

        return await until(find)
