"""The measures. Each uses a new installation, so that the order does not matter."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import truediv
from statistics import median, quantiles
from typing import Final, TypeAlias

from bench.figures import Figure
from bench.floor import plain_echo
from bench.installation import EMBEDDED, Installation, installed
from bench.jobs import QUEUE, noop, pickup, summary
from bench.rules import compare_claims, run_jobs
from bench.senders import REQUESTS, rates
from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import NewJob
from tidelog_events.identity import QueueName, partition_of
from tidelog_postgres.embedded import embedded_folder

Values: TypeAlias = Mapping[Figure, float]

_BATCH = 1_000
_TIMEOUT_SECONDS = 30.0
_PICKUP_RATE = 20
"""Jobs a second. So few that no job waits for another."""
_PICKUP_JOBS = 300
_WARM_UP_JOBS = 20
_CORE_BATCH = 100
_WAITING_PER_JOB = 5
"""By default, claims choose among 100,000 jobs."""
_MICROS = 1_000_000

CORE_SINGLE = Figure("core, one job per command", "commands/s", 30_000)
CORE_BATCHES = Figure(f"core, {_CORE_BATCH} jobs per command", "jobs/s")
CORE_LIMITS = Figure("claim with priorities and limits, compared with a plain queue", "times", 2)
ENQUEUE = Figure("enqueue", "jobs/s", None, 10_000)
ENQUEUE_CLIENT = Figure("enqueue, client", "CPU µs/job")
ENQUEUE_ENGINE = Figure("enqueue, engine", "CPU µs/job")
DRAIN = Figure("no-op drain", "jobs/s", 2_000, 5_000)
DRAIN_ENGINE = Figure("no-op drain, engine", "CPU µs/job")
DRAIN_WORKER = Figure("no-op drain, worker", "CPU µs/job")
SUSTAINED = Figure("enqueue, run and project at the same time", "jobs/s")
SUSTAINED_LAG = Figure("the same: from the last success until Postgres has it", "ms")
PICKUP_P50 = Figure(f"pickup at {_PICKUP_RATE} jobs/s, p50", "ms", 10, 30)
PICKUP_P95 = Figure(f"pickup at {_PICKUP_RATE} jobs/s, p95", "ms")
PICKUP_P99 = Figure(f"pickup at {_PICKUP_RATE} jobs/s, p99", "ms")
_SENDERS = 32
_SENDER_ROUNDS = 3
SEND = Figure(f"{_SENDERS} processes, each sends one job at a time", "jobs/s")
SEND_RATIO = Figure("the same, compared with INSERT into a table", "times")
SERVE = Figure(f"{_SENDERS} processes, each serves {REQUESTS} requests at a time", "jobs/s")
BACKLOG_P50 = Figure("pickup while another queue waits, p50", "ms")
BACKLOG_P95 = Figure("pickup while another queue waits, p95", "ms")
BACKLOG_RATIO = Figure("the same, compared with an empty installation, p50", "times", 1.1, 1.1)
DEPTH_RATIO = Figure("drain of a long queue, compared with a short one", "times")
ORDER_RATIO = Figure("drain with order keys, compared with plain jobs", "% of the rate", 80, 80)
ORDER_ENGINE = Figure("drain with order keys, engine", "CPU µs/job")
FAIR_RATIO = Figure("drain with fair turns, compared with plain jobs", "% of the rate", 80, 80)
FAIR_ENGINE = Figure("drain with fair turns, engine", "CPU µs/job")
_KEYS = 10_000
_KEY_ROUNDS = 3
_SHORT_QUEUE = 10_000
_BACKLOG_ROUNDS = 9
_BACKLOG_PICKUPS = 60
STEP_WRITE = Figure("pickup step, p50: sent to written", "ms")
STEP_DECIDE = Figure("pickup step, p50: sent to decided", "ms")
STEP_REPLY = Figure("pickup step, p50: decided to confirmed", "ms")
STEP_START = Figure("pickup step, p50: decided to started", "ms")

FLOOR_ENQUEUE = Figure("awaited enqueue without a worker, p50", "ms")
FLOOR = Figure("a command and its reply in one transaction of plain aiokafka, p50", "ms")
FLOOR_RATIO = Figure("that enqueue, compared with plain aiokafka", "times")
_FLOOR_JOBS = 1_000

PROJECT = Figure("projector: write events to Postgres", "events/s")
PROJECT_CPU = Figure("projector", "CPU µs/event")

FAN_OUT = Figure("batch: enqueue and run members, then one job", "members/s")
FAN_OUT_SCALE = Figure("batch: time per member, compared with 1,000 members", "times", 2, 2)
FAN_OUT_MEMORY = Figure("batch: memory of the engine", "B/member")
FAN_OUT_EVENTS = Figure("batch: events", "records/member")
FAN_OUT_EVENT_BYTES = Figure("batch: size of the events", "B/member")
FAN_OUT_STATE = Figure("batch: state entries after compaction", "records/member")
FAN_OUT_STATE_BYTES = Figure("batch: size of these state entries", "B/member")
_SMALL_BATCH = 1_000


@dataclass(frozen=True, slots=True)
class Load:
    """How many jobs to run, and how many handlers the worker runs at once."""

    jobs: int
    concurrency: int


def core(jobs: int) -> Values:
    """Enqueue, claim and report jobs in this process, without a log."""
    commands_per_second, _ = run_jobs(jobs, batch=1)
    _, jobs_per_second = run_jobs(jobs, batch=_CORE_BATCH)
    return {
        CORE_SINGLE: commands_per_second,
        CORE_BATCHES: jobs_per_second,
        CORE_LIMITS: compare_claims(_WAITING_PER_JOB * jobs),
    }


async def _drain(installation: Installation, load: Load, jobs: Sequence[JobRequest | NewJob] = ()) -> Values:
    """Fill a paused queue with `enqueue_many`, then resume it until the last success."""
    client, engine = installation.client, installation.engine
    jobs = jobs or [noop.job() for _ in range(load.jobs)]
    await client.pause_queue(QUEUE)
    client_cpu, engine_cpu = time.process_time(), engine.cpu_seconds
    began = time.perf_counter()
    await client.enqueue_many(jobs, timeout=_TIMEOUT_SECONDS)
    values = {
        ENQUEUE: load.jobs / (time.perf_counter() - began),
        ENQUEUE_CLIENT: (time.process_time() - client_cpu) / load.jobs * _MICROS,
        ENQUEUE_ENGINE: (engine.cpu_seconds - engine_cpu) / load.jobs * _MICROS,
    }
    async with installation.worker(load.concurrency) as worker:
        watch = await installation.watch()
        engine_cpu, worker_cpu = engine.cpu_seconds, worker.cpu_seconds
        began = time.perf_counter()
        await client.resume_queue(QUEUE)
        await watch.succeeded(load.jobs, engine, worker)
        return values | {
            DRAIN: load.jobs / (time.perf_counter() - began),
            DRAIN_ENGINE: (engine.cpu_seconds - engine_cpu) / load.jobs * _MICROS,
            DRAIN_WORKER: (worker.cpu_seconds - worker_cpu) / load.jobs * _MICROS,
        }


async def _sustained(installation: Installation, load: Load) -> Values:
    """From the first enqueue to the last success, while a worker and the projector run."""
    async with installation.worker(load.concurrency) as worker, installation.projector() as projector:
        await projector.reach(await installation.end_offset(installation.topics.transitions))
        watch = await installation.watch()
        began = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            group.create_task(watch.succeeded(load.jobs, installation.engine, worker))
            for first in range(0, load.jobs, _BATCH):
                jobs = [noop.job() for _ in range(min(_BATCH, load.jobs - first))]
                await installation.client.enqueue_many(jobs, timeout=_TIMEOUT_SECONDS)
        ended = time.perf_counter()
        await projector.reach(await installation.end_offset(installation.topics.transitions))
        return {SUSTAINED: load.jobs / (ended - began), SUSTAINED_LAG: 1_000 * (time.perf_counter() - ended)}


@dataclass(frozen=True, slots=True)
class _Sent:
    """A job that was sent with `enqueue` or with `send`. Times are in milliseconds since 1970.

    Attributes:
        confirmed_at: when the engine replied, or when the log had the job.
    """

    with_enqueue: bool
    sent_at: float
    confirmed_at: float


async def _pickup(installation: Installation, load: Load) -> Values:
    """From sending a job to the start of its handler, by the wall clock."""
    count = _WARM_UP_JOBS + min(load.jobs, _PICKUP_JOBS)
    sent: dict[str, _Sent] = {}

    async def send(*, with_enqueue: bool) -> None:
        job = NewJob(pickup.job())
        sent_at = time.time() * 1_000
        await (installation.client.enqueue(job) if with_enqueue else installation.client.send(job))
        sent[job.job_id] = _Sent(with_enqueue, sent_at, time.time() * 1_000)

    async with installation.worker(load.concurrency) as worker:
        watch = await installation.watch()
        began = time.monotonic()
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(watch.succeeded(count, installation.engine, worker))
            for number in range(count):
                await asyncio.sleep(began + number / _PICKUP_RATE - time.monotonic())
                group.create_task(send(with_enqueue=bool(number % 2)))
    jobs = [(sent[job.job_id], job.decided_at, job.output) for job in watching.result()[_WARM_UP_JOBS:]]
    cuts = quantiles([started_at - job.sent_at for job, _, started_at in jobs], n=100, method="inclusive")
    return {
        PICKUP_P50: cuts[49],
        PICKUP_P95: cuts[94],
        PICKUP_P99: cuts[98],
        STEP_WRITE: median(job.confirmed_at - job.sent_at for job, _, _ in jobs if not job.with_enqueue),
        STEP_DECIDE: median(decided_at - job.sent_at for job, decided_at, _ in jobs),
        STEP_REPLY: median(job.confirmed_at - decided_at for job, decided_at, _ in jobs if job.with_enqueue),
        STEP_START: median(started_at - decided_at for _, decided_at, started_at in jobs),
    }


async def _project(installation: Installation, load: Load) -> Values:
    """Run jobs, and only then start the projector."""
    topics, engine = installation.topics, installation.engine
    async with installation.worker(load.concurrency) as worker:
        watch = await installation.watch()
        jobs = [noop.job() for _ in range(load.jobs)]
        await installation.client.enqueue_many(jobs, timeout=_TIMEOUT_SECONDS)
        await watch.succeeded(load.jobs, engine, worker)
    end = await installation.end_offset(topics.transitions)
    async with installation.projector() as projector:
        events = max(end - await projector.reach(1), 1)
        began, cpu = time.perf_counter(), projector.role.cpu_seconds
        await projector.reach(end)
        return {
            PROJECT: events / (time.perf_counter() - began),
            PROJECT_CPU: (projector.role.cpu_seconds - cpu) / events * _MICROS,
        }


async def _batch(installation: Installation, load: Load) -> Values:
    """Enqueue the members of a batch while a worker runs them, until the batch itself has succeeded."""
    engine, topics = installation.engine, installation.topics

    async def run_batch(members: int) -> float:
        watch = await installation.watch()
        began = time.perf_counter()
        async with installation.client.batch(summary.job(), timeout=_TIMEOUT_SECONDS) as batch:
            await batch.enqueue_many(noop.job() for _ in range(members))
        await watch.succeeded(members + 1, engine, worker)
        return time.perf_counter() - began

    async with installation.worker(load.concurrency) as worker:
        await run_batch(_SMALL_BATCH)  # to warm up
        small = await run_batch(_SMALL_BATCH)
        events, state = [await installation.end_offset(topic) for topic in (topics.transitions, topics.state)]
        memory = engine.memory_bytes
        seconds = await run_batch(load.jobs)
        memory = engine.memory_bytes - memory
        event_count, event_bytes = await installation.stored(topics.transitions, events)
        state_count, state_bytes = await installation.stored(topics.state, state)
    return {
        FAN_OUT: load.jobs / seconds,
        FAN_OUT_SCALE: (seconds / load.jobs) / (small / _SMALL_BATCH),
        FAN_OUT_MEMORY: memory / load.jobs,
        FAN_OUT_EVENTS: event_count / load.jobs,
        FAN_OUT_EVENT_BYTES: event_bytes / load.jobs,
        FAN_OUT_STATE: state_count / load.jobs,
        FAN_OUT_STATE_BYTES: state_bytes / load.jobs,
    }


async def _backlog(installation: Installation, load: Load) -> Values:
    """Pickup while a paused queue of the same partition has `load.jobs` jobs."""
    partitions = await installation.log.partitions(installation.topics.commands)
    names = (QueueName(f"backlog-{number}") for number in range(1_000))
    queue = next(name for name in names if partition_of(name, partitions) == partition_of(QUEUE, partitions))
    await installation.client.pause_queue(queue)
    jobs = (NewJob(noop.job(), queue=queue) for _ in range(load.jobs))
    await installation.client.enqueue_many(jobs, timeout=_TIMEOUT_SECONDS)
    rounds = await beside_empty(installation, partial(_pickup, load=replace(load, jobs=_BACKLOG_PICKUPS)))
    return {
        BACKLOG_P50: median(values[PICKUP_P50] for values, _ in rounds),
        BACKLOG_P95: median(values[PICKUP_P95] for values, _ in rounds),
        BACKLOG_RATIO: median(values[PICKUP_P50] / others[PICKUP_P50] for values, others in rounds),
    }


async def _depth(installation: Installation, load: Load) -> Values:
    """Drain from a queue in which `load.jobs` more jobs wait."""
    await installation.client.enqueue_many((noop.job() for _ in range(load.jobs)), timeout=_TIMEOUT_SECONDS)
    rounds = await beside_empty(installation, partial(_drain, load=replace(load, jobs=_SHORT_QUEUE)))
    return {DEPTH_RATIO: median(values[DRAIN] / others[DRAIN] for values, others in rounds)}


async def _keys(installation: Installation, load: Load) -> Values:
    """Drain plain jobs, jobs with 10,000 order keys, and jobs of 10,000 tenants with fair turns, in turns."""
    keys = [str(number % min(_KEYS, load.jobs // 2 or 1)) for number in range(load.jobs)]
    rounds = []
    for _ in range(_KEY_ROUNDS):
        plain = await _drain(installation, load)
        ordered = await _drain(installation, load, [NewJob(noop.job(), order_key=key) for key in keys])
        await installation.client.set_fairness(QUEUE, True)
        fair = await _drain(installation, load, [NewJob(noop.job(), concurrency_key=key) for key in keys])
        await installation.client.set_fairness(QUEUE, False)
        rounds.append(
            {
                ORDER_RATIO: 100 * ordered[DRAIN] / plain[DRAIN],
                FAIR_RATIO: 100 * fair[DRAIN] / plain[DRAIN],
                DRAIN_ENGINE: plain[DRAIN_ENGINE],
                ORDER_ENGINE: ordered[DRAIN_ENGINE],
                FAIR_ENGINE: fair[DRAIN_ENGINE],
            }
        )
    return {figure: median(values[figure] for values in rounds) for figure in rounds[0]}


async def beside_empty(
    installation: Installation, measure: Callable[[Installation], Awaitable[Values]]
) -> list[tuple[Values, Values]]:
    """Measure this installation and an empty one in turns, so that a busy machine slows down both."""
    is_embedded = embedded_folder(installation.address) is not None
    async with installed(EMBEDDED if is_embedded else installation.address) as empty:
        return [(await measure(installation), await measure(empty)) for _ in range(_BACKLOG_ROUNDS)]


async def _floor(installation: Installation, load: Load) -> Values:
    """An awaited enqueue without a worker, and one transaction of plain aiokafka, in turns."""
    ours, floors = [], []
    async with plain_echo(installation.address) as echo:
        for _ in range(_WARM_UP_JOBS + min(load.jobs, _FLOOR_JOBS)):
            began = time.perf_counter()
            await installation.client.enqueue(noop.job())
            between = time.perf_counter()
            await echo()
            ours.append(1_000 * (between - began))
            floors.append(1_000 * (time.perf_counter() - between))
    enqueue, floor = median(ours[_WARM_UP_JOBS:]), median(floors[_WARM_UP_JOBS:])
    return {FLOOR_ENQUEUE: enqueue, FLOOR: floor, FLOOR_RATIO: enqueue / floor}


async def _senders(installation: Installation, load: Load) -> Values:  # noqa: ARG001
    """Many clients that each wait until the log has a job before they send the next one."""
    found = await rates(installation.address, installation.topics.prefix, _SENDERS, _SENDER_ROUNDS)
    values = {SEND: median(found["send"])}
    if "insert" in found:
        values[SEND_RATIO] = median(map(truediv, found["send"], found["insert"], strict=True))
    return {**values, SERVE: median(found["serve"])}


MEASURES: Final[Mapping[str, Callable[[Installation, Load], Awaitable[Values]]]] = {
    "drain": _drain,
    "sustained": _sustained,
    "pickup": _pickup,
    "backlog": _backlog,
    "depth": _depth,
    "keys": _keys,
    "senders": _senders,
    "project": _project,
    "batch": _batch,
    "floor": _floor,
}
"""The measures that need an installation."""
