"""Plays a scene of `test_bad_days.py`: healthy jobs beside one trouble, with the product's default settings.

The load and the trouble begin together, once all processes are idle.
"""

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

import orjson
from tests.simulation.installation import TOPICS, Installation
from tests.simulation.jobs import NEVER
from tests.simulation.machine import garbage_at_the_end, replaced, simulated_machine
from tests.simulation.plan import Plan, Setup

from tidelog import App, JobContext, NewJob, Retry, StrictContext
from tidelog.roles.engine import intake
from tidelog.roles.worker.settings import WorkerSettings
from tidelog_events.codec import decode_transition, values_in
from tidelog_events.states import JobState
from tidelog_events.transitions import JobTransition, Leased, LeaseExpired

_START_SECONDS = 5.0
_PATIENCE_SECONDS = 2_100
"""The default policy has used up its attempts by then. A job that has not ended counts as waiting forever."""


class Harm(NamedTuple):
    """What the healthy jobs have suffered.

    Attributes:
        dead_letters: how many were dead-lettered or quarantined.
        repeats: how many runs they had beyond the first of each.
        wait: the most seconds from the sending of a job to the start of its last run.
        claims: how many claims and watches the workers have sent. Only the scenes of a busy host bound them.
        releases: how many leases of these jobs ended without a run.
        expiries: how many of their leases expired, each of which costs an attempt.
    """

    dead_letters: int
    repeats: int
    wait: float
    claims: float = inf
    releases: float = inf
    expiries: float = inf


@dataclass(frozen=True)
class Site:
    """The installation of a scene. Each worker has ten slots, and serves all queues.

    Attributes:
        retry: the policy of all jobs. Django's tasks have one attempt by default.
        command_seconds: the time that each command costs the engine.
        has_steps: whether a healthy job does its work in three steps.
        reads: whether a healthy job reads the tables, and has a timeout of a minute.
        strangers: how many of the workers belong to another application, without a handler for these jobs.
        timeout: that of a job with steps.
        job_types: how many types the jobs of a backlog have. By default, one type comes after the other.
    """

    retry: Retry = field(default_factory=Retry)
    workers: int = 4
    queues: int = 1
    command_seconds: float = 0.0
    has_steps: bool = False
    reads: bool = False
    strangers: int = 0
    timeout: float | None = None
    job_types: int = 1


class Stream(NamedTuple):
    """Healthy jobs that arrive at random times, `rate` of them in a second, and each run for `seconds`."""

    jobs: int
    rate: float
    seconds: float = 1.0

    async def send(self, day):
        async with asyncio.TaskGroup() as sends:
            for _ in range(self.jobs):
                sends.create_task(day.send(1, self.seconds))
                await asyncio.sleep(day.rng.expovariate(self.rate))


class Backlog(NamedTuple):
    """Healthy jobs that arrive together, and each run for `seconds`. With `is_mixed`, types take turns."""

    jobs: int
    seconds: float = 1.0
    is_mixed: bool = False

    async def send(self, day):
        await day.send(self.jobs, self.seconds, is_mixed=self.is_mixed)


class BehindBadJobs(NamedTuple):
    """One healthy job behind many of its type that fail at once, while long ones take `busy` slots."""

    busy: int = 0
    bad: int = 3_000

    async def send(self, day):
        await day.client.send_many(
            NewJob("healthy", {"seconds": 3_600}, queue=day.queues[0]) for _ in range(self.busy)
        )
        await asyncio.sleep(3)
        await day.client.send_many(
            NewJob("healthy", {"seconds": -1}, queue=day.queues[0]) for _ in range(self.bad)
        )
        await day.send(1, 1.0)


class BadImport(NamedTuple):
    """Long jobs that fill one worker, bad jobs and healthy ones, which all arrive together in this order."""

    bad: int
    healthy: int

    async def send(self, day):
        others = [3_600] * 10 + [-1] * self.bad
        before = [NewJob("healthy", {"seconds": seconds}, queue=day.queues[0]) for seconds in others]
        await day.client.pause_queue(day.queues[0])  # otherwise the idle workers would share the long jobs
        await day.send(self.healthy, 1.0, before=before)
        await day.client.resume_queue(day.queues[0])


class Scene(NamedTuple):
    """A row of the table. `bounds` is the most harm that it allows."""

    trouble: Callable[[Day], Awaitable[None]]
    load: Stream | Backlog | BehindBadJobs | BadImport
    site: Site
    bounds: Harm

    def __str__(self):
        return f"{self.trouble.__name__}-{type(self.load).__name__.lower()}"


class Tables:
    """Stands in for Postgres. While the projector runs, it has reached every offset."""

    def __init__(self):
        self.address = object()
        self.has_projector = True

    async def open(self):
        return self

    async def close(self):
        pass

    async def wait_for_offset(self, _partition, _offset, *, timeout):
        if not self.has_projector:
            await asyncio.sleep(timeout)
        return self.has_projector

    wait_for = wait_for_offset

    async def job_types(self, _wire_name):
        return []

    async def schedules(self, _queue):
        assert self.has_projector, "an outdated read"
        return []


class Day(Installation):
    """One run of a scene.

    Attributes:
        workers: the hosts of the workers.
        client: a client that no fault reaches.
        defects: by host, an async function that its worker awaits at the start of each healthy job.
    """

    def __init__(self, scene, seed):
        site = scene.site
        super().__init__(Plan(seed, Setup(workers=site.workers, queues=site.queues, observers=0), []))
        self.finds_lock_files = True
        self.defects = {}
        self.workers = [host for host in self.hosts if host.startswith("worker")]
        self.app = App(redact=None)
        self.tables = Tables()
        self._job_types = ["healthy", *(f"healthy-{number}" for number in range(1, site.job_types))]
        for job_type in self._job_types:
            if site.reads:
                self.app.job(job_type, retry=site.retry, timeout=60)(_reading)
            else:
                self.app.job(job_type, retry=site.retry, timeout=site.timeout)(
                    _durable if site.has_steps else _healthy
                )
        self.app.job("poison", retry=site.retry)(_poison)
        self._other_app = App(redact=None)
        self._other_app.job("other")(_healthy)
        self._strangers = self.workers[: site.strangers]
        self.client = None
        self._scene = scene
        self._sent_at = {}
        self._started_at = {}
        self._runs = Counter()
        self._events = Counter()
        self._ends = {}
        self._commands = Counter()
        self.network.on_commit = self._take

    async def send(self, count, seconds, *, is_mixed=False, before=()):
        """Send healthy jobs that run for some seconds, each to a random queue."""
        first = len(self._sent_at)
        jobs = list(before)
        for number in range(first, first + count):
            queue = self.rng.choice(self.queues)
            self._sent_at[f"{queue}/{number}"] = self.scheduler.now
            place = number if is_mixed else (number - first) * len(self._job_types) // count
            job_type = self._job_types[place % len(self._job_types)]
            jobs.append(NewJob(job_type, {"seconds": seconds}, queue=queue, key=str(number)))
        await self.client.send_many(jobs)

    def note_run(self, job_id):
        if job_id not in self._sent_at:
            return
        self._runs[job_id] += 1
        self._started_at[job_id] = self.scheduler.now

    def projection(self):
        return self.tables.open

    def registry(self):
        return (self._other_app if socket.gethostname() in self._strangers else self.app).registry

    def worker_settings(self):
        return WorkerSettings(queues=tuple(self.queues))

    async def play(self):
        """Returns the harm, once the load and the trouble are over and all healthy jobs have ended."""
        for host in self.hosts:
            self.start(host)
        async with self._client("outside") as self.client:
            await asyncio.sleep(_START_SECONDS)
            self._commands.clear()
            await asyncio.gather(self._scene.trouble(self), self._scene.load.send(self))
        for _ in range(_PATIENCE_SECONDS):
            if len(self._ends) == len(self._sent_at):
                break
            await asyncio.sleep(1)
        assert not self.ledger.violations, self.ledger.violations
        return Harm(
            dead_letters=sum(state is not JobState.SUCCEEDED for state in self._ends.values()),
            repeats=self._runs.total() - len(self._runs),
            wait=max(map(self._wait_of, self._sent_at)),
            claims=self._commands["claim"],
            releases=self._events[Leased] - self._runs.total(),
            expiries=self._events[LeaseExpired],
        )

    def _wait_of(self, job_id):
        if job_id not in self._ends or job_id not in self._started_at:
            return inf
        return round(self._started_at[job_id] - self._sent_at[job_id], 2)

    def _take(self, records):
        for record in records:
            if record.topic == TOPICS.commands:
                self._commands.update(orjson.loads(each)["type"] for each in values_in(record.value))
            elif record.topic == TOPICS.transitions:
                self._take_event(decode_transition(record.value))

    def _take_event(self, event):
        if isinstance(event, JobTransition) and event.job_id in self._sent_at:
            self._events[type(event)] += 1
        if isinstance(event, JobTransition) and event.state.is_terminal and event.job_id in self._sent_at:
            self._ends[event.job_id] = event.state


async def _healthy(ctx: JobContext, seconds: float) -> None:
    day = ctx.state
    day.note_run(ctx.job_id)
    if defect := day.defects.get(socket.gethostname()):
        await defect()
    if seconds < 0:
        raise ValueError("a bad job")
    await asyncio.sleep(seconds)


async def _reading(ctx: JobContext, seconds: float) -> None:
    await _healthy(ctx, seconds)
    await ctx.client.schedules()


async def _durable(ctx: StrictContext, seconds: float) -> None:
    ctx.state.note_run(ctx.job_id)
    for number in range(3):
        await ctx.step(f"part-{number}", _part, ctx, seconds / 3)


async def _part(ctx: StrictContext, seconds: float) -> None:
    if defect := ctx.state.defects.get(socket.gethostname()):
        await defect()
    if seconds < 0:
        raise ValueError("a bad job")
    await asyncio.sleep(seconds)


async def _poison(ctx: JobContext) -> None:
    await asyncio.sleep(0.5)
    ctx.state.kill(socket.gethostname(), 1.0)
    await asyncio.sleep(NEVER)


def play(scene, seed):
    """Run a scene, and return its `Harm`."""
    day = Day(scene, seed)
    with (
        replaced(logging.root.manager, disable=logging.CRITICAL),
        garbage_at_the_end(),
        simulated_machine(day.scheduler, day.disks, day.rng, {}),
        _commands_taking(scene.site.command_seconds, day.scheduler),
    ):
        main = day.loop.create_task(day.play())
        day.scheduler.run(main.done)
        return main.result()


def _commands_taking(seconds, scheduler):
    """An engine has one core for all its partitions, so its whole process is busy with a command."""
    real_decide = intake.decide

    def decide(*arguments):
        process = scheduler.process
        process.freeze(max(process.frozen_until, scheduler.now) + seconds)
        return real_decide(*arguments)

    return replaced(intake, decide=decide)
