"""The job queues that `make bench-peers` compares, with the settings that their documentation recommends.

Earlier releases run this file too, so it uses only what they have.
"""

import asyncio
import base64
import os
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import cycle, islice
from math import ceil
from pathlib import Path
from typing import Any, Final

import asyncpg
import orjson
from tests.providers.programs import find_program

from bench.figures import MeasureFailed
from tidelog import App, Client, NewJob
from tidelog.log.postgres.log import PostgresLog

FILE: Final = "BENCH_FILE"
"""The variable with the file to which workers write a line for each job."""
LINE_BYTES: Final = 36
"""The size of each line: two times in seconds since 1970, with microseconds."""
_KAFKA: Final = "BENCH_KAFKA"
_TOPIC: Final = "BENCH_TOPIC"
HANDLER_SECONDS: Final = "BENCH_HANDLER_SECONDS"
"""The variable with the time that each handler sleeps."""
_HANDLER_SECONDS: Final = float(os.environ.get(HANDLER_SECONDS, "0"))
_KAFKA_AT_ONCE: Final = 200
"""For taskiq, which has no call for many jobs. It is much slower if 10,000 calls wait for aiokafka."""
_CELERY_PROCESSES: Final = 10
"""At most. For more slots they prefetch jobs."""
_TIMEOUT_SECONDS: Final = 120.0
_STOP_SECONDS: Final = 5.0
_DAY_SECONDS: Final = 86_400
_WITHOUT_FLUSH: Final = "The broker does not flush, so a power failure can lose the last confirmed jobs."

app = App()


@app.job("bench-peers", queue="bench")
async def ran(sent_at: float, filler: str) -> None:
    """Write when the job was sent and started, in seconds since 1970."""
    _write(sent_at, filler)
    if _HANDLER_SECONDS:
        await asyncio.sleep(_HANDLER_SECONDS)


def _ran_blocking(sent_at: float, filler: str) -> None:
    _write(sent_at, filler)
    if _HANDLER_SECONDS:
        time.sleep(_HANDLER_SECONDS)


def _write(sent_at: float, filler: str) -> None:  # noqa: ARG001  makes a payload of 200 bytes
    os.write(_file(), b"%f %f\n" % (sent_at, time.time()))


def _file() -> int:
    if not _opened:
        _opened.append(os.open(os.environ[FILE], os.O_WRONLY | os.O_APPEND))
    return _opened[0]


_opened: list[int] = []


def _payload() -> dict[str, Any]:
    return {"sent_at": time.time(), "filler": base64.b64encode(os.urandom(120)).decode()}


@dataclass(frozen=True, slots=True)
class Setup:
    """A run of a scenario, and its servers.

    Attributes:
        folder: an empty folder.
        postgres: the address of a new server.
        kafka, kafka_data: the address and the folder of a broker. Empty unless the tool uses one.
        servers: their process ids.
        slots: how many jobs the worker runs at once, whatever the tool's default is.
        queues: over how many queues the jobs are spread.
    """

    tool: str
    scenario: str
    jobs: int
    folder: str
    postgres: str
    kafka: str
    kafka_data: str
    servers: Sequence[int]
    slots: int
    queues: int

    @property
    def queue_names(self) -> list[str]:
        """The first is that of the handler."""
        return ["bench", *(f"bench-{number}" for number in range(1, self.queues))]


class Tool(ABC):
    """A job queue on servers that are running.

    Attributes:
        guarantees: what a confirmed job can rely on.
        share: the part of a scenario's jobs that it runs, so that a slow tool does not take minutes.
        has_queues: whether it follows `Setup.queues`.
    """

    guarantees: str
    share = 1.0
    has_queues = False
    uses_postgres = True
    uses_kafka = False

    def __init__(self, setup: Setup, database: Any, producer: Any) -> None:
        self._setup = setup
        self._database = database
        self._producer = producer

    @abstractmethod
    async def enqueue(self) -> None:
        """Enqueue a job, and return when it is stored durably."""

    @abstractmethod
    async def enqueue_many(self, count: int) -> None:
        """Enqueue jobs in the fastest way that the tool documents."""

    @abstractmethod
    def worker(self) -> Sequence[str]:
        """The arguments of Python that run a worker."""

    @classmethod
    @abstractmethod
    def running(cls, setup: Setup, database: Any) -> AbstractAsyncContextManager[Tool]:
        """Install the tool, and run all of it but the worker. `database` is a connection of asyncpg."""

    async def shows_ended(self, jobs: int) -> bool:  # noqa: ARG002
        """Whether its tables, if it has any, show that all of these jobs have ended."""
        return True

    async def clean_up(self) -> None:  # noqa: B027  most tools leave it all to Postgres
        """Do now what the tool does with ended jobs in the next days."""

    def files(self, *, staying: bool = False) -> Iterable[Path]:  # noqa: ARG002
        """Its data outside of Postgres. With `staying`, only what no retention deletes."""
        return ()


class Tidelog(Tool):
    """With an engine and a projector, each in its own process."""

    guarantees = (
        "A repeated enqueue creates no second job. The job of a lost worker runs again, and its late results"
        " are rejected. The log keeps the history."
    )
    _ENDED = "SELECT coalesce(sum(count), 0) FROM tidelog.queue_depths WHERE state = 'Succeeded'"
    _ALL_IS_READ = """
        INSERT INTO tidelog_log.reported_offsets (partition_id, group_name, next_offset)
        SELECT DISTINCT p.id, g.name, 1::bigint << 62 FROM tidelog_log.partitions p, tidelog_log.groups g
        ON CONFLICT (partition_id, group_name) DO UPDATE SET next_offset = excluded.next_offset
    """
    """Retention waits for the readers' next reports, which come seconds later."""
    has_queues = True
    init_options: Sequence[str] = ()
    _producer: Client
    _engine: AsyncExitStack

    async def enqueue(self) -> None:
        await self._producer.enqueue(ran.job(**_payload()))

    async def enqueue_many(self, count: int) -> None:
        await self._producer.enqueue_many(self._jobs(count), timeout=_TIMEOUT_SECONDS)

    def _jobs(self, count: int) -> list[NewJob]:
        queues = islice(cycle(self._setup.queue_names), count)
        return [NewJob(ran.job(**_payload()), queue=queue) for queue in queues]

    def worker(self) -> Sequence[str]:
        if self._setup.scenario == "idle":
            return role("up", "bench.tools:app", "--no-monitor")
        shares = ",".join(f"{queue}=1" for queue in self._setup.queue_names)  # as for declared queues
        return role("worker", "bench.tools:app", "--concurrency", str(self._setup.slots), "--weights", shares)

    @classmethod
    @asynccontextmanager
    async def running(cls, setup: Setup, database: Any) -> AsyncIterator[Tool]:
        """A new installation."""
        os.environ.update(
            TIDELOG_LOG=f"kafka://{setup.kafka}" if setup.kafka else setup.postgres,
            TIDELOG_POSTGRES=setup.postgres,
            TIDELOG_PREFIX=Path(setup.folder).name,
            TIDELOG_STORE=f"{setup.folder}/store",
        )
        init = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tidelog", "init", *cls.init_options, stdout=asyncio.subprocess.DEVNULL
        )
        if await init.wait():
            raise MeasureFailed("`tidelog init` failed")
        await cls.adjust(setup)
        async with AsyncExitStack() as engine, AsyncExitStack() as stack:
            client = await stack.enter_async_context(app.client())
            if setup.scenario != "idle":
                await engine.enter_async_context(process([sys.executable, *role("engine")]))
                await stack.enter_async_context(process([sys.executable, *role("projector")]))
                await client.resume_queue("bench", timeout=_TIMEOUT_SECONDS)
            tool = cls(setup, database, client)
            tool._engine = engine
            yield tool

    @classmethod
    async def adjust(cls, setup: Setup) -> None:
        """Change what `tidelog init` has created, before the roles start."""

    async def shows_ended(self, jobs: int) -> bool:
        return bool(await self._database.fetchval(self._ENDED) == jobs)

    async def clean_up(self) -> None:
        """Start the engine again with a retention that has passed, then let the log's cleaner run."""
        await self._engine.aclose()
        async with process([sys.executable, *role("engine")], {"TIDELOG_RETENTION_SUCCEEDED": "1s"}):
            await self._producer.resume_queue("bench", timeout=_TIMEOUT_SECONDS)
            async with asyncio.timeout(10 * _TIMEOUT_SECONDS):
                while not await self.shows_ended(0):  # noqa: ASYNC110  there is no event for it
                    await asyncio.sleep(0.1)
        if not self.uses_kafka:
            if await self._database.fetchval("SELECT to_regclass('tidelog_log.reported_offsets')"):
                await self._database.execute(self._ALL_IS_READ)
            ahead = 0
            async with await PostgresLog.open(self._setup.postgres, clock=lambda: time.time() + ahead) as log:
                for ahead in (_DAY_SECONDS, 8 * _DAY_SECONDS):  # noqa: B007  the clock reads it
                    await log.clean()

    def files(self, *, staying: bool = False) -> Iterable[Path]:
        if self.uses_kafka:
            topics = "transitions" if staying else "*"
            yield from Path(self._setup.kafka_data).glob(f"{Path(self._setup.folder).name}.{topics}-*/*.log")
        if not staying:
            yield from Path(self._setup.folder, "store").rglob("*.*")


def role(*arguments: str) -> Sequence[str]:
    """The arguments of Python that run a role of Tidelog, and count its requests to Kafka."""
    return "-m", "bench.requests", *arguments, "--log-level", "warning"


class TidelogSend(Tidelog):
    """`send` and `send_many` return when the log has the jobs, as an INSERT does."""

    async def enqueue(self) -> None:
        await self._producer.send(ran.job(**_payload()))

    async def enqueue_many(self, count: int) -> None:
        await self._producer.send_many(self._jobs(count), timeout=_TIMEOUT_SECONDS)


class TidelogKafka(Tidelog):
    """With its log in Kafka."""

    guarantees = f"{Tidelog.guarantees} The broker flushes each write."
    uses_kafka = True


class TidelogKafkaUnflushed(TidelogKafka):
    """With topics that leave the flush to the operating system. It shows what the flush costs."""

    guarantees = f"{Tidelog.guarantees} {_WITHOUT_FLUSH}"

    @classmethod
    async def adjust(cls, setup: Setup) -> None:
        from aiokafka.admin import AIOKafkaAdminClient
        from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType

        from tidelog.log.kafka import topic_configs as kafka
        from tidelog.log.topics import Topics

        if not hasattr(kafka, "FLUSH"):  # releases before 0.12.0 never flush
            return
        from tidelog.log.kafka.patches.requests import IncrementalAlterConfigsRequest

        resources = []
        for spec in Topics(Path(setup.folder).name).specs():
            configs = kafka.topic_configs(spec, factor=1, min_insync=1)
            del configs[kafka.FLUSH]
            resources.append(ConfigResource(ConfigResourceType.TOPIC, spec.name, configs))
        admin = AIOKafkaAdminClient(bootstrap_servers=setup.kafka)
        await admin.start()
        try:
            responses = await admin.alter_configs(resources)
            for name in ("__transaction_state", "__consumer_offsets"):  # their other settings must stay
                never = IncrementalAlterConfigsRequest(name, {kafka.FLUSH: str(2**63 - 1)})
                await admin._send_request(never)  # noqa: SLF001
        finally:
            await admin.close()
        if any(code for response in responses for code, *_ in response.resources):
            raise MeasureFailed(f"the broker has not turned off the flush: {responses}")


class TidelogKafkaSized(TidelogKafka):
    """With a partition of `replies` for about each worker of the scenario `crowd`."""

    init_options = ("--reply-partitions", "256")


class Pgqueuer(Tool):
    """With asyncpg, as its documentation recommends, and uvloop, as its command line has it.

    It fetches half of its slots at once, the most that it allows. Its entry points stand for queues.
    """

    guarantees = (
        "The job of a lost worker runs again. Finished jobs are deleted, and a table has their history."
    )
    has_queues = True

    async def enqueue(self) -> None:
        await self._producer.enqueue("bench", orjson.dumps(_payload()))

    async def enqueue_many(self, count: int) -> None:
        payloads = [orjson.dumps(_payload()) for _ in range(count)]
        await self._producer.enqueue(
            list(islice(cycle(self._setup.queue_names), count)), payloads, [0] * count
        )

    def worker(self) -> Sequence[str]:
        return "-m", "bench.tools", "pgqueuer", orjson.dumps(self._setup).decode()

    async def shows_ended(self, jobs: int) -> bool:  # noqa: ARG002
        return not await self._database.fetchval("SELECT EXISTS (SELECT FROM pgqueuer)")

    @classmethod
    @asynccontextmanager
    async def running(cls, setup: Setup, database: Any) -> AsyncIterator[Tool]:
        """Its tables."""
        from pgqueuer.queries import Queries

        async with asyncpg.create_pool(setup.postgres) as pool:
            queries = Queries.from_asyncpg_pool(pool)
            await queries.install()
            yield cls(setup, database, queries)

    @staticmethod
    def work(setup: Setup) -> None:
        """Run jobs until the process is killed."""
        import uvloop

        uvloop.run(Pgqueuer._work(setup))

    @staticmethod
    async def _work(setup: Setup) -> None:
        from pgqueuer import PgQueuer

        async def handle(job: Any) -> None:
            await ran.function(**orjson.loads(job.payload))

        async with asyncpg.create_pool(setup.postgres) as pool:
            queue = PgQueuer.from_asyncpg_pool(pool)
            for name in setup.queue_names:
                queue.entrypoint(name)(handle)
            if setup.tool == "pgqueuer-unlimited":  # its defaults
                await queue.run()
            else:
                await queue.run(batch_size=setup.slots // 2, max_concurrent_tasks=setup.slots)


class Procrastinate(Tool):
    """With psycopg and its pool, which it requires."""

    guarantees = (
        "The job of a lost worker runs again if a task of your own retries it. Finished jobs are kept."
    )
    share = 0.1

    async def enqueue(self) -> None:
        await self._producer.defer_async(**_payload())

    async def enqueue_many(self, count: int) -> None:
        await self._producer.batch_defer_async(*(_payload() for _ in range(count)))

    def worker(self) -> Sequence[str]:
        return "-m", "bench.tools", "procrastinate", orjson.dumps(self._setup).decode()

    async def shows_ended(self, jobs: int) -> bool:
        ended = "SELECT count(*) FROM procrastinate_jobs WHERE status = 'succeeded'"
        return bool(await self._database.fetchval(ended) == jobs)

    @staticmethod
    def _app(dsn: str) -> tuple[Any, Any]:
        from procrastinate import App as ProcrastinateApp
        from procrastinate import PsycopgConnector

        peer = ProcrastinateApp(connector=PsycopgConnector(conninfo=dsn))
        return peer, peer.task(name="bench")(ran.function)

    @classmethod
    @asynccontextmanager
    async def running(cls, setup: Setup, database: Any) -> AsyncIterator[Tool]:
        """Its tables."""
        peer, task = cls._app(setup.postgres)
        async with peer.open_async():
            await peer.schema_manager.apply_schema_async()
            yield cls(setup, database, task)

    @classmethod
    def work(cls, setup: Setup) -> None:
        """Run jobs until the process is killed."""
        asyncio.run(cls._work(setup))

    @classmethod
    async def _work(cls, setup: Setup) -> None:
        peer, _ = cls._app(setup.postgres)
        async with peer.open_async():
            await peer.run_worker_async(concurrency=setup.slots)


class Taskiq(Tool):
    """With Kafka and uvloop. By default its consumer has no group, and misses jobs that were sent before."""

    guarantees = (
        "A worker commits offsets every 5 s, also of unfinished jobs. If it is lost, these are lost,"
        f" and later ones run again. The topic keeps all jobs until its retention ends. {_WITHOUT_FLUSH}"
    )
    uses_postgres = False
    uses_kafka = True

    async def enqueue(self) -> None:
        await self._producer.kiq(**_payload())

    async def enqueue_many(self, count: int) -> None:
        for first in range(0, count, _KAFKA_AT_ONCE):
            await asyncio.gather(*(self.enqueue() for _ in range(min(_KAFKA_AT_ONCE, count - first))))

    def worker(self) -> Sequence[str]:
        options = ["--workers", "1", "--log-level", "WARNING", "--max-async-tasks", str(self._setup.slots)]
        return "-m", "taskiq", "worker", "bench.tools:taskiq_broker", *options

    @classmethod
    @asynccontextmanager
    async def running(cls, setup: Setup, database: Any) -> AsyncIterator[Tool]:
        """A new topic."""
        os.environ.update({_KAFKA: setup.kafka, _TOPIC: Path(setup.folder).name})
        peer = taskiq_broker()
        await peer.startup()
        try:
            yield cls(setup, database, peer.find_task("bench"))
        finally:
            await peer.shutdown()


def taskiq_broker() -> Any:
    """Taskiq's command line calls this."""
    from taskiq_aio_kafka import AioKafkaBroker

    topic = os.environ[_TOPIC]
    peer = AioKafkaBroker(os.environ[_KAFKA], kafka_topic=topic)
    peer.configure_consumer(group_id=topic, auto_offset_reset="earliest")
    peer.task("bench")(ran.function)
    return peer


class Celery(Tool):
    """With Redis, and processes, which ran more of these jobs than threads or gevent.

    Redis writes to disk every second, as its documentation recommends. If it did so for each job, Celery
    would be about half as fast.
    """

    guarantees = (
        "A power failure can lose the jobs that were confirmed in the last second. The job of a lost worker"
        " runs again after an hour. Finished jobs are deleted."
    )
    share = 0.1
    uses_postgres = False

    async def enqueue(self) -> None:
        self._producer.apply_async(kwargs=_payload())

    async def enqueue_many(self, count: int) -> None:
        with self._producer.app.producer_or_acquire() as producer:
            for _ in range(count):
                self._producer.apply_async(kwargs=_payload(), producer=producer)

    def worker(self) -> Sequence[str]:
        return "-m", "bench.tools", "celery", orjson.dumps(self._setup).decode()

    @staticmethod
    def _address(setup: Setup) -> str:
        return f"redis+socket://{setup.folder}/redis.sock"

    @staticmethod
    def _app(address: str) -> tuple[Any, Any]:
        from celery import Celery as CeleryApp

        peer = CeleryApp("bench", broker=address)
        peer.conf.update(
            task_ignore_result=True,
            task_acks_late=True,  # otherwise the job of a lost worker is lost
            task_reject_on_worker_lost=True,
        )
        return peer, peer.task(name="bench")(_ran_blocking)

    @classmethod
    @asynccontextmanager
    async def running(cls, setup: Setup, database: Any) -> AsyncIterator[Tool]:
        """A new server."""
        program = find_program("redis-server")
        if program is None:
            raise MeasureFailed("Celery needs Redis. Install the package redis-server.")
        options = "--port 0 --unixsocket redis.sock --appendonly yes --appendfsync everysec"
        async with process([program, "--dir", setup.folder, "--logfile", "log", *options.split()]):
            peer, task = cls._app(cls._address(setup))
            with peer.connection_for_write() as connection:
                connection.ensure_connection(max_retries=100, interval_start=0.1, interval_step=0)
            yield cls(setup, database, task)

    @classmethod
    def work(cls, setup: Setup) -> None:
        """Run jobs until the process is killed."""
        processes = min(setup.slots, _CELERY_PROCESSES)
        ahead = ceil(setup.slots / processes)
        options = ["--concurrency", str(processes), "--prefetch-multiplier", str(ahead)]
        cls._app(cls._address(setup))[0].worker_main(["--quiet", "worker", *options])


TOOLS: Final[Mapping[str, type[Tool]]] = {
    "pgqueuer": Pgqueuer,
    "pgqueuer-unlimited": Pgqueuer,
    "tidelog": Tidelog,
    "tidelog-send": TidelogSend,
    "tidelog-kafka": TidelogKafka,
    "tidelog-kafka-unflushed": TidelogKafkaUnflushed,
    "tidelog-kafka-256": TidelogKafkaSized,
    "procrastinate": Procrastinate,
    "taskiq-kafka": Taskiq,
    "celery-redis": Celery,
}
WORKERS: Final[Mapping[str, Callable[[Setup], None]]] = {
    "pgqueuer": Pgqueuer.work,
    "procrastinate": Procrastinate.work,
    "celery": Celery.work,
}
"""What `python -m bench.tools NAME SETUP` runs."""


@asynccontextmanager
async def process(
    command: Sequence[str], environment: Mapping[str, str] | None = None
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a program. Stop it at the end, and kill what is left of it and its children."""
    started = await asyncio.create_subprocess_exec(
        *command, env={**os.environ, **(environment or {})}, start_new_session=True
    )
    try:
        yield started
    finally:
        with suppress(ProcessLookupError, TimeoutError):
            started.terminate()  # a member of a group that is killed keeps its partitions for a while
            await asyncio.wait_for(started.wait(), _STOP_SECONDS)
        with suppress(ProcessLookupError):
            os.killpg(started.pid, signal.SIGKILL)
        await started.wait()


if __name__ == "__main__":
    WORKERS[sys.argv[1]](Setup(**orjson.loads(sys.argv[2])))
