"""Divides the time of a job into parts, by replaying a span of its queue's events. Pure.

Each microsecond is booked once, on the first `TimeKind` that applies. So the parts always add up.
"""

from bisect import bisect_right, insort
from collections import Counter
from dataclasses import dataclass, field
from itertools import chain, repeat
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from tidelog.core.evolve import rate_of
from tidelog.core.state.keys import NO_RATE, succeed_for_key
from tidelog.core.state.limits import TokenBucket
from tidelog.core.state.timers import earliest
from tidelog.explain.why.timeline import Gap, TimeKind, Timeline, TimePart
from tidelog.inspection.spans import was_running
from tidelog_events import transitions as events
from tidelog_events.identity import ALL_QUEUES, JobId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.limits import Rate
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_events.steps import WaitKind
from tidelog_events.usage import due_since, has_usage_facts
from tidelog_projections.read.diagnostics import MAX_HOLDERS

if TYPE_CHECKING:
    from tidelog_projections.read.queue_past import QueuePast
    from tidelog_projections.read.unique_keys import OlderJob

_HELD: Final = frozenset({TimeKind.KEY_LIMIT, TimeKind.LIMIT, TimeKind.BEHIND_JOBS})
"""The kinds that name the jobs that ran meanwhile."""
_FAR_BEHIND: Final = SECOND
"""The lag of another job's event shows from this size on that the engine has held the queue up. A busy engine
is always a little behind, which must not hide the limit or the workers that a job really waits for."""
_WAITS: Final = {
    WaitKind.SNOOZE: TimeKind.SNOOZED,
    WaitKind.SLEEP: TimeKind.SLEEPING,
    WaitKind.SIGNAL: TimeKind.SIGNAL,
    WaitKind.CALL: TimeKind.CALL,
}


class _Lease(NamedTuple):
    """A lease of another job begins or ends. `has_key` is None if no event in the span tells its key."""

    at: Instant
    job_id: JobId
    begins: bool
    has_key: bool | None


class _Lag(NamedTuple):
    """A time in which commands waited for the engine."""

    since: Instant
    until: Instant


class _LateReport(NamedTuple):
    """The end of the job's attempt has arrived in the log, and waits for the engine."""

    at: Instant


_Event: TypeAlias = events.JobEvent | events.QueueEvent | events.KeyEvent | _Lease | _LateReport


class Span:
    """Collects what consecutive events of a partition say about a job and its queue, without other payloads.

    Args:
        job: the job as it is now.
        due: if given, the span may begin after the enqueue: the job was only delayed until this time.

    Attributes:
        running: the other jobs with an event, and whether each ran when the span began.
        unknown_keys: the other jobs that ran, and whose key the span may lack.
        lags: when the engine was behind. They are in order, and do not overlap.
        predecessor: the job whose event came directly before the job's release.
        older: set it if an older job with its unique key has held the job back.
        end: set it to the job's last event, if the span stops where the last attempt begins.
        gap: set it if events are missing at the start or the end.
    """

    def __init__(self, job: JobRecord, due: Instant | None = None) -> None:
        self.job = job
        self.due = due
        self.events: list[_Event] = []
        self.running: dict[JobId, bool] = {}
        self.unknown_keys: set[JobId] = set()
        self.lags: list[_Lag] = []
        self.predecessor: JobId | None = None
        self.older: OlderJob | None = None
        self.end: events.Transition | None = None
        self.gap: Gap | None = None
        self._has_key: dict[JobId, bool] = {}
        self._leased: set[JobId] = set()
        self._previous: JobId | None = None
        self._extra_lease_index: int | None = None

    def add(self, event: events.Transition) -> None:
        """Add the next event."""
        if isinstance(event, events.KeyEvent):
            if event.concurrency_key == self.job.concurrency_key and event.queue in (
                self.job.queue,
                ALL_QUEUES,
            ):
                self.events.append(event)
            return
        if not isinstance(event, events.JobEvent | events.QueueEvent) or event.queue != self.job.queue:
            return
        if isinstance(event, events.QueueEvent):
            self.events.append(event)
        elif event.job_id != self.job.job_id or event.sequence < self.job.enqueue_sequence:
            self._add_other(event)
            self._add_lag(event, at_least=_FAR_BEHIND)
        elif event.CHANGES or isinstance(event, events.Enqueued):
            self._add_own(event)
            self._add_lag(event, at_least=0)

    def _add_lag(self, event: events.JobEvent, *, at_least: int) -> None:
        since = event.arrived_at
        if since is None or event.at - since < at_least:
            return
        while self.lags and self.lags[-1].until >= since:
            since = min(since, self.lags.pop().since)
        self.lags.append(_Lag(since, event.at))

    def _add_own(self, event: events.JobEvent) -> None:
        if self._extra_lease_index is not None and event.state is not JobState.LEASED:
            # An extra job waits until it gets a slot, and only the end of its lease says when that was.
            lease = self.events.pop(self._extra_lease_index)
            self._extra_lease_index = None
            if isinstance(event, events.Returned) and event.unstarted:
                return
            assert isinstance(lease, events.Leased)  # noqa: S101
            started_at = getattr(event, "started_at", None) or lease.at
            insort(self.events, replace(lease, at=started_at), key=attrgetter("at"))
        if report := _late_report(event):
            insort(self.events, report, key=attrgetter("at"))
        if isinstance(event, events.Leased) and event.extra:
            self._extra_lease_index = len(self.events)
        self.events.append(event)
        if isinstance(event, events.Released):
            self.predecessor = self._previous

    def _add_other(self, event: events.JobEvent) -> None:
        job_id = self._previous = event.job_id
        if job_id not in self.running:
            self.running[job_id] = was_running(event)
            if self.running[job_id]:
                self._leased.add(job_id)
                self.unknown_keys.add(job_id)
        if isinstance(event, events.JobTransition) and has_usage_facts(event):
            self._has_key[job_id] = event.concurrency_key == self.job.concurrency_key
        runs = event.state is JobState.LEASED
        if runs != (job_id in self._leased):
            self._leased ^= {job_id}
            self.events.append(_Lease(event.at, job_id, runs, self._has_key.get(job_id)))
            if job_id not in self._has_key:
                self.unknown_keys.add(job_id)


def _late_report(event: events.Transition | None) -> _LateReport | None:
    if isinstance(event, events.AttemptEnd) and event.started_at and event.arrived_at:
        return _LateReport(max(event.arrived_at, event.started_at))
    return None


def account(span: Span, past: QueuePast, now: Instant) -> Timeline:
    """The timeline of a job. `past` is its queue when the span began."""
    books = _Books(span, past)
    for event in span.events:
        books.apply(event)
    if report := _late_report(span.end):
        books.apply(report)
    return books.close(
        max(now, span.job.updated_at) if span.job.terminal_at is None else span.job.terminal_at
    )


@dataclass(slots=True)
class _Tally:
    """A part that is still growing. `held` has how much of it each other job ran."""

    kind: TimeKind
    subject: str | None
    microseconds: int = 0
    times: int = 0
    held: Counter[JobId] = field(default_factory=Counter)


class _Books:
    """The job and its queue at one instant, and the parts up to then."""

    def __init__(self, span: Span, past: QueuePast) -> None:
        self._span, self._past, self._key = span, past, span.job.concurrency_key
        self._start = self._now = span.job.enqueued_at
        self._started_at: Instant | None = None
        self._job: JobRecord | None = None
        if span.due is not None:
            self._job = replace(span.job, state=JobState.SCHEDULED, due_time=span.due, paused=False)
        self._parents: tuple[JobId, ...] = ()
        self._not_due: tuple[TimeKind, str | None] = TimeKind.DELAYED, None
        self._job_paused_by: str | None = None
        self._is_reported = False
        self._before: dict[tuple[TimeKind, str | None], _Tally] = {}
        self._after: dict[tuple[TimeKind, str | None], _Tally] = {}
        self._last: _Tally | None = None
        self._held: list[_Tally] = []
        self._misses_keys = False

        queue = past.settings
        # The audit lacks pauses that a worker asked for. Such a pause shows when it ends.
        pauses = (each for each in span.events if isinstance(each, events.QueuePaused | events.QueueResumed))
        first = next(pauses, None)
        self._is_paused = queue.paused or (isinstance(first, events.QueueResumed) and first.automatic)
        self._paused_by = queue.paused_by
        self._limit, self._key_limit = queue.concurrency_limit, queue.key_limit
        self._bucket = _empty_bucket(queue.limits.rate, past.at)
        self._key_rate = queue.limits.key_rate
        self._key_pauses = {each.queue: each.paused_by for each in past.controls if each.paused}
        """Who has paused the job's key, in its queue or in all."""
        key_pauses = (each for each in span.events if isinstance(each, events.KeyPaused | events.KeyResumed))
        first_of_key = next((each for each in key_pauses if each.queue == queue.queue), None)
        if isinstance(first_of_key, events.KeyResumed) and first_of_key.automatic:
            self._key_pauses.setdefault(queue.queue, None)
        own = next((each for each in past.controls if each.queue == queue.queue), None)
        self._own_limit = None if own is None else own.limit
        self._own_rate = None if own is None else own.rate
        self._key_bucket = _empty_bucket(self._rate_of_key(), past.at)
        self._running: dict[JobId, list[int]] = {}
        """For each other job that runs, the size of each part in `_held` when it began."""
        self._running_with_key: set[JobId] = set()
        for job_id, runs in (dict.fromkeys(past.running, True) | span.running).items():
            if runs:
                self._begin_lease(job_id, has_key=None)

    def apply(self, event: _Event) -> None:
        """Book the time until an event, and then apply it."""
        if isinstance(event, events.Requeued | events.Revived) and self._job is not None:
            self._book(TimeKind.ENDED, None, event.at)
        self._pass_time(event.at)
        if isinstance(event, events.JobEvent):
            self._apply_to_job(event)
        elif isinstance(event, events.QueueEvent):
            self._apply_to_queue(event)
        elif isinstance(event, events.KeyEvent):
            self._apply_to_key(event)
        elif isinstance(event, _LateReport):
            self._is_reported = True
        elif event.begins:
            self._begin_lease(event.job_id, has_key=event.has_key)
            self._take_tokens(event.at, has_key=event.job_id in self._running_with_key)
        else:
            self._end_lease(event.job_id)

    def close(self, end: Instant) -> Timeline:
        """Book the rest of the time."""
        gap = self._span.gap
        if gap is None:
            self._pass_time(end)
        else:
            self._book(TimeKind.UNKNOWN, None, end)
        for job_id in list(self._running):
            self._end_lease(job_id)
        return Timeline(
            job_id=self._span.job.job_id,
            start=self._start,
            started_at=self._started_at,
            end=self._now,
            before=tuple(map(self._part, self._before.values())),
            after=tuple(map(self._part, self._after.values())),
            gap=gap or ("purged_jobs" if self._misses_keys else None),
        )

    def _part(self, tally: _Tally) -> TimePart:
        jobs = [job_id for job_id, held in tally.held.most_common() if held]
        if tally.kind is TimeKind.PARENTS:
            jobs = list(self._parents)
        elif tally.kind is TimeKind.ORDER_KEY and self._span.predecessor is not None:
            jobs = [self._span.predecessor]
        elif tally.kind is TimeKind.UNIQUE_KEY and self._span.older is not None:
            jobs = [self._span.older.job_id]
        return TimePart(
            kind=tally.kind,
            microseconds=tally.microseconds,
            times=tally.times,
            subject=tally.subject,
            jobs=tuple(jobs[:MAX_HOLDERS]),
            job_count=len(jobs),
        )

    # Time

    def _pass_time(self, until: Instant) -> None:
        while self._now < until and self._job is not None and not self._job.state.is_terminal:
            kind, subject, ends = self._activity(self._job)
            self._book(kind, subject, until if ends is None else min(ends, until))

    def _book(self, kind: TimeKind, subject: str | None, until: Instant) -> None:
        if until > self._now:
            self._tally(kind, subject).microseconds += until - self._now
            self._now = until

    def _tally(self, kind: TimeKind, subject: str | None) -> _Tally:
        tallies = self._before if self._started_at is None else self._after
        tally = tallies.get((kind, subject))
        if tally is None:
            tally = tallies[kind, subject] = _Tally(kind, subject)
            if kind in _HELD:
                self._held.append(tally)
        tally.times += tally is not self._last
        self._last = tally
        return tally

    def _activity(self, job: JobRecord) -> tuple[TimeKind, str | None, Instant | None]:
        """What the job does now, the subject of that, and when it ends without an event."""
        if job.state is JobState.LEASED:
            return TimeKind.ENGINE_BEHIND if self._is_reported else TimeKind.RUNNING, None, None
        if job.due_time > self._now:
            return *self._not_due, job.due_time
        older = self._span.older if job.state is JobState.SCHEDULED else None
        if older is not None and (older.terminal_at is None or older.terminal_at > self._now):
            return TimeKind.UNIQUE_KEY, job.unique_key, older.terminal_at
        blocker = _gate(job) if job.state is JobState.AWAITING_PARENT else self._pause(job)
        if blocker is not None:
            return *blocker, None
        lag = self._next_lag()
        if lag is not None and lag.since <= self._now:
            return TimeKind.ENGINE_BEHIND, None, lag.until
        kind, subject, ends = self._competition()
        return kind, subject, earliest(ends, None if lag is None else lag.since)

    def _next_lag(self) -> _Lag | None:
        """The present lag of the engine, or else the next one."""
        lags = self._span.lags
        index = bisect_right(lags, self._now, key=attrgetter("until"))
        return lags[index] if index < len(lags) else None

    def _competition(self) -> tuple[TimeKind, str | None, Instant | None]:
        """As `_activity`, for a job that only other jobs or the lack of a worker can hold back."""
        key_limit = self._own_limit or self._key_limit
        if key_limit is not None and len(self._running_with_key) >= key_limit:
            return TimeKind.KEY_LIMIT, self._key, None
        if self._limit is not None and len(self._running) >= self._limit:
            return TimeKind.LIMIT, str(self._limit), None
        for kind, subject, bucket in (
            (TimeKind.KEY_RATE, self._key, self._key_bucket),
            (TimeKind.RATE, None, self._bucket),
        ):
            if not bucket.tokens(self._now):
                return kind, subject, bucket.next_token(self._now)
        return TimeKind.BEHIND_JOBS if self._running else TimeKind.NO_WORKER, None, None

    def _pause(self, job: JobRecord) -> tuple[TimeKind, str | None] | None:
        if job.paused:
            return TimeKind.JOB_PAUSED, self._job_paused_by
        if self._is_paused:
            return TimeKind.QUEUE_PAUSED, self._paused_by
        if self._key_pauses:
            return TimeKind.KEY_PAUSED, next(iter(self._key_pauses.values()))
        return None

    # Events

    def _apply_to_job(self, event: events.JobEvent) -> None:
        if isinstance(event, events.Enqueued):
            self._job, self._parents = JobRecord.created(event), event.parents
            waits_since = min(due_since(event, event.due_time), event.at)
            self._start = self._now = min(event.due_time, waits_since)
            self._book(TimeKind.LATE_ENQUEUE, None, waits_since)
            self._book(TimeKind.ENGINE_BEHIND, None, event.at)
        elif self._job is not None:
            self._job.apply(event)
        match event:
            case events.Leased():
                self._started_at = event.at if self._started_at is None else self._started_at
                self._take_tokens(event.at, has_key=True)
                self._last = None
                self._is_reported = False
                self._tally(TimeKind.RUNNING, None)  # an attempt counts even if it takes no time
            case events.Returned() if event.wait is not None:
                # Beside a call or a signal, a sleep is only its time limit.
                waits = [each for each in event.wait.named if each.kind is not WaitKind.SLEEP]
                first = waits[0] if waits else event.wait
                # Of several calls none is named, because the first may end long before the others.
                are_calls = first.kind is WaitKind.CALL and len(waits) > 1
                self._not_due = _WAITS[first.kind], None if are_calls else first.name
            case events.RetryScheduled() | events.LeaseExpired() | events.Returned():
                self._not_due = TimeKind.BACKOFF, None
            case events.Rescheduled() | events.Requeued() | events.Revived():
                self._not_due = TimeKind.DELAYED, None
            case events.JobPaused():
                self._job_paused_by = event.actor

    def _apply_to_queue(self, event: events.QueueEvent) -> None:
        match event:
            case events.QueuePaused():
                self._is_paused, self._paused_by = True, event.actor or event.worker_id
            case events.QueueResumed():
                self._is_paused = False
            case events.ConcurrencyLimitSet():
                self._limit = event.limit
            case events.KeyLimitSet():
                self._key_limit = event.limit
            case events.RateLimitSet():
                self._change_queue_rate(event)
            case events.KeyRateLimitSet():
                self._key_rate = rate_of(event)
                if self._own_rate is None:
                    self._change_key_rate(event.at, keeps_tokens=event.keeps_tokens)
            case events.FairnessSet():
                # Fairness only changes which other jobs run first, and their leases already show that.
                pass
            case events.LimitsDeclared():
                pass  # each limit that it has changed has an event of its own
            case _:
                raise NotImplementedError(f"the timeline does not know the effect of {event.TYPE}")

    def _apply_to_key(self, event: events.KeyEvent) -> None:
        if isinstance(event, events.KeyPaused):
            self._key_pauses[event.queue] = event.actor or event.worker_id
        elif isinstance(event, events.KeySet):
            self._own_limit, self._own_rate = event.limit, event.rate
            self._change_key_rate(event.at, keeps_tokens=True)
        else:
            self._key_pauses.pop(event.queue, None)

    def _rate_of_key(self) -> Rate | None:
        return None if self._key is None else self._own_rate or self._key_rate

    def _change_queue_rate(self, event: events.RateLimitSet) -> None:
        previous, self._bucket = self._bucket, TokenBucket.full(rate_of(event) or NO_RATE, event.at)
        self._bucket.succeed(previous, keeps_tokens=event.keeps_tokens and previous.rate != NO_RATE)

    def _change_key_rate(self, now: Instant, *, keeps_tokens: bool) -> None:
        previous, self._key_bucket = self._key_bucket, TokenBucket.full(self._rate_of_key() or NO_RATE, now)
        succeed_for_key(self._key_bucket, previous, keeps_tokens=keeps_tokens)

    def _begin_lease(self, job_id: JobId, *, has_key: bool | None) -> None:
        self._running[job_id] = [tally.microseconds for tally in self._held]
        if self._key is None:
            return
        if has_key is None:
            has_key = self._past.keys.get(job_id) == self._key
            if job_id not in self._past.keys and (
                self._key_limit or self._key_rate or self._own_limit or self._own_rate
            ):
                self._misses_keys = True
        if has_key:
            self._running_with_key.add(job_id)

    def _end_lease(self, job_id: JobId) -> None:
        for tally, before in zip(self._held, chain(self._running.pop(job_id), repeat(0)), strict=False):
            if tally.kind is not TimeKind.KEY_LIMIT or job_id in self._running_with_key:
                tally.held[job_id] += tally.microseconds - before
        self._running_with_key.discard(job_id)

    def _take_tokens(self, now: Instant, *, has_key: bool) -> None:
        for bucket in (self._bucket, self._key_bucket) if has_key else (self._bucket,):
            if bucket.rate != NO_RATE:
                bucket.take(now)
                bucket.units = max(bucket.units, 0)  # the grant proves that there was a token


def _gate(job: JobRecord) -> tuple[TimeKind, str | None]:
    """What keeps a job in the state AwaitingParent."""
    if job.parents_remaining:
        return TimeKind.PARENTS, None
    if job.signal is not None and job.signal.received_at is None:
        return TimeKind.SIGNAL, job.signal.key
    return (TimeKind.ORDER_KEY, job.order_key) if job.batch is None else (TimeKind.MEMBERS, None)


def _empty_bucket(rate: Rate | None, at: Instant) -> TokenBucket:
    """A bucket whose level is unknown. It becomes exact once it is full, or a grant empties the real one.

    Starting full would not do: under a backlog each token is taken at once, so it would stay full.
    """
    if rate is None:
        return TokenBucket.full(NO_RATE, at)
    return TokenBucket(limit=rate.limit, window=rate.window_seconds, burst=rate.burst, units=0, at=at)
