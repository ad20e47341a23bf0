"""The metrics of an engine: what it has committed, and its state at the moment."""

import asyncio
import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

from tidelog.core.decision import OutgoingReply
from tidelog.core.state.limits import demand
from tidelog.metrics import definitions
from tidelog.metrics.definitions import MAX_HISTOGRAMS, MAX_QUEUES, Durations
from tidelog.roles.engine import disk
from tidelog_events.causes import is_dropped
from tidelog_events.commands import Report
from tidelog_events.instants import SECOND, Instant
from tidelog_events.replies import ReportReply, RowResult
from tidelog_events.states import JobState
from tidelog_events.transitions import JobTransition, Leased, ScheduleTicked
from tidelog_projections.tables.statistics import OTHER

if TYPE_CHECKING:
    from pathlib import Path

    from tidelog.core.decision import Decision
    from tidelog.core.state.cold import AnyJob
    from tidelog.core.state.limits import TokenBucket
    from tidelog.core.state.partition import PartitionState
    from tidelog.core.state.queue import Queue
    from tidelog.inspection.transactions import TransactionWatch
    from tidelog.metrics.serving import Reading
    from tidelog.util.clock import Clock
    from tidelog_events.identity import QueueName
    from tidelog_events.limits import Rate

_CANCELLED: Final = JobState.CANCELLED
_YIELD_INTERVAL: Final = 1_000
"""The counting thread lets other threads run after this many jobs."""
_IDLE: Final = 3_600 * SECOND
"""A queue without jobs and events for this long loses its label, so that another queue can have one."""
_RECENT_REPORTS: Final = 10_000
"""How many reports an engine remembers, to recognize their repeats."""
_SHARE: Final = 20
"""Counting jobs may take one twentieth of a core. With a million jobs, a count is used for some seconds."""


_HeldAt: TypeAlias = "dict[QueueName, dict[str | None, Instant]]"


@dataclass(slots=True)
class EngineCounters:
    """What has happened to the partitions of an engine since it started."""

    takeovers: int = 0
    fenced: int = 0
    outcome_unknown: int = 0
    failures: int = 0
    stalled: int = 0


class Measured(Protocol):
    """The parts of an engine that the metrics read."""

    @property
    def clock(self) -> Clock: ...

    @property
    def counters(self) -> EngineCounters: ...

    @property
    def states(self) -> list[PartitionState]: ...

    @property
    def partitions(self) -> int: ...

    @property
    def exposed(self) -> frozenset[int]: ...

    @property
    def store(self) -> Path | None: ...


class EngineMetrics:
    """Counts what an engine commits. `read` also reads its state, on another thread."""

    def __init__(self, engine: Measured) -> None:
        self.transitions: Counter[tuple[str, str]] = Counter()
        self.waits: dict[str, Durations] = {}
        self.dropped: Counter[str] = Counter()
        self.ticks: Counter[str] = Counter()
        self.schedule_delays = Durations()
        self.takeovers = Durations()
        self.commits = Durations()
        self.commands = 0
        self.stale_reports = 0
        self.rejects = 0
        self._reports: OrderedDict[tuple[str, str | None], None] = OrderedDict()
        self._engine = engine
        self._queues: dict[str, Instant] = {}
        """The queues with a label of their own, and when each had its last event."""
        self._loads: dict[str, _Load] = {}
        self._held_at: _HeldAt = {}
        self._count_again_at = 0.0

    def tally(self) -> Tally:
        """A new tally for the next transaction."""
        return Tally(self)

    def name(self, queue: str) -> str:
        """The label of a queue: its name, or `OTHER` once `MAX_QUEUES` queues have a label."""
        if queue not in self._queues:
            if len(self._queues) >= MAX_QUEUES:
                return OTHER
            self._queues[queue] = self._engine.clock()
        return queue

    def count(self, queue: str, event: str, number: int) -> None:
        """Count committed events of a queue."""
        label = self.name(queue)
        self.transitions[label, event] += number
        if label in self._queues:
            self._queues[label] = self._engine.clock()

    def count_report(self, worker_id: str, command_id: str | None, stale: int) -> None:
        """Count the stale outcomes of a report, unless it is a repeat: the original has ended its leases."""
        if command_id is None or (worker_id, command_id) not in self._reports:
            self.stale_reports += stale
            self._reports[worker_id, command_id] = None
            if len(self._reports) > _RECENT_REPORTS:
                self._reports.popitem(last=False)

    def read(self) -> Iterator[Reading]:
        """All metrics of the engine."""
        yield from self._read_totals()
        states = self._engine.states
        yield definitions.PARTITIONS, (), self._engine.partitions
        yield definitions.ENGINE_PARTITIONS, (), len(states)
        yield definitions.ENGINE_JOBS, (), sum(len(state.jobs) for state in states)
        yield definitions.WITHOUT_STANDBY, (), len(self._engine.exposed)
        if self._engine.store is not None and (room := disk.room(self._engine.store)).total:
            yield definitions.DISK_FREE, (), room.free
            yield definitions.DISK_SIZE, (), room.total
        broken = sum(
            schedule.error is not None for state in states for schedule in tuple(state.schedules.values())
        )
        yield definitions.BROKEN_SCHEDULES, (), broken
        if time.monotonic() >= self._count_again_at:
            began = time.thread_time()
            self._loads = self._count(states)
            self._count_again_at = time.monotonic() + _SHARE * (time.thread_time() - began)
        for name, load in self._loads.items():
            yield from load.read(name)

    def _read_totals(self) -> Iterator[Reading]:
        for labels, count in tuple(self.transitions.items()):
            yield definitions.TRANSITIONS, labels, count
        for queue, waits in tuple(self.waits.items()):
            yield definitions.WAIT, (queue,), waits
        for queue, count in tuple(self.dropped.items()):
            yield definitions.DROPPED, (queue,), count
        for outcome, count in tuple(self.ticks.items()):
            yield definitions.TICKS, (outcome,), count
        yield definitions.SCHEDULE_DELAY, (), self.schedule_delays
        yield definitions.TAKEOVERS, (), self.takeovers
        yield definitions.COMMITS, (), self.commits
        yield definitions.COMMANDS, (), self.commands
        yield definitions.STALE_REPORTS, (), self.stale_reports
        yield definitions.REJECTS, (), self.rejects
        counters = self._engine.counters
        for reason, count in (
            ("fenced", counters.fenced),
            ("unknown", counters.outcome_unknown),
            ("stalled", counters.stalled),
            ("failed", counters.failures),
        ):
            yield definitions.ENGINE_FAILURES, (reason,), count

    def _count(self, states: list[PartitionState]) -> dict[str, _Load]:
        now = self._engine.clock()
        idle = {queue for queue, used in tuple(self._queues.items()) if now - used > _IDLE}
        loads: dict[str, _Load] = {}
        held_before, self._held_at = self._held_at, {}
        for state in states:
            for queue, found in _count_jobs(state, now, held_before).items():
                self._held_at[queue] = found.held_at
                if found.states or found.paused or (queue in self._queues and queue not in idle):
                    loads.setdefault(self.name(queue), _Load()).add(found)
        for name in idle - loads.keys():
            self._forget(name)
        return loads

    def _forget(self, queue: str) -> None:
        """Free the label of a queue. If it is used again, its counters begin at 0."""
        del self._queues[queue]
        self.waits.pop(queue, None)
        self.dropped.pop(queue, None)
        for labels in tuple(self.transitions):
            if labels[0] == queue:
                del self.transitions[labels]


def read_transactions(watch: TransactionWatch) -> Iterator[Reading]:
    """The age of each transaction that stays open."""
    for (topic, partition), _, seconds, *_ in watch.found:
        yield definitions.OPEN_TRANSACTION, (topic, str(partition)), seconds


@dataclass(slots=True)
class _Load:
    """The jobs of a queue, or of all queues without a label of their own.

    Attributes:
        held_at: for each key with due jobs and controls of its own, when these were last seen to hold it
            back. Its jobs count as waiting only since then, or a moment between two jobs would raise alerts.
    """

    held_at: dict[str | None, Instant] = field(default_factory=dict)
    states: Counter[JobState] = field(default_factory=Counter)
    due: int = 0
    oldest: int = 0
    demand: int = 0
    paused: int = 0
    limit: int | None = None

    def add(self, other: _Load) -> None:
        self.states += other.states
        self.due += other.due
        self.oldest = max(self.oldest, other.oldest)
        self.demand += other.demand
        self.paused += other.paused
        if other.limit is not None:
            self.limit = (self.limit or 0) + other.limit

    def read(self, queue: str) -> Iterator[Reading]:
        for state, count in self.states.items():
            yield definitions.JOBS, (queue, state.value), count
        yield definitions.DUE, (queue,), self.due
        yield definitions.OLDEST, (queue,), self.oldest / SECOND
        yield definitions.DEMAND, (queue,), self.demand
        if self.paused:
            yield definitions.PAUSED, (queue,), self.paused
        if self.limit is not None:
            yield definitions.LIMIT, (queue,), self.limit


def _count_jobs(state: PartitionState, now: Instant, held_at: _HeldAt) -> dict[QueueName, _Load]:
    """Count the jobs of a partition, which its engine may change meanwhile."""
    counts = Counter({failed: count for failed, count in tuple(state.failed.items()) if count > 0})
    due: defaultdict[QueueName, list[AnyJob]] = defaultdict(list)
    for number, job in enumerate(tuple(state.jobs.values())):
        if not number % _YIELD_INTERVAL:
            time.sleep(0)
        job_state = job.state
        if job_state.is_terminal:
            continue
        counts[job.queue, job_state] += 1
        if job_state is JobState.SCHEDULED and job.due_time <= now and not job.paused:
            due[job.queue].append(job)
    loads = {
        queue.name: _load_of(queue, due[queue.name], now, held_at.get(queue.name, {}))
        for queue in tuple(state.queues.values())
    }
    for (name, job_state), count in counts.items():
        loads.setdefault(name, _Load()).states[job_state] = count
    return loads


def _load_of(queue: Queue, due: list[AnyJob], now: Instant, held_before: dict[str | None, Instant]) -> _Load:
    """The load of a queue. Jobs that the controls of their own key hold back are no backlog."""
    settings, keys, startable, waiting = queue.settings, queue.keys, len(due), len(due)
    held_at: dict[str | None, Instant] = {}
    if settings.key_limit or keys.has_rates or keys.own or keys.everywhere or held_before:
        by_key = Counter(job.concurrency_key or "" for job in due)  # a key is never empty
        startable = by_key.pop("", 0)
        for key, count in by_key.items():
            room, is_held = _room_of(queue, key, count, now)
            startable += room
            if is_held:
                waiting, held_at[key] = waiting - count, now
            elif key in held_before or key in keys.own:
                held_at[key] = held_before.get(key, now)
    since = (max(job.due_time, held_at.get(job.concurrency_key, job.due_time)) for job in due)
    tokens = None if settings.rate is None else _demand_of_rate(settings.rate.rate, settings.rate, now)
    return _Load(
        held_at=held_at,
        due=waiting,
        oldest=now - min(since if held_at else (job.due_time for job in due), default=now),
        demand=demand(queue.leased, startable, paused=settings.paused, limit=settings.limit, tokens=tokens),
        paused=int(settings.paused),
        limit=settings.limit,
    )


def _room_of(queue: Queue, key: str, due: int, now: Instant) -> tuple[int, bool]:
    """How many due jobs of a key could start now, and whether its own controls let none start."""
    keys, own = queue.keys, queue.keys.own.get(key)
    if keys.is_paused(key):
        return 0, True
    limit, rate, bucket = keys.limit(key), keys.rate(key), keys.bucket(key)
    slots = due if limit is None else max(limit - queue.leased_by_key.get(key, 0), 0)
    tokens = due if rate is None else _demand_of_rate(rate, bucket, now)
    is_held = own is not None and bool((own.limit and not slots) or (own.rate and not tokens))
    return min(due, slots, tokens), is_held


def _demand_of_rate(rate: Rate, bucket: TokenBucket | None, now: Instant) -> int:
    """How many due jobs a rate adds to the demand. A key without a bucket has all its tokens."""
    if bucket is None:
        return rate.demand_of(rate.burst)
    return rate.demand_of(bucket.tokens(max(now, bucket.at)))  # the engine may have moved on


@dataclass(slots=True)
class Tally:
    """What one transaction does. It counts only if the transaction is committed."""

    metrics: EngineMetrics
    transitions: defaultdict[tuple[str, type[JobTransition]], int] = field(
        default_factory=lambda: defaultdict(int)
    )
    waits: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    dropped: list[str] = field(default_factory=list)
    """The queue of each job that was cancelled at its deadline."""
    ticks: list[tuple[int, int]] = field(default_factory=list)
    delays: list[int] = field(default_factory=list)
    reports: list[tuple[str, str | None, int]] = field(default_factory=list)
    rejects: int = 0

    def add(self, decision: Decision) -> None:
        """Count the outputs of a decision, just after it was made."""
        jobs = decision.state.jobs
        for output in decision.outputs:
            if isinstance(output, JobTransition):
                queue, kind = output.queue, type(output)
                self.transitions[queue, kind] += 1
                if kind is Leased and (job := jobs.get(output.job_id)) is not None:
                    self.waits[queue].append(output.at - job.due_time)
                elif output.state is _CANCELLED and is_dropped(output):
                    self.dropped.append(queue)
            elif isinstance(output, OutgoingReply):
                if isinstance(output.answer, ReportReply) and isinstance(output.command, Report):
                    stale = output.answer.results.count(RowResult.STALE_LEASE)
                    self.reports.append((output.command.worker_id, output.command.command_id, stale))
            elif isinstance(output, ScheduleTicked):
                self.ticks.append((len(output.minted), output.skipped_count))
                created = filter(None, map(jobs.get, output.minted))
                self.delays += [output.at - job.due_time for job in created]

    def begin_commit(self, commit: asyncio.Task[None], commands: int) -> None:
        """Add this tally to the metrics once the transaction is committed."""
        commit.add_done_callback(partial(self._end_commit, commands, time.monotonic()))

    def _end_commit(self, commands: int, began: float, commit: asyncio.Task[None]) -> None:
        if commit.cancelled() or commit.exception() is not None:
            return
        metrics = self.metrics
        metrics.commits.add(round((time.monotonic() - began) * SECOND))
        metrics.commands += commands
        for report in self.reports:
            metrics.count_report(*report)
        metrics.rejects += self.rejects
        for (queue, kind), count in self.transitions.items():
            metrics.count(queue, kind.TYPE, count)
        for queue, waits in self.waits.items():
            label = metrics.name(queue)
            if label not in metrics.waits and len(metrics.waits) >= MAX_HISTOGRAMS:
                label = OTHER
            total = metrics.waits.setdefault(label, Durations())
            for wait in waits:
                total.add(wait)
        metrics.dropped.update(map(metrics.name, self.dropped))
        for created, skipped in self.ticks:
            metrics.ticks["created"] += created
            metrics.ticks["skipped"] += skipped
        for delay in self.delays:
            metrics.schedule_delays.add(delay)
