"""Audits a run while it goes on: the events, what handlers and observers did, and the tables in Postgres.

A job is checked when it is purged, or at the end. So only jobs that are retained are in memory.
"""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from math import inf
from typing import Final, TypeAlias

from tests.torture.books import Books
from tests.torture.calls import CallAudit
from tests.torture.encrypted import SUFFIX
from tests.torture.history import History, check_handlers, check_parents, check_starts, check_steps
from tests.torture.jobs import OBSERVED_STATES, PIPED, Kind, expected_state, is_poison
from tests.torture.journal import Journal, Line, runs_of
from tests.torture.limits import Limits
from tests.torture.tables import Tables
from tests.torture.undos import begins_undos, check_undos

from tidelog.log.port import Isolation, Log, LogUnavailable, Reader, TopicPartition
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.codec import decode_transition
from tidelog_events.identity import JobId, Partition, ScheduleId, is_generated, partition_of
from tidelog_events.identity import Sequence as Number
from tidelog_events.instants import SECOND, Instant, Micros, from_datetime
from tidelog_events.jsontext import loads
from tidelog_events.states import JobState
from tidelog_events.transitions import (
    Enqueued,
    JobEvent,
    JobTransition,
    Leased,
    Purged,
    PurgeRequested,
    ScheduleEvent,
    SchedulePut,
    ScheduleTicked,
    ScheduleTriggered,
    Transition,
)

_READ_SECONDS: Final = 0.5
_READ_RECORDS: Final = 2_000
_MAX_PROBLEMS: Final = 1_000
_PARENT_MARGIN: Final = Micros(60 * SECOND)

Waiting: TypeAlias = dict[Partition, deque[tuple[Number, Instant]]]
"""Events by partition, each with its time."""


class Audit:
    """The state of a run, and every broken rule.

    Args:
        partitions: the number of partitions.
        retention: how long ended jobs are kept.
        handlers, observers: their journals.
        tick: the time between two ticks of each schedule.
        skew: how much the clocks of two hosts may differ.
        margin: how much longer than its retention a job is remembered. Its children are checked later.
        lateness: for how long the engines may leave a command unread. A lease outlasts its end meanwhile.

    Attributes:
        problems: the first thousand broken rules.
        counts: jobs, leases, outcomes and events.
        unended: the jobs that have not ended.
        ends: the last event of each partition.
        limits: follows order keys, deadlines, limits and pauses.
        doubted: by job, the leases of which the log cannot know whether they have started, because an
            engine's clock has leapt or `commands` has lost records. Only the simulation adds any.
    """

    def __init__(
        self,
        partitions: int,
        retention: Micros,
        handlers: Journal,
        observers: Journal,
        *,
        tick: Micros = Micros(SECOND),
        skew: Micros = Micros(0),
        margin: float = _PARENT_MARGIN,
        lateness: float = 5 * 60 * SECOND,
    ) -> None:
        self.problems: list[str] = []
        self.counts: Counter[str] = Counter()
        self.unended: set[JobId] = set()
        self.limits = Limits()
        self.doubted: dict[JobId, set[int]] = {}
        numbers = [Partition(number) for number in range(partitions)]
        self.ends = dict.fromkeys(numbers, Number(-1))
        self._times = dict.fromkeys(numbers, Instant(0))
        self._retention = retention
        self._tick = tick
        self._skew = skew
        self._margin = margin
        self._lateness = lateness
        self._handlers = handlers
        self._observers = observers
        self._calls = CallAudit()
        self._books = Books(self.counts)
        self._sent: set[JobId] = set()
        self._acknowledged: set[JobId] = set()
        self._events: dict[JobId, list[JobEvent]] = {}
        self._members: defaultdict[JobId, list[JobId]] = defaultdict(list)
        self._handler_lines: defaultdict[JobId, list[Line]] = defaultdict(list)
        self._last_events: dict[JobId, JobEvent] = {}
        self._first_ends: dict[JobId, JobEvent] = {}
        self._debounced: set[JobId] = set()
        self._results: dict[JobId, tuple[JobState, object]] = {}
        self._purged: deque[tuple[Instant, JobId]] = deque()
        self._next_ticks: dict[ScheduleId, Instant] = {}
        self._pickup_seconds: list[float] = []
        self._unprojected: Waiting = {number: deque() for number in numbers}
        self._undelivered: Waiting = {number: deque() for number in numbers}
        self._delivered: dict[Partition, deque[Number]] = {number: deque() for number in numbers}
        self._last_delivered = dict.fromkeys(numbers, Number(-1))

    def sent(self, job_ids: Iterable[JobId]) -> None:
        """These jobs are being enqueued."""
        self._sent.update(job_id for job_id in job_ids if job_id not in self._last_events)

    def acknowledged(self, job_ids: Iterable[JobId]) -> None:
        """An engine or the log has acknowledged these jobs."""
        self._acknowledged.update(job_id for job_id in job_ids if job_id not in self._last_events)

    def may_be_lost(self, job_ids: Iterable[JobId]) -> None:
        """Only the log had acknowledged these jobs, and retention may have deleted their commands."""
        self._acknowledged.difference_update(job_ids)

    def got_result(self, job_id: JobId, state: JobState, value: object) -> None:
        """A caller was told that a job has ended with this output or cause."""
        self.acknowledged([job_id])
        self._results[job_id] = state, value
        self._report(self._check_results())

    def _check_results(self) -> Iterator[str]:
        for job_id in [job_id for job_id in self._results if job_id in self._first_ends]:
            end, told = self._first_ends[job_id], self._results.pop(job_id)
            value = loads(end.output) if end.state is JobState.SUCCEEDED else end.terminal_cause
            self.counts["results compared"] += 1
            if told != (end.state, value):
                yield f"the caller of {job_id} got {told}, but the log has {end}"

    @property
    def is_settled(self) -> bool:
        """Whether all acknowledged jobs are in the log and have ended, and the observer has their events."""
        return not (self.unended or self._acknowledged or any(self._undelivered.values()))

    def has_started(self, job_id: JobId) -> bool:
        """Whether the job has had a lease."""
        return job_id in self._last_events and self._last_events[job_id].attempt > 0

    def is_observed(self, job_id: JobId) -> bool:
        """Whether the job has ended, and the observer has that event."""
        last = self._last_events.get(job_id)
        return bool(last and last.state.is_terminal and last.sequence <= self._last_delivered[last.partition])

    @property
    def undelivered(self) -> int:
        """How many events the observer still lacks."""
        return sum(map(len, self._undelivered.values()))

    @property
    def unsettled(self) -> str:
        """What is missing until the run is settled."""
        return (
            f"{len(self.unended)} jobs have not ended ({', '.join(sorted(self.unended)[:10])}),"
            f" {len(self._acknowledged)} acknowledged jobs are not in the log, and {self.undelivered} events"
            " were not delivered to the observer"
        )

    async def follow(self, log: Log, topic: str, stop: asyncio.Event) -> None:
        """Check the events in the log until `stop` is set, and then up to its end."""
        tps = [TopicPartition(topic, partition) for partition in self.ends]
        reader = await log.reader({tp: await log.start_offset(tp) for tp in tps})
        try:
            while not stop.is_set():
                with suppress(LogUnavailable):  # the broker may be away
                    self.take(await _read(reader))
            ends = {tp: await log.end_offset(tp, Isolation.UNCOMMITTED) for tp in tps}
            while any(reader.position(tp) < end for tp, end in ends.items()):
                self.take(await _read(reader))
        finally:
            await reader.close()

    def take(self, events: Iterable[Transition]) -> None:
        """Check the next events. The handlers have already written to their journal what led to them."""
        for line in self._handlers.read():
            if "saga" in line:
                self._books.enter(line)
            else:
                self._handler_lines[JobId(line["job_id"])].append(line)
        for event in events:
            self._report(self._check_position(event))
            self._report(self.limits.check(event))
            self.counts["events"] += 1
            self._unprojected[event.partition].append((event.sequence, event.at))
            match event:
                case JobEvent():
                    self._take_job_event(event)
                case Purged():
                    self._report(self._check_purged(event))
                case ScheduleEvent():
                    self._report(self._check_ticks(event))
        self._report(self._check_deliveries())
        self._report(self._check_results())

    def finish(self, tables: Tables | None = None) -> None:
        """Check all jobs that are not purged, and the tables if there are any. The log has ended."""
        histories = {job_id: self._check_job(job_id) for job_id in list(self._events)}
        self._report(self._calls.finish())
        self._report(self._books.finish())
        self._report(f"{job_id} was acknowledged, but is not in the log" for job_id in self._acknowledged)
        self._report(
            f"{job_id} was run by a handler, but is not in the log"
            for job_id, lines in self._handler_lines.items()
            if runs_of(lines) and job_id not in self._last_events  # a handler may outlive its job's purge
        )
        if tables is not None:
            self._report(tables.check(histories))
            self.counts["rows compared"] = len(tables.rows)

    def new_pickup_seconds(self) -> list[float]:
        """How long jobs that wait for no others waited for their first lease, since the last call."""
        seconds, self._pickup_seconds = self._pickup_seconds, []
        return seconds

    def projector_lag(self, positions: Mapping[Partition, Number], now: Instant) -> tuple[int, float]:
        """How many events are not in Postgres yet, and the age of the oldest in seconds."""
        for partition, waiting in self._unprojected.items():
            while waiting and waiting[0][0] <= positions.get(partition, -1):
                waiting.popleft()
        return _lag(self._unprojected, now)

    def observer_lag(self, now: Instant) -> tuple[int, float]:
        """How many events were not delivered yet, and the age of the oldest in seconds."""
        return _lag(self._undelivered, now)

    def _report(self, problems: Iterable[str]) -> None:
        for problem in problems:
            self.counts["broken rules"] += 1
            if len(self.problems) < _MAX_PROBLEMS:
                self.problems.append(problem)

    def _check_position(self, event: Transition) -> Iterator[str]:
        partition = event.partition
        if event.sequence != self.ends[partition] + 1:
            yield f"partition {partition}: event {event.sequence} follows event {self.ends[partition]}"
        if event.at < self._times[partition]:
            yield f"partition {partition}: the time goes back at event {event.sequence}"
        if isinstance(event, JobEvent) and partition_of(event.queue, len(self.ends)) != partition:
            yield f"partition {partition}: {event.job_id} belongs to another partition"
        self.ends[partition], self._times[partition] = event.sequence, event.at

    def _take_job_event(self, event: JobEvent) -> None:
        job_id = event.job_id
        self._calls.take(event)
        self._books.take(event)
        if isinstance(event, Enqueued):
            # A purge may free an id. `piping` checks the jobs of the source, and `calls` the children.
            is_known = job_id in self._sent or job_id in self._last_events
            if not is_known and event.queue != PIPED and event.caller is None:
                self._report([f"{job_id} is in the log, but was never sent"])
            self.counts["jobs enqueued"] += 1
            if event.caller is not None:
                self.counts["children"] += 1
            self._sent.discard(job_id)
            self._acknowledged.discard(job_id)
            if event.member_of is not None:
                self._members[event.member_of].append(job_id)
        events = self._events.setdefault(job_id, [])
        events.append(event)
        self._last_events[job_id] = event
        if isinstance(event, Enqueued) and event.debounce_until is not None:
            self._debounced.add(job_id)
        if event.state.is_terminal:
            self.unended.discard(job_id)
            self._first_ends.setdefault(job_id, event)
        else:
            self.unended.add(job_id)
        if isinstance(event, Leased) and event.extra:
            self.counts.update(["extra jobs", f"extra jobs: {event.queue}"])
        first = events[0]
        if (
            isinstance(event, Leased)
            and event.attempt == 1
            and isinstance(first, Enqueued)
            and not (first.parents or first.batch or first.order_key or first.concurrency_key)
        ):
            self._pickup_seconds.append((event.at - max(first.at, first.due_time)) / SECOND)
        if isinstance(event, JobTransition) and event.state in OBSERVED_STATES:
            self._undelivered[event.partition].append((event.sequence, event.at))

    def _check_purged(self, event: Purged) -> Iterator[str]:
        if event.job_id not in self._events:
            yield f"{event.job_id} was purged, but is not in the log"
            return
        *_, last = (e for e in self._events[event.job_id] if isinstance(e, JobTransition | PurgeRequested))
        kept = 0 if isinstance(last, PurgeRequested) else self._retention
        if not last.state.is_terminal or event.at < last.at + kept:
            yield f"{event.job_id} was purged too early"
        self._check_job(event.job_id)
        del self._events[event.job_id]
        self._purged.append((event.at, event.job_id))
        while self._purged[0][0] < event.at - self._retention - self._margin:
            _, job_id = self._purged.popleft()
            del self._last_events[job_id]
            self._first_ends.pop(job_id, None)
            self._debounced.discard(job_id)
            self._report(self._calls.forget(job_id))
            self._report(self._books.forget(job_id))

    def _end_of_run(self, job_id: JobId) -> JobEvent | None:
        """The first end of a job. For a replaced change, it is that of the job that covers the change."""
        while (end := self._first_ends.get(job_id)) is not None:
            kind, newer = CancelCause.parse(getattr(end, "terminal_cause", None))
            if kind is not CancelKind.REPLACED or not self._debounced.issuperset({job_id, newer}):
                break
            job_id = JobId(newer)
        return end

    def _check_job(self, job_id: JobId) -> History:
        history = History(job_id, self._events[job_id])
        self._report(history.check(self._lateness))
        expected = _expected_end(history)
        if history.state is not expected and not (expected is None and history.state.is_terminal):
            self._report([f"{job_id} ended as {history.state}, not as {expected}"])
        self._report(check_parents(history, self._members.pop(job_id, ()), self._end_of_run, self._skew))
        journal = self._handler_lines.pop(job_id, [])
        self._report(check_undos(history.events, (line["lease"] for line in journal)))
        undoes_from = next((event.sequence for event in history.events if begins_undos(event)), inf)
        for life, written, kept_steps in history.lives(journal):
            self._report(check_starts(life, written, self.doubted.get(job_id, ())))
            lines = life.with_logged_attempts(written)
            self._report(check_handlers(life, runs_of(lines), undoes_from))
            self._report(check_steps(life, lines, kept_steps))
        self.counts[f"jobs: {history.state}"] += 1
        self.counts.update(f"leases: {end.TYPE}" for lease in history.leases for end in lease.ended_by)
        return history

    def _check_ticks(self, event: ScheduleEvent) -> Iterator[str]:
        """Each tick must have created a job, or have been skipped."""
        if isinstance(event, ScheduleTriggered):
            self.sent([event.job_id])
        if isinstance(event, ScheduleTicked) and event.next_due is not None:
            self.sent(event.minted)
            self.acknowledged(event.minted)
            first, end = self._next_ticks[event.schedule_id], event.next_due
            ticks = [*map(_tick_of, event.minted), *event.skipped]
            expected, found = (end - first) // self._tick, len(event.minted) + event.skipped_count
            where = f"{event.schedule_id}, event {event.partition}:{event.sequence}"
            if found != expected:
                yield f"{where}: {found} ticks instead of {expected}"
            if len(set(ticks)) != len(ticks):
                yield f"{where}: a tick is repeated"
            if any(not first <= tick < end or tick % self._tick for tick in ticks):
                yield f"{where}: a tick was not due"
        if isinstance(event, SchedulePut | ScheduleTicked) and event.next_due is not None:
            self._next_ticks[event.schedule_id] = event.next_due

    def _check_deliveries(self) -> Iterator[str]:
        """Events must be delivered in order. They may be delivered again."""
        for line in self._observers.read():
            partition, sequence = Partition(line["partition"]), Number(line["sequence"])
            if sequence > self._last_delivered[partition]:
                self._last_delivered[partition] = sequence
                self._delivered[partition].append(sequence)
        for partition, delivered in self._delivered.items():
            expected = self._undelivered[partition]
            while delivered and delivered[0] <= self.ends[partition]:  # later events are not read yet
                if not expected or expected[0][0] > delivered[0]:
                    yield f"event {partition}:{delivered.popleft()} should not have been delivered"
                elif (sequence := expected.popleft()[0]) == delivered[0]:
                    delivered.popleft()
                else:
                    yield f"event {partition}:{sequence} was not delivered"


def _expected_end(history: History) -> JobState | None:
    """A child may have a generated key, so its wire name tells its kind. Its caller may cancel it."""
    first = history.events[0]
    if isinstance(first, Enqueued) and first.queue == PIPED and is_poison(loads(first.payload)["value"]):
        return JobState.DEAD_LETTERED
    if not isinstance(first, Enqueued) or first.caller is None:
        has_kind = not is_generated(history.job_id.partition("/")[2])
        return expected_state(history.job_id) if has_kind else JobState.SUCCEEDED
    cause = CancelCause.parse(getattr(history.events[-1], "terminal_cause", None))
    kind = first.wire_name.removesuffix(SUFFIX)
    if kind not in set(Kind) or cause.kind is CancelKind.CALLER_ENDED:
        return None
    return expected_state(JobId(f"{first.queue}/{kind}"))


async def _read(reader: Reader) -> Sequence[Transition]:
    records = await reader.read(max_records=_READ_RECORDS, timeout=_READ_SECONDS)
    events = [decode_transition(record.value) for record in records]
    assert None not in events
    return [event for event in events if event is not None]


def _tick_of(job_id: JobId) -> Instant:
    tick = job_id.rpartition("@")[2]
    return from_datetime(datetime.strptime(tick, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC))


def _lag(waiting: Waiting, now: Instant) -> tuple[int, float]:
    oldest = min((events[0][1] for events in waiting.values() if events), default=now)
    return sum(map(len, waiting.values())), max(0.0, (now - oldest) / SECOND)
