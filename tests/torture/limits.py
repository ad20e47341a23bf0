"""Checks that order keys, deadlines, rates, limits for keys and pauses hold at each event."""

from collections import Counter
from collections.abc import Iterator
from fractions import Fraction

from msgspec.structs import replace
from tests.core.key_checker import OwnControls
from tests.torture.rates import Windows
from tests.torture.undos import begins_undos

from tidelog_events.causes import is_dropped
from tidelog_events.identity import JobId, QueueName
from tidelog_events.instants import Instant
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.transitions import (
    Enqueued,
    JobEvent,
    JobSkipped,
    JobTransition,
    KeyEvent,
    KeyLimitSet,
    KeyRateLimitSet,
    Leased,
    Purged,
    QueuePaused,
    QueueResumed,
    Requeued,
    Revived,
    Transition,
)

Key = tuple[QueueName, str | None]


class Limits:
    """Follows the events.

    Attributes:
        stopping: the jobs that stop their order keys.
    """

    def __init__(self) -> None:
        self.stopping: set[JobId] = set()
        self._jobs: dict[JobId, Enqueued] = {}
        self._lines: dict[Key, list[JobId]] = {}
        self._running: set[JobId] = set()
        self._undoing: set[JobId] = set()
        self._requeued_late: dict[str, int] = {}
        self._leased: Counter[Key] = Counter()
        self._key_limits: dict[QueueName, int | None] = {}
        self._rates: dict[QueueName, KeyRateLimitSet] = {}
        self._full_at: dict[Key, Fraction] = {}
        self._own = OwnControls()
        self._windows = Windows()
        self._paused: dict[QueueName, Instant | None] = {}

    def check(self, event: Transition) -> Iterator[str]:
        """Find the rules that the next event breaks."""
        match event:
            case Enqueued():
                self._jobs[event.job_id] = event
                if event.order_key is not None and not event.state.is_terminal:
                    self._lines.setdefault((event.queue, event.order_key), []).append(event.job_id)
            case Requeued() | Revived() if event.job_id in self._jobs:
                job, deadline = self._jobs[event.job_id], getattr(event, "deadline", None)
                if job.deadline is not None and job.deadline <= event.at:
                    self._requeued_late[event.job_id] = event.at
                self._restart(job, deadline)
            case JobEvent() if event.job_id in self._jobs:
                yield from self._check_job(self._jobs[event.job_id], event)
            case Purged():
                self._undoing.discard(event.job_id)
                if event.job_id in self.stopping:
                    yield f"{event.job_id} was purged while it stopped its key"
                if (job := self._jobs.pop(event.job_id, None)) is not None:
                    key = job.queue, job.concurrency_key
                    if self._full_at.get(key, event.at) < event.at:
                        del self._full_at[key]
            case _:
                yield from self._check_setting(event)

    def _check_setting(self, event: Transition) -> Iterator[str]:
        self._windows.see_setting(event)
        match event:
            case KeyLimitSet():
                self._key_limits[event.queue] = event.limit
            case KeyRateLimitSet():
                self._rates[event.queue] = event
                self._full_at = {
                    key: at
                    for key, at in self._full_at.items()
                    if key[0] != event.queue or self._own.value(*key, "rate")
                }
            case KeyEvent():
                key = event.queue, event.concurrency_key
                rate = self._own.value(*key, "rate")
                if not self._own.see(event):
                    yield f"the pause of {event.concurrency_key} ended too early"
                if rate != self._own.value(*key, "rate"):
                    self._full_at.pop(key, None)
            case QueuePaused():
                self._paused[event.queue] = event.until
            case QueueResumed():
                until = self._paused.pop(event.queue, None)
                if event.automatic and (until is None or event.at < until):
                    yield f"the pause of {event.queue} ended too early"

    def _restart(self, job: Enqueued, deadline: int | None) -> None:
        self._jobs[job.job_id] = replace(job, deadline=deadline)
        if job.job_id in self.stopping:
            self.stopping.remove(job.job_id)
        elif job.order_key is not None:  # it was skipped
            self._lines.setdefault((job.queue, job.order_key), []).append(job.job_id)

    def _check_job(self, job: Enqueued, event: JobEvent) -> Iterator[str]:
        job_id, key = job.job_id, (job.queue, job.concurrency_key)
        is_overdue_dead_letter = begins_undos(event) and self._requeued_late.pop(job_id, None) == event.at
        if job_id not in self._undoing and not is_overdue_dead_letter:
            yield from _check_deadline(job, event)
        if begins_undos(event):
            self._undoing.add(job_id)
        if isinstance(event, Leased):
            self._running.add(job_id)
            self._leased[key] += 1
            if job.queue in self._paused:
                yield f"{job_id} started in a paused queue"
            if job.order_key is not None and self._lines.get((job.queue, job.order_key), [])[:1] != [job_id]:
                yield f"{job_id} started before an earlier job of its key had ended"
            yield from self._windows.check(event, job.concurrency_key)
            if job.concurrency_key is not None:
                yield from self._check_key(job, event)
        elif job_id in self._running and event.state is not JobState.LEASED:
            self._running.remove(job_id)
            self._leased[key] -= 1
            if not self._leased[key]:
                del self._leased[key]
        if (
            job.order_key is not None
            and event.state.is_terminal
            and isinstance(event, JobTransition | JobSkipped)
        ):
            self._end_in_order((job.queue, job.order_key), event)

    def _is_guest(self, job: Enqueued) -> bool:
        """Whether a job is the only child in the slot of its caller, or has called a running job."""
        key = job.queue, job.concurrency_key
        running = [self._jobs[job_id] for job_id in self._running - {job.job_id}]
        same_key = [other for other in running if (other.queue, other.concurrency_key) == key]
        hosts = {other.job_id for other in same_key} - {one.caller.job_id for one in same_key if one.caller}
        is_caller = any(job.job_id in self._callers(other) for other in same_key)
        return is_caller or (job.caller is not None and job.caller.job_id in hosts)

    def _callers(self, job: Enqueued) -> list[str]:
        caller = job.caller and self._jobs.get(job.caller.job_id)
        if not caller or caller.sequence != job.caller.sequence:
            return []
        return [caller.job_id, *self._callers(caller)]

    def _check_key(self, job: Enqueued, event: Leased) -> Iterator[str]:
        key = job.queue, job.concurrency_key
        limit = self._own.value(*key, "limit") or self._key_limits.get(event.queue)
        rate = self._own.value(*key, "rate") or self._rates.get(event.queue)
        if self._own.is_paused(event.partition, *key):
            yield f"{event.job_id} started while its key was paused"
        if limit is not None and self._leased[key] > limit and not self._is_guest(job):
            yield f"{event.job_id} started above the limit of its key"
        if rate is not None and rate.limit is not None:
            interval = Fraction(rate.window_seconds, rate.limit)
            self._full_at[key] = max(self._full_at.get(key, event.at), event.at) + interval
            if self._full_at[key] - event.at > rate.burst * interval:
                yield f"{event.job_id} started above the rate of its key"

    def _end_in_order(self, key: Key, event: JobEvent) -> None:
        if event.state in REQUEUEABLE_STATES and not isinstance(event, JobSkipped):
            self.stopping.add(event.job_id)
            return
        self.stopping.discard(event.job_id)
        self._lines[key] = [job_id for job_id in self._lines.get(key, ()) if job_id != event.job_id]
        if not self._lines[key]:
            del self._lines[key]


def _check_deadline(job: Enqueued, event: JobEvent) -> Iterator[str]:
    if job.deadline is not None and job.deadline <= event.at:
        if isinstance(event, Leased):
            yield f"{job.job_id} started after its deadline"
    elif is_dropped(event) or (begins_undos(event) and bytes(event.value) == b'"deadline-passed"'):
        yield f"{job.job_id} was dropped before its deadline"
