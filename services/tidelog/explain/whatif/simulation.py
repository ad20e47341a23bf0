"""Runs a recording through the core on virtual time. One simulated worker has the slots of all."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush, merge
from itertools import count
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from msgspec import UNSET
from msgspec.structs import replace

from tidelog.core.decide import decide, fire_timers
from tidelog.core.evolve import evolve
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog_events.causes import is_dropped
from tidelog_events.commands import (
    Cancel,
    Claim,
    Command,
    Enqueue,
    Outcome,
    QueueCommand,
    Report,
    ReturnedOutcome,
    SetKey,
    Success,
)
from tidelog_events.identity import JobId, Partition, WorkerId
from tidelog_events.instants import Instant, Micros
from tidelog_events.transitions import Cancelled, Enqueued, Leased, QueueEvent

if TYPE_CHECKING:
    from tidelog.core.decision import Output
    from tidelog.explain.whatif.recording import Recording, Setting

_WORKER: Final = WorkerId("simulated")
_NO_RETENTION: Final = Retention(succeeded=Micros(0), cancelled=Micros(0))
_JOBS_PER_UPDATE: Final = 1_000
_ROUNDS_PER_PURGE: Final = 1_000
"""Only deadlines affect a wait. Firing every timer on time, as `Installation` does, takes much longer."""


@dataclass(slots=True)
class Run:
    """The wait times and missed deadlines of one run.

    Attributes:
        waits: in microseconds, by concurrency key. An attempt that has not started waited until the end.
        waiting: how many attempts have not started.
        missed_deadlines: how many jobs were cancelled at their deadline.
    """

    waits: dict[str | None, list[int]] = field(default_factory=dict)
    waiting: int = 0
    missed_deadlines: int = 0

    def add(self, key: str | None, wait: int, *, has_started: bool = True) -> None:
        """Count a wait. A negative one is skipped, because that attempt is not due yet."""
        if wait >= 0:
            self.waits.setdefault(key, []).append(wait)
            self.waiting += not has_started


def as_recorded(recording: Recording) -> Run:
    """The waits as they were."""
    run = Run()
    for job in recording.jobs:
        if job.is_counted:
            run.missed_deadlines += job.missed_deadline
            for attempt in job.attempts:
                if attempt.wait is not None:
                    run.add(job.key, attempt.wait)
                elif job.cancelled_at is None:
                    run.add(job.key, recording.until - job.since - max(attempt.delay, 0), has_started=False)
    return run


class QueueSimulation:
    """One run of a recording.

    Args:
        recording: the jobs, and the settings that `changes` does not replace.
        slots: how many jobs can run at once.
        changes: the settings that hold for the whole period.
        progress: takes the number of jobs that have arrived.
    """

    def __init__(
        self,
        recording: Recording,
        slots: int,
        changes: Sequence[QueueCommand],
        progress: Callable[[int], None],
    ) -> None:
        self._recording, self._slots, self._changes, self._progress = recording, slots, changes, progress
        self._now = recording.since
        self._state = PartitionState(Partition(0), 1, _NO_RETENTION, self._now)
        self._run = Run()
        self._waiting: dict[int, int] = {}
        """Since when each job that waits is due, by its index in the recording."""
        self._ends: list[tuple[int, int, int]] = []
        """A heap of the running attempts: the end, the index of the job and the number of the attempt."""
        runs = [each.run for job in recording.jobs for each in job.attempts if each.run is not None]
        self._mean_run = sum(runs) // max(len(runs), 1)

    def run(self) -> Run:
        """Simulate the period."""
        state, name, until = self._state, self._recording.queue, self._recording.until
        lease = Micros(until - self._recording.since + 1)
        agenda = self._agenda()
        at, command = next(agenda, (until, None))
        grant: int | None = None
        for number in count(1):
            deadline = state.deadline_timers.first() or until
            end = self._ends[0][0] if self._ends else until
            now = self._now = Instant(max(min(until, at, end, deadline, grant or until), self._now))
            if deadline <= now or number % _ROUNDS_PER_PURGE == 0:
                self._take(fire_timers(state, now).outputs)
            if now >= until:
                break
            while command is not None and at <= now:
                self._decide(command)
                at, command = next(agenda, (until, None))
            self._report(now)
            while (grant := self._next_grant()) is not None and grant <= now:
                free = self._slots - len(self._ends)
                self._decide(Claim(worker_id=_WORKER, queue=name, max_jobs=free, lease_seconds=lease))
        for index, since in self._waiting.items():
            if (job := self._recording.jobs[index]).is_counted:
                self._run.add(job.key, until - since, has_started=False)
        return self._run

    def _next_grant(self) -> Instant | None:
        """When a job can start. None if another one has to arrive or to end first."""
        if len(self._ends) >= self._slots:
            return None
        return self._state.queue(self._recording.queue).next_grant(self._now)

    def _agenda(self) -> Iterator[tuple[int, Command | Setting | None]]:
        """What clients and operators send, in the order of time."""
        recording = self._recording
        settings: list[tuple[int, Setting]] = [(int(recording.since), change) for change in self._changes]
        settings += ((at, rest) for at, each in recording.settings if (rest := self._not_replaced(each)))
        cancels = sorted(
            (job.cancelled_at, index)
            for index, job in enumerate(recording.jobs)
            if job.cancelled_at is not None and not job.missed_deadline
        )
        cancellations = ((at, Cancel(job_id=self._id(index))) for at, index in cancels)
        return iter(merge(settings, self._arrivals(), cancellations, key=itemgetter(0)))

    def _not_replaced(self, recorded: Setting) -> Setting | None:
        """The part of a recorded setting that the changes leave as it was."""
        if isinstance(recorded, QueueEvent):
            is_replaced = recorded.AUDIT.action in {change.TYPE for change in self._changes}
            return None if is_replaced else recorded
        for change in self._changes:
            if isinstance(change, SetKey) and isinstance(recorded, SetKey):
                if change.concurrency_key == recorded.concurrency_key:
                    given = (
                        name for name in ("limit", "rate", "weight") if getattr(change, name) is not UNSET
                    )
                    return replace(recorded, **dict.fromkeys(given, UNSET))
            elif type(change) is type(recorded):
                return None
        return recorded

    def _arrivals(self) -> Iterator[tuple[int, Command]]:
        for index, job in enumerate(self._recording.jobs):
            if index % _JOBS_PER_UPDATE == 0:
                self._progress(index)
            delay = job.attempts[0].delay
            self._waiting[index] = job.arrival + max(delay, 0)
            command = Enqueue(
                job_id=self._id(index),
                wire_name="simulated",
                due_time=Instant(job.arrival + delay),
                priority=job.priority,
                concurrency_key=job.key,
                order_key=job.order_key,
                deadline=job.deadline,
            )
            yield job.arrival, command

    def _report(self, now: Instant) -> None:
        """End the attempts whose run time is over. A job with another attempt is due after its delay."""
        outcomes: list[Outcome] = []
        while self._ends and self._ends[0][0] <= now:
            _, index, number = heappop(self._ends)
            job_id, attempts = self._id(index), self._recording.jobs[index].attempts
            if number == len(attempts):
                outcomes.append(Success(job_id=job_id, attempt=number))
            else:
                due = Instant(now + attempts[number].delay)
                self._waiting[index] = max(due, now)
                outcomes.append(ReturnedOutcome(job_id=job_id, attempt=number, next_due=due))
        if outcomes:
            self._decide(Report(worker_id=_WORKER, outcomes=outcomes))

    def _id(self, index: int) -> JobId:
        return JobId(f"{self._recording.queue}/{index}")

    def _decide(self, command: Command | Setting) -> None:
        if isinstance(command, QueueEvent):
            evolve(self._state, replace(command, at=self._now, sequence=self._state.sequence))
        else:
            self._take(decide(self._state, command, self._now, ()).outputs)

    def _take(self, outputs: Iterable[Output]) -> None:
        for event in outputs:
            if type(event) is Leased:
                self._start(event)
            elif type(event) is Cancelled or (type(event) is Enqueued and event.state.is_terminal):
                self._waiting.pop(_index(event.job_id), None)
                self._run.missed_deadlines += is_dropped(event)

    def _start(self, event: Leased) -> None:
        index = _index(event.job_id)
        job, due = self._recording.jobs[index], self._waiting.pop(index)
        if job.is_counted:
            self._run.add(job.key, event.at - due)
        attempt = job.attempts[event.attempt - 1]
        run = attempt.run
        if run is None:
            so_far = 0 if attempt.wait is None else self._recording.until - job.since
            run = max(self._mean_run, so_far)
        heappush(self._ends, (event.at + run, index, event.attempt))


def _index(job_id: JobId) -> int:
    return int(job_id.rpartition("/")[2])
