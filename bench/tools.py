"""The job queues that `make bench-peers` compares, with the settings that their documentation recommends."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, TypeAlias

import asyncpg
import orjson
from tests.providers.kafka import prepare, running_kafka
from tests.providers.packages import find_program

from bench.figures import MeasureFailed
from bench.installation import EMBEDDED, installed
from tidelog import App
from tidelog.client.client import Client
from tidelog.client.newjob import NewJob
from tidelog_events.identity import QueueName
from tidelog_projections.postgres.embedded import EmbeddedPostgres

FILE: Final = "BENCH_FILE"
"""The variable with the file to which workers write a line for each job."""
LINE_BYTES: Final = 36
"""The size of each line: two times in seconds since 1970, with microseconds."""
_KAFKA: Final = "BENCH_KAFKA"
_CONCURRENCY: Final = 500
_FETCHED_AT_ONCE: Final = 250
"""For pgqueuer. With 10, its default, a drain takes several times as long."""
_KAFKA_AT_ONCE: Final = 200
"""For taskiq, which has no call for many jobs. It is much slower if 10,000 calls wait for aiokafka."""
_TIMEOUT_SECONDS: Final = 120.0
_FILLER: Final = "x" * 160
_WITHOUT_REPLICAS: Final = "On a single broker, a power failure can lose the last confirmed jobs."

app = App()


@app.job("bench-peers", queue=QueueName("bench"))
async def ran(sent_at: float, filler: str) -> None:
    """Write when the job was sent and started, in seconds since 1970."""
    _write(sent_at, filler)


def _write(sent_at: float, filler: str) -> None:  # noqa: ARG001  makes a payload of 200 bytes
    os.write(_file(), b"%f %f\n" % (sent_at, time.time()))


def _file() -> int:
    if not _opened:
        _opened.append(os.open(os.environ[FILE], os.O_WRONLY | os.O_APPEND))
    return _opened[0]


_opened: list[int] = []


def _payload() -> dict[str, Any]:
    return {"sent_at": time.time(), "filler": _FILLER}


class Tool(ABC):
    """A job queue on servers that are running.

    Attributes:
        guarantees: what a confirmed job can rely on.
    """

    guarantees: str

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
    def running(cls) -> AbstractAsyncContextManager[Running]:
        """Start new servers, and stop them at the end."""


Running: TypeAlias = tuple[Tool, Mapping[str, str]]
"""A tool, and the environment of its workers."""


class Tidelog(Tool):
    """With an engine in its own process. `enqueue` waits for its reply."""

    guarantees = (
        "A repeated enqueue creates no second job. The job of a lost worker runs again, and its late results"
        " are rejected. The log keeps the history."
    )

    def __init__(self, client: Client) -> None:
        self._client = client

    async def enqueue(self) -> None:
        await self._client.enqueue(NewJob(ran.job(**_payload())))

    async def enqueue_many(self, count: int) -> None:
        await self._client.enqueue_many(
            [NewJob(ran.job(**_payload())) for _ in range(count)], timeout=_TIMEOUT_SECONDS
        )

    def worker(self) -> Sequence[str]:
        return "-m", "tidelog", "worker", "bench.tools:app", "--concurrency", str(_CONCURRENCY)

    @classmethod
    def running(cls) -> AbstractAsyncContextManager[Running]:
        """A new installation."""
        return cls._on(EMBEDDED)

    @classmethod
    @asynccontextmanager
    async def _on(cls, log: str) -> AsyncIterator[Running]:
        async with installed(log) as installation:
            environment = {"TIDELOG_LOG": installation.address, "TIDELOG_PREFIX": installation.topics.prefix}
            yield cls(installation.client), environment


class TidelogSend(Tidelog):
    """`send` and `send_many` return when the log has the jobs, as an INSERT does."""

    async def enqueue(self) -> None:
        await self._client.send(NewJob(ran.job(**_payload())))

    async def enqueue_many(self, count: int) -> None:
        await self._client.send_many(
            [NewJob(ran.job(**_payload())) for _ in range(count)], timeout=_TIMEOUT_SECONDS
        )


class TidelogKafka(Tidelog):
    """With its log in Kafka."""

    guarantees = f"{Tidelog.guarantees} {_WITHOUT_REPLICAS}"

    @classmethod
    @asynccontextmanager
    async def running(cls) -> AsyncIterator[Running]:
        """A new broker and installation."""
        with _kafka() as address:
            async with cls._on(f"kafka://{address}") as found:
                yield found


class Pgqueuer(Tool):
    """With asyncpg, as its documentation recommends, and uvloop, as its command line has it."""

    guarantees = (
        "The job of a lost worker runs again. Finished jobs are deleted, and a table has their history."
    )

    def __init__(self, dsn: str, queries: Any) -> None:
        self._dsn = dsn
        self._queries = queries

    async def enqueue(self) -> None:
        await self._queries.enqueue("bench", orjson.dumps(_payload()))

    async def enqueue_many(self, count: int) -> None:
        payloads = [orjson.dumps(_payload()) for _ in range(count)]
        await self._queries.enqueue(["bench"] * count, payloads, [0] * count)

    def worker(self) -> Sequence[str]:
        return "-m", "bench.tools", "pgqueuer", self._dsn

    @classmethod
    @asynccontextmanager
    async def running(cls) -> AsyncIterator[Running]:
        """A new server with its tables."""
        from pgqueuer.queries import Queries

        async with _server() as dsn, asyncpg.create_pool(dsn) as pool:
            queries = Queries.from_asyncpg_pool(pool)
            await queries.install()
            yield cls(dsn, queries), {}

    @staticmethod
    def work(dsn: str) -> None:
        """Run jobs until the process is killed."""
        import uvloop

        uvloop.run(Pgqueuer._work(dsn))

    @staticmethod
    async def _work(dsn: str) -> None:
        from pgqueuer import PgQueuer

        async def handle(job: Any) -> None:
            await ran.function(**orjson.loads(job.payload))

        async with asyncpg.create_pool(dsn) as pool:
            queue = PgQueuer.from_asyncpg_pool(pool)
            queue.entrypoint("bench")(handle)
            await queue.run(batch_size=_FETCHED_AT_ONCE)


class Procrastinate(Tool):
    """With psycopg and its pool, which it requires."""

    guarantees = (
        "The job of a lost worker runs again if a task of your own retries it. Finished jobs are kept."
    )

    def __init__(self, dsn: str, task: Any) -> None:
        self._dsn = dsn
        self._task = task

    async def enqueue(self) -> None:
        await self._task.defer_async(**_payload())

    async def enqueue_many(self, count: int) -> None:
        await self._task.batch_defer_async(*(_payload() for _ in range(count)))

    def worker(self) -> Sequence[str]:
        return "-m", "bench.tools", "procrastinate", self._dsn

    @staticmethod
    def _app(dsn: str) -> tuple[Any, Any]:
        from procrastinate import App as ProcrastinateApp
        from procrastinate import PsycopgConnector

        peer = ProcrastinateApp(connector=PsycopgConnector(conninfo=dsn))
        return peer, peer.task(name="bench")(ran.function)

    @classmethod
    @asynccontextmanager
    async def running(cls) -> AsyncIterator[Running]:
        """A new server with its tables."""
        async with _server() as dsn:
            peer, task = cls._app(dsn)
            async with peer.open_async():
                await peer.schema_manager.apply_schema_async()
                yield cls(dsn, task), {}

    @classmethod
    def work(cls, dsn: str) -> None:
        """Run jobs until the process is killed."""
        asyncio.run(cls._work(dsn))

    @classmethod
    async def _work(cls, dsn: str) -> None:
        peer, _ = cls._app(dsn)
        async with peer.open_async():
            await peer.run_worker_async(concurrency=_CONCURRENCY)


class Taskiq(Tool):
    """With Kafka and uvloop. By default its consumer has no group, and misses jobs that were sent before."""

    guarantees = (
        "A worker commits offsets every 5 s, also of unfinished jobs. If it is lost, these are lost,"
        f" and later ones run again. The topic keeps all jobs until its retention ends. {_WITHOUT_REPLICAS}"
    )

    def __init__(self, task: Any) -> None:
        self._task = task

    async def enqueue(self) -> None:
        await self._task.kiq(**_payload())

    async def enqueue_many(self, count: int) -> None:
        for first in range(0, count, _KAFKA_AT_ONCE):
            await asyncio.gather(*(self.enqueue() for _ in range(min(_KAFKA_AT_ONCE, count - first))))

    def worker(self) -> Sequence[str]:
        options = "--workers", "1", "--max-async-tasks", str(_CONCURRENCY), "--log-level", "WARNING"
        return "-m", "taskiq", "worker", "bench.tools:taskiq_broker", *options

    @classmethod
    @asynccontextmanager
    async def running(cls) -> AsyncIterator[Running]:
        """A new broker with its topic."""
        with _kafka() as address:
            peer = taskiq_broker(address)
            await peer.startup()
            try:
                yield cls(peer.find_task("bench")), {_KAFKA: address}
            finally:
                await peer.shutdown()


def taskiq_broker(address: str | None = None) -> Any:
    """Taskiq's command line calls this."""
    from taskiq_aio_kafka import AioKafkaBroker

    peer = AioKafkaBroker(address or os.environ[_KAFKA])
    peer.configure_consumer(group_id="bench", auto_offset_reset="earliest")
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

    def __init__(self, address: str, task: Any) -> None:
        self._address = address
        self._task = task

    async def enqueue(self) -> None:
        self._task.apply_async(kwargs=_payload())

    async def enqueue_many(self, count: int) -> None:
        with self._task.app.producer_or_acquire() as producer:
            for _ in range(count):
                self._task.apply_async(kwargs=_payload(), producer=producer)

    def worker(self) -> Sequence[str]:
        return "-m", "bench.tools", "celery", self._address

    @staticmethod
    def _app(address: str) -> tuple[Any, Any]:
        from celery import Celery as CeleryApp

        peer = CeleryApp("bench", broker=address)
        peer.conf.update(
            task_ignore_result=True,
            task_acks_late=True,  # otherwise the job of a lost worker is lost
            task_reject_on_worker_lost=True,
            worker_prefetch_multiplier=128,  # for short jobs
        )
        return peer, peer.task(name="bench")(_write)

    @classmethod
    @asynccontextmanager
    async def running(cls) -> AsyncIterator[Running]:
        """A new server."""
        program = find_program("redis-server")
        if program is None:
            raise MeasureFailed("Celery needs Redis. Install the package redis-server.")
        with TemporaryDirectory(prefix="tidelog-bench-") as folder:
            options = "--port 0 --unixsocket redis.sock --appendonly yes --appendfsync everysec"
            async with process([program, "--dir", folder, "--logfile", "log", *options.split()]):
                address = f"redis+socket://{folder}/redis.sock"
                peer, task = cls._app(address)
                with peer.connection_for_write() as connection:
                    connection.ensure_connection(max_retries=100, interval_start=0.1, interval_step=0)
                yield cls(address, task), {}

    @classmethod
    def work(cls, address: str) -> None:
        """Run jobs until the process is killed."""
        cls._app(address)[0].worker_main(["--quiet", "worker"])


TOOLS: Final[Mapping[str, type[Tool]]] = {
    "tidelog": Tidelog,
    "tidelog, send": TidelogSend,
    "tidelog, kafka": TidelogKafka,
    "pgqueuer": Pgqueuer,
    "procrastinate": Procrastinate,
    "taskiq, kafka": Taskiq,
    "celery, redis": Celery,
}
WORKERS: Final[Mapping[str, Callable[[str], None]]] = {
    "pgqueuer": Pgqueuer.work,
    "procrastinate": Procrastinate.work,
    "celery": Celery.work,
}
"""What `python -m bench.tools NAME ADDRESS` runs."""


@asynccontextmanager
async def _server() -> AsyncIterator[str]:
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        server = await EmbeddedPostgres.start(Path(folder))
        try:
            yield server.dsn
        finally:
            await server.stop()


@contextmanager
def _kafka() -> Iterator[str]:
    prepare()
    with TemporaryDirectory(prefix="tidelog-bench-") as folder, running_kafka(Path(folder)) as broker:
        yield broker.address


@asynccontextmanager
async def process(
    command: Sequence[str], environment: Mapping[str, str] | None = None
) -> AsyncIterator[None]:
    """Run a program, and kill it and its children at the end."""
    started = await asyncio.create_subprocess_exec(
        *command, env={**os.environ, **(environment or {})}, start_new_session=True
    )
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(started.pid, signal.SIGKILL)
        await started.wait()


if __name__ == "__main__":
    WORKERS[sys.argv[1]](sys.argv[2])
