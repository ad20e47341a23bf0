"""The measures of sources and sinks. They need Kafka."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from statistics import median
from typing import Final

import orjson
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from bench.figures import Figure
from bench.flood_jobs import calm
from bench.installation import Installation, RunningRole, running
from bench.jobs import QUEUE, noop
from bench.measures import Load, Values
from bench.topic_jobs import SLOW_SECONDS, echo
from tidelog.log.port import NewRecord, Reader, TopicPartition, TopicSpec

_APP: Final = "bench.topic_jobs:app"
_KEYS: Final = 1_000
_BATCH: Final = 1_000
_ROUNDS: Final = 3
_PLAIN_RECORDS: Final = 100
_BACKLOG_PER_JOB: Final = 50
"""By default, the backlog has a million records."""
_FLOOD_APP: Final = "bench.flood_jobs:app"
_FLOOD_PER_JOB: Final = 10
"""By default, the flood has 200,000 records."""
_CALM_SECONDS: Final = 0.1
_SECONDS: Final = 60.0

PLAIN = Figure("handlers of 50 ms: a plain aiokafka loop", "jobs/s")
SLOW = Figure(f"the same from a source, one partition with {_KEYS:,} keys", "jobs/s")
SLOW_RATIO = Figure("the same, compared with the loop", "times the rate", None, 30)
ENQUEUED = Figure("empty handlers: enqueue and run", "jobs/s")
SOURCE_RATIO = Figure(f"produce and run, {_KEYS:,} keys, compared with that", "% of the rate", None, 60)
KEYLESS_RATIO = Figure("the same without keys", "% of the rate", None, 60)
SINK_RATIO = Figure("the same with keys, until a sink has written all", "% of the rate")
SINK = Figure("empty handlers: from a source to a sink", "jobs/s")
LOOP = Figure("the same in a plain aiokafka loop with transactions", "jobs/s")
LOOP_RATIO = Figure("the loop, compared with source and sink", "times the rate")
BACKLOG = Figure("backlog in Kafka", "records")
IDLE_MEMORY = Figure("memory of the engine: before", "MB")
PAUSED_MEMORY = Figure("the same: the source is paused, no worker runs", "MB")
TENTH_MEMORY = Figure("the same: a tenth has run", "MB")
HALF_MEMORY = Figure("the same: half has run", "MB")
END_MEMORY = Figure("the same: all have run", "MB")
FLOOD = Figure("flood in the topic of a source", "records")
CALM_JOBS = Figure("jobs of another queue in its partition, one after another", "jobs")
CALM_MEDIAN = Figure("from their enqueue to their start, median", "ms")
CALM_LONGEST = Figure("the same, longest", "ms", None, 2_000)


async def _rates(installation: Installation, load: Load) -> Values:
    """Each rate is from the first enqueue or record to the last success, while the projector runs."""
    async with (
        installation.projector() as projector,
        _observing(installation),
        installation.worker(load.concurrency, _APP) as worker,
    ):
        outputs = await installation.log.reader({TopicPartition(f"{installation.topics.prefix}.out", 0): 0})

        async def rate(topic: str | None, *, keys: int = _KEYS) -> float:
            watch, began = await installation.watch(), time.perf_counter()
            async with asyncio.TaskGroup() as group:
                group.create_task(watch.succeeded(load.jobs, installation.engine, worker))
                if topic == "echo":
                    group.create_task(_read(outputs, load.jobs))
                if topic is not None:
                    await _produce(installation, topic, load.jobs, keys)
                for first in range(0, load.jobs if topic is None else 0, _BATCH):
                    jobs = [noop.job() for _ in range(min(_BATCH, load.jobs - first))]
                    await installation.client.enqueue_many(jobs, timeout=_SECONDS)
            seconds = time.perf_counter() - began
            await watch.close()
            await projector.reach(watch.offset)  # or its work would slow down the next measure
            return load.jobs / seconds

        await rate("echo")  # all processes have started after this
        rounds = []
        for _ in range(_ROUNDS):
            enqueued = await rate(None)
            rounds.append(
                {
                    ENQUEUED: enqueued,
                    SOURCE_RATIO: 100 * await rate("empty") / enqueued,
                    KEYLESS_RATIO: 100 * await rate("empty", keys=0) / enqueued,
                    SINK_RATIO: 100 * (piped := await rate("echo")) / enqueued,
                    SINK: piped,
                    LOOP: (looped := await _copying_loop(installation, load.jobs)),
                    LOOP_RATIO: looped / piped,
                }
            )
        slow = await rate("slow")
    plain = await _plain_loop(installation, min(load.jobs, _PLAIN_RECORDS))
    medians = {figure: median(each[figure] for each in rounds) for figure in rounds[0]}
    return {PLAIN: plain, SLOW: slow, SLOW_RATIO: slow / plain, **medians}


async def _backlog(installation: Installation, load: Load) -> Values:
    """Fill a topic, and read the engine's memory while its source works through it."""
    records, engine = _BACKLOG_PER_JOB * load.jobs, installation.engine
    await _create_topics(installation)
    await _produce(installation, "empty", records, _KEYS)
    values = {BACKLOG: float(records), IDLE_MEMORY: engine.memory_bytes / 1e6}
    watch = await installation.watch()
    async with installation.projector(), _observing(installation) as observe:
        groups = installation.topics.observer_group("source:bench-empty")
        while records > 10_000 and not any(group.notes for group in await installation.log.groups(groups)):
            observe.check()
            await asyncio.sleep(0.5)
        values[PAUSED_MEMORY] = engine.memory_bytes / 1e6
        async with installation.worker(load.concurrency, _APP) as worker:
            done = 0
            for figure, until in (
                (TENTH_MEMORY, records // 10),
                (HALF_MEMORY, records // 2),
                (END_MEMORY, records),
            ):
                done += len(await watch.succeeded(until - done, engine, worker, observe))
                values[figure] = engine.memory_bytes / 1e6
    return values


async def _flood(installation: Installation, load: Load) -> Values:
    """Flood the topic of a source, and time the jobs of another queue until all of the flood has run."""
    records = _FLOOD_PER_JOB * load.jobs
    async with (
        installation.projector(),
        _observing(installation, _FLOOD_APP) as observe,
        installation.worker(load.concurrency, _FLOOD_APP) as worker,
    ):
        await installation.client.call(calm.job(), timeout=_SECONDS)
        watch = await installation.watch()

        async def run_flood() -> None:
            await _produce(installation, "flood", records, keys=0)
            left = records
            while left:
                finished = await watch.succeeded(left, installation.engine, worker, observe)
                left -= sum(job.job_id.startswith(f"{QUEUE}/") for job in finished)

        delays: list[float] = []
        async with asyncio.TaskGroup() as group:
            flooding = group.create_task(run_flood())
            while not flooding.done():
                sent = time.time()
                delays.append(1_000 * (await installation.client.call(calm.job(), timeout=_SECONDS) - sent))
                await asyncio.sleep(_CALM_SECONDS)
        await watch.close()
    return {FLOOD: records, CALM_JOBS: len(delays), CALM_MEDIAN: median(delays), CALM_LONGEST: max(delays)}


@asynccontextmanager
async def _observing(installation: Installation, app: str = _APP) -> AsyncIterator[RunningRole]:
    await _create_topics(installation)
    arguments = (installation.address, installation.topics, installation.folder)
    async with running(["observe", app], *arguments) as observe:
        yield observe


async def _create_topics(installation: Installation) -> None:
    names = (
        f"{installation.topics.prefix}.{name}"
        for name in ("slow", "empty", "echo", "out", "loop", "copy", "flood")
    )
    await installation.log.create_topics([TopicSpec(name, 1) for name in names])


async def _produce(installation: Installation, name: str, count: int, keys: int) -> None:
    topic, producer = f"{installation.topics.prefix}.{name}", await installation.log.producer()
    for first in range(0, count, _BATCH):
        records = [
            NewRecord(topic, 0, b"%d" % (number % keys) if keys else None, b'{"id":%d}' % number)
            for number in range(first, min(first + _BATCH, count))
        ]
        await producer.append(records, timeout=_SECONDS)
    await producer.close()


async def _read(reader: Reader, count: int) -> None:
    while count > 0:
        count -= len(await reader.read(max_records=count, timeout=1.0))


async def _plain_loop(installation: Installation, count: int) -> float:
    """The records a second of a consumer that handles one after the other. It does not even commit."""
    topic, servers = f"{installation.topics.prefix}.slow", installation.address.removeprefix("kafka://")
    async with AIOKafkaConsumer(topic, bootstrap_servers=servers, auto_offset_reset="earliest") as consumer:
        await consumer.getone()
        began = time.perf_counter()
        for _ in range(count - 1):
            await consumer.getone()
            await asyncio.sleep(SLOW_SECONDS)
        return (count - 1) / (time.perf_counter() - began)


async def _copying_loop(installation: Installation, count: int) -> float:
    """The records a second of a loop that commits the outputs and the offsets of each batch together.

    As for a source with a sink, the time includes producing the records and reading the outputs.
    """
    prefix, servers = installation.topics.prefix, installation.address.removeprefix("kafka://")
    name, copies = f"{prefix}.loop", TopicPartition(f"{prefix}.copy", 0)
    outputs = await installation.log.reader({copies: await installation.log.end_offset(copies)})
    async with (
        AIOKafkaConsumer(name, bootstrap_servers=servers, isolation_level="read_committed") as consumer,
        AIOKafkaProducer(bootstrap_servers=servers, transactional_id=name) as producer,
    ):
        await consumer.seek_to_end()
        began, left = time.perf_counter(), count
        async with asyncio.timeout(_SECONDS), asyncio.TaskGroup() as group:
            group.create_task(_produce(installation, "loop", count, _KEYS))
            group.create_task(_read(outputs, count))
            while left:
                for tp, records in (await consumer.getmany(timeout_ms=1_000, max_records=_BATCH)).items():
                    async with producer.transaction():
                        for record in records:
                            output = await echo.function(orjson.loads(record.value))
                            await producer.send(copies.topic, orjson.dumps(output), record.key)
                        await producer.send_offsets_to_transaction({tp: records[-1].offset + 1}, name)
                    left -= len(records)
        seconds = time.perf_counter() - began
    await outputs.close()
    return count / seconds


TOPIC_MEASURES: Final = {"topics": _rates, "topic-backlog": _backlog, "topic-flood": _flood}
