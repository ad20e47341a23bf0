"""Clients that enqueue and cancel jobs, and repeat what was not acknowledged. And an operator."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count, cycle
from math import inf
from typing import Final

from tests.torture import encrypted
from tests.torture.audit import Audit
from tests.torture.jobs import PIPED, QUEUES, RETRY, SIGNAL, Kind, follow_ups_of

from tidelog import Retry
from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.client.errors import (
    BatchIncomplete,
    CommandRefused,
    JobFailed,
    JobPurged,
    NotCancellable,
    NotOpen,
    NotSkippable,
    ProjectionBehind,
    ReplyTimeout,
    WaitTimeout,
)
from tidelog.encryption import KeyStoreUnavailable
from tidelog.log.port import LogUnavailable
from tidelog.util.clock import pause
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId
from tidelog_events.states import DependencyMode, JobState
from tidelog_projections.errors import ProjectionUnavailable

_REPLY_SECONDS: Final = 4.0
_RETRY_SECONDS: Final = 0.1
_MUCH_LATER: Final = 24 * 3_600.0
_CATCH_UP_SECONDS: Final = 5.0
_PAUSE_EVERY_SECONDS: Final = 10.0
_NO_RESULT_YET: Final = (LogUnavailable, ReplyTimeout, WaitTimeout, ProjectionBehind, ProjectionUnavailable)
_OWN_HANDLERS: Final = {
    Kind.THREAD,
    Kind.FLAKY,
    Kind.FAILING,
    Kind.SPREADING,
    Kind.STEPPED,
    Kind.CALLING,
    Kind.STRICT,
    Kind.SAGA,
}


@dataclass(frozen=True, slots=True)
class Mix:
    """What a client enqueues.

    Attributes:
        batch: the most jobs without parents in a batch.
        long: the share of jobs that take one to four seconds, which is longer than a lease. So workers are
            also killed in the middle of jobs, and while they renew leases.
        delayed: the share of jobs that are due up to five seconds later.
        bursts: the share of batches that come with 60 empty jobs for a queue without limits, beyond the rate.
            Workers then hold extra jobs.
    """

    batch: int = 6
    long: float = 0.3
    delayed: float = 0.0
    bursts: float = 0.15


class LoadClient:
    """Enqueues jobs.

    Args:
        client: keeps its connection through all faults. With encryption, it has a queue of its own.
        name: part of the keys of its jobs.
        seed: determines the jobs.
        audit: records what was sent and acknowledged.
        rate: jobs per second, or None for as many as possible. After an outage it catches up a little.
        mix: the kinds of jobs.
    """

    def __init__(
        self, client: Client, name: str, seed: int, audit: Audit, rate: float | None, mix: Mix
    ) -> None:
        self._client = client
        self._queues = QUEUES if client.cipher is None else (encrypted.QUEUE,)
        self._suffix = "" if client.cipher is None else encrypted.SUFFIX
        self._name = name
        self._rng = random.Random(f"{seed} {name}")  # noqa: S311 - not for cryptography
        self._audit = audit
        self._rate = rate
        self._mix = mix
        self._jobs = 0
        self._signals: dict[str, float] = {}
        """When to signal each job: before its wait, or during it."""

    async def run(self, stop: asyncio.Event) -> None:
        """Enqueue jobs until `stop` is set, and return when all of them are acknowledged."""
        async with asyncio.TaskGroup() as cancellations:
            await self._run(stop, cancellations)

    async def _run(self, stop: asyncio.Event, cancellations: asyncio.TaskGroup) -> None:
        next_at = time.monotonic()
        while not stop.is_set():
            batch = self._new_batch()
            await self._enqueue([*batch, *self._burst()])
            for job in batch:
                if f"/{Kind.CANCELLED}." in job.job_id:
                    await self._control(self._client.cancel, job.job_id)
                elif f"/{Kind.BATCH}." in job.job_id:
                    await self._control(self._client.close_batch, job.job_id)
                elif f"/{Kind.STEPPED}." in job.job_id:
                    self._signals[job.job_id] = time.monotonic() + self._rng.uniform(-1, 3)
                elif f"/{Kind.SAGA}." in job.job_id and self._rng.random() < 0.7:
                    cancellations.create_task(
                        self._cancel_saga(job.job_id, 4 * self._rng.random() ** 2, stop)
                    )
            await self._send_signals(until=time.monotonic())
            if self._rate is not None:
                now = time.monotonic()
                next_at = max(next_at, now - _CATCH_UP_SECONDS) + len(batch) / self._rate
                await pause(stop, max(0.0, next_at - now))

        await self._send_signals(until=inf)

    async def _cancel_saga(self, job_id: str, seconds: float, stop: asyncio.Event) -> None:
        """The seconds count from its start, since faults would keep most sagas from starting in time."""
        while not (stop.is_set() or self._audit.has_started(JobId(job_id))):
            await pause(stop, _RETRY_SECONDS)
        await pause(stop, seconds)
        await self._control(self._client.cancel, job_id)

    async def _send_signals(self, *, until: float) -> None:
        for job_id in [job_id for job_id, at in self._signals.items() if at <= until]:
            await self._control(partial(self._client.signal_job, name=SIGNAL, payload=job_id), job_id)
            del self._signals[job_id]

    async def _enqueue(self, batch: Sequence[NewJob]) -> None:
        self._audit.sent(_with_follow_ups(job.job_id for job in batch))
        while True:
            results: Sequence[str | TidelogError] = ()
            try:
                results = await self._client.enqueue_many(batch, timeout=_REPLY_SECONDS)
            except BatchIncomplete as error:
                results = error.results
            except LogUnavailable, KeyStoreUnavailable:
                await asyncio.sleep(_RETRY_SECONDS)
            for result in results:
                if isinstance(result, CommandRefused):
                    raise result
            acknowledged = [result for result in results if isinstance(result, str)]
            self._audit.acknowledged(_with_follow_ups(acknowledged))
            if len(acknowledged) == len(batch):
                return

    async def _control(self, command: Callable[..., Awaitable[object]], job_id: str) -> None:
        while True:
            try:
                await command(job_id, actor="torture", timeout=_REPLY_SECONDS)
            except LogUnavailable:
                await asyncio.sleep(_RETRY_SECONDS)
            except ReplyTimeout:
                continue
            except NotCancellable, NotOpen:
                return  # an earlier attempt had its effect; the audit checks that
            else:
                return

    def _new_batch(self) -> list[NewJob]:
        """A few jobs of one queue. Some have children, half of them in any queue."""
        queue = self._rng.choice(self._queues)
        kinds = self._rng.choices(
            (Kind.ASYNC, Kind.THREAD, Kind.FLAKY, Kind.FAILING),
            (6, 2, 2, 1),
            k=self._rng.randint(1, self._mix.batch),
        )
        batch = [self._job(queue, kind) for kind in kinds]
        if self._rng.random() < 0.3:
            parents = [self._job(queue, Kind.ASYNC), self._job(queue, Kind.FLAKY)]
            batch += [*parents, self._job(self._queue_of_child(queue), Kind.AFTER_SUCCESS, parents)]
        if self._rng.random() < 0.2:
            parents = [self._job(queue, Kind.FAILING)]
            children = (Kind.ORPHANED, Kind.AFTER_FAILURE)
            batch += [*parents, *(self._job(self._queue_of_child(queue), kind, parents) for kind in children)]
        if self._rng.random() < 0.2:
            batch.append(self._job(queue, Kind.CANCELLED))
        if self._rng.random() < 0.3:
            waiting = self._job(queue, Kind.BATCH)
            batch += [waiting, self._job(queue, Kind.SPREADING, batch=waiting)]
        if self._rng.random() < 0.2:
            kinds = self._rng.choices((Kind.ASYNC, Kind.FLAKY, Kind.FAILING, Kind.HURRIED), (4, 2, 1, 1), k=3)
            key = f"{self._name}-{self._jobs}"
            batch += [self._job(queue, kind, order_key=key) for kind in kinds]
        if self._rng.random() < 0.2:
            key = f"{self._name}-{self._jobs}"
            batch += [
                self._job(queue, kind, concurrency_key=key) for kind in (*[Kind.ASYNC] * 3, Kind.HURRIED)
            ]
        if self._rng.random() < 0.3:
            batch.append(self._job(queue, Kind.STEPPED))
        if self._rng.random() < 0.15:
            batch.append(self._job(queue, Kind.CALLING))
        if self._rng.random() < 0.1:
            batch.append(self._job(queue, Kind.STRICT))
        if self._rng.random() < 0.3:
            batch.append(self._job(queue, Kind.SAGA))
        return batch

    def _burst(self) -> list[NewJob]:
        if not self._mix.bursts or self._rng.random() >= self._mix.bursts:
            return []
        keys = (f"{Kind.ASYNC}.{self._name}-{self._jobs}-{number}" for number in range(60))
        wire_name = Kind.ASYNC + self._suffix
        return [NewJob(wire_name, {"seconds": 0}, queue=self._queues[-1], key=key) for key in keys]

    def _queue_of_child(self, queue: str) -> str:
        return queue if self._rng.random() < 0.5 else self._rng.choice(self._queues)

    def _job(
        self, queue: str, kind: Kind, parents: Sequence[NewJob] = (), batch: NewJob | None = None, **keys: str
    ) -> NewJob:
        self._jobs += 1
        is_long = self._rng.random() < self._mix.long
        delay: float | None = None
        if kind is Kind.CANCELLED:
            delay = _MUCH_LATER
        elif kind is Kind.ASYNC and self._rng.random() < self._mix.delayed:
            delay = self._rng.uniform(0, 5)
        if queue == encrypted.QUEUE and self._rng.random() < 0.7:
            keys["data_key"] = self._rng.choice(list(encrypted.DATA_KEYS))
        return NewJob(
            (kind if kind in _OWN_HANDLERS else Kind.ASYNC) + self._suffix,
            {"seconds": round(self._rng.uniform(1, 4) if is_long else self._rng.uniform(0, 0.05), 3)},
            queue=queue,
            key=f"{kind}.{self._name}-{self._jobs}",
            delay=delay,
            parents=[parent.job_id for parent in parents],
            expires_in=self._rng.uniform(0.01, 1) if kind is Kind.HURRIED else None,
            batch=kind is Kind.BATCH,
            member_of=None if batch is None else batch.job_id,
            mode=DependencyMode.ON_ANY_TERMINAL if kind is Kind.AFTER_FAILURE else DependencyMode.ON_SUCCESS,
            retry=Retry(max_attempts=1) if kind is Kind.FAILING else RETRY,
            **keys,
        )


async def call_jobs(client: Client, audit: Audit, stop: asyncio.Event) -> None:
    """Call one job after the other, and give each result to the audit."""
    kinds = cycle((Kind.ASYNC, Kind.FLAKY, Kind.FAILING, Kind.THREAD, Kind.FLAKY))
    for number, kind, queue in zip(count(), kinds, cycle(QUEUES)):
        key = f"{kind}.caller-{number}"
        audit.sent([job_id := JobId(f"{queue}/{key}")])
        retry = Retry(max_attempts=1) if kind is Kind.FAILING else RETRY
        while True:
            try:
                output = await client.call(kind.value, {"seconds": 0.1}, queue=queue, key=key, retry=retry)
                audit.got_result(job_id, JobState.SUCCEEDED, output)
            except JobFailed as failure:
                audit.got_result(job_id, failure.state, failure.cause)
            except JobPurged:
                audit.counts["results that were purged"] += 1
            except _NO_RESULT_YET:
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            break
        await pause(stop, 0.3)
        if stop.is_set():
            return


@asynccontextmanager
async def operator(client: Client, audit: Audit) -> AsyncIterator[None]:
    """Set limits for keys. During the block, skip jobs that stop a key, and pause a queue now and then."""
    for queue in QUEUES[::2]:
        await client.set_fairness(queue, True)
    for queue in QUEUES[:3]:
        await client.set_key_limit(queue, 2)
    for queue in QUEUES[2:5]:
        await client.set_rate_limit(queue, 4, burst=2, per_key=True)
    stop = asyncio.Event()

    async def skip(job_id: str) -> None:
        with suppress(LogUnavailable, ReplyTimeout, NotSkippable):  # the audit may be behind
            await client.skip(job_id, timeout=_REPLY_SECONDS)

    async def operate() -> None:
        next_pause = time.monotonic()
        while not stop.is_set():
            # The keys of the source must go on without help.
            stopping = (job_id for job_id in audit.limits.stopping if not job_id.startswith(f"{PIPED}/"))
            await asyncio.gather(*map(skip, sorted(stopping)))
            if time.monotonic() >= next_pause:
                next_pause += _PAUSE_EVERY_SECONDS
                with suppress(LogUnavailable, ReplyTimeout):
                    await client.pause_queue(QUEUES[-1], duration=0.3, timeout=_REPLY_SECONDS)
            await pause(stop, 0.5)

    task = asyncio.create_task(operate())
    try:
        yield
    finally:
        stop.set()
        await task


def _with_follow_ups(job_ids: Iterable[str]) -> list[JobId]:
    return [JobId(name) for job_id in job_ids for name in (job_id, *follow_ups_of(job_id))]
