"""How long ended jobs are kept, and which of them to purge now (docs/contract/jobs.md)."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from typing import Final

from tidelog.core.state.archive import JobTable
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import HeapEntry, Job
from tidelog_events.identity import JobId
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.states import REQUEUEABLE_STATES, SUCCEEDED, JobState

_DAY: Final = 24 * 3_600 * SECOND
_PURGE_DELAY: Final = 1_000
"""Archived jobs are purged in groups, so a purge may be late by one thousandth of the retention time."""


@dataclass(frozen=True, slots=True)
class Retention:
    """How long a job is kept after it has ended, by its state.

    `remember` is how long its id stays taken after that.
    """

    succeeded: Micros = Micros(_DAY)
    cancelled: Micros = Micros(_DAY)
    dead_lettered: Micros = Micros(14 * _DAY)
    quarantined: Micros = Micros(14 * _DAY)
    remember: Micros = Micros(0)

    def of(self, state: JobState) -> Micros:
        """The retention time of a terminal state."""
        if state is SUCCEEDED:
            return self.succeeded
        match state:
            case JobState.CANCELLED:
                return self.cancelled
            case JobState.DEAD_LETTERED:
                return self.dead_lettered
            case JobState.QUARANTINED:
                return self.quarantined
        raise ValueError(f"{state} is not a terminal state")


class RetainedJobs:
    """Keeps ended jobs until their retention time is over and no other job needs them.

    Nothing here is stored. Timers may be stale, so `take_due` checks each job again.

    Args:
        jobs: the jobs of the partition.
        retention: the retention times.
        remote_parents: the jobs that have dependents in other partitions.

    Attributes:
        references: how many jobs and pending enqueues of this partition still need a job as their parent.
    """

    __slots__ = (
        "_jobs",
        "_kept_members",
        "_released_members",
        "_remote_parents",
        "_retention",
        "_timers",
        "references",
    )

    def __init__(self, jobs: JobTable, retention: Retention, remote_parents: Container[JobId]) -> None:
        self._jobs = jobs
        self._retention = retention
        self._remote_parents = remote_parents
        self.references: dict[JobId, int] = {}
        self._timers: list[HeapEntry] = []
        """A heap of the ended jobs in memory, by the end of their retention time."""
        self._kept_members: dict[JobId, list[HeapEntry]] = {}
        """The members whose retention time is over, by the batch that still keeps them."""
        self._released_members: deque[HeapEntry] = deque()
        """The kept members of batches that have ended. There may be a million, so they are purged in
        parts."""

    def add_reference(self, job_id: JobId) -> None:
        """Keep a job after its retention time, because another one needs it as a parent."""
        self.references[job_id] = self.references.get(job_id, 0) + 1

    def remove_reference(self, job: AnyJob, now: Instant) -> None:
        """Undo one `add_reference`. After the last one, the job is purged when its retention time is over."""
        references = self.references[job.job_id] - 1
        if references:
            self.references[job.job_id] = references
        else:
            del self.references[job.job_id]
            if job.state.is_terminal:
                self.purge_if_due(self._jobs.peek(job), now)

    def is_needed(self, job: AnyJob) -> bool:
        """Whether a job that has not ended names this one as a parent, or this one stops its order key."""
        return (
            job.job_id in self.references
            or job.job_id in self._remote_parents
            or job.order_position is not None
        )

    def keeping_batch(self, job: Job) -> Job | None:
        """The batch that keeps a member past its retention time, or None.

        A batch keeps its members until it ends. A batch that was requeued does not keep them again.
        """
        batch = self._jobs.batch_of(job)
        if batch is None or batch.state.is_terminal or batch.last_end >= batch.revived_at:
            return None
        return batch

    def release_members(self, batch: Job) -> None:
        """Let the next timers purge the members that an ended batch has kept past their retention time."""
        self._released_members.extend(self._kept_members.pop(batch.job_id, ()))

    def purge_if_due(self, job: Job, now: Instant) -> None:
        """Purge a job with the next timers, if its retention time is over and no other job needs it."""
        if self._jobs.archive is not None:
            self._jobs.evictable.add(job.job_id)
        end = self.retained_until(job)
        if end is not None and end <= now and not self.is_needed(job):
            self.add_timer(job, now)

    def retained_until(self, job: Job) -> Instant | None:
        """When the retention time of a job is over; None if it has not ended, or has failed with undos."""
        if job.terminal_at is None or job.purge_requested:
            return job.terminal_at
        if job.journal is not None and job.state in REQUEUEABLE_STATES and job.undos.are_unfinished:
            return None
        return Instant(job.terminal_at + self._retention.of(job.state))

    def add_timer(self, job: Job, due: Instant) -> None:
        """Check at that instant whether an ended job can be purged."""
        heappush(self._timers, (due, job.enqueue_sequence, job.job_id))

    def take_due(self, now: Instant, limit: int) -> list[Job]:
        """The jobs to purge now, by enqueue sequence. Looks at no more than `limit` timers."""
        self._load_due(now, limit)
        due: dict[JobId, Job] = {}
        timers = self._timers
        while limit and (self._released_members or (timers and timers[0][0] <= now)):
            limit -= 1
            entry = self._released_members.popleft() if self._released_members else heappop(timers)
            job = self._jobs.find(entry[2], entry[1])
            if job is None or self.is_needed(job):
                continue
            end = self.retained_until(job)
            if end is None or end > now:
                continue
            batch = self.keeping_batch(job)
            if batch is None:
                due[job.job_id] = job
            else:
                self._kept_members.setdefault(batch.job_id, []).append(entry)
        if due:  # with each purge, so that ids that are free again do not pile up
            self._jobs.purged.release(Instant(now - self._retention.remember), self._jobs.archive)
        return sorted(due.values(), key=lambda job: job.enqueue_sequence)

    def _load_due(self, now: Instant, limit: int) -> None:
        """Set the timers of the archived jobs whose retention time is over."""
        if self._jobs.archive is None:
            return
        for state, first in self._jobs.archive.first_ends().items():
            until = Instant(now - self._retention.of(state))
            if first <= until:
                job_ids = self._jobs.archive.take_ended(state, until, limit)
                limit -= len(job_ids)
                for job_id in job_ids:
                    job = self._jobs.load(job_id)
                    if job is not None:
                        self.add_timer(job, now)

    def timer_instants(self, now: Instant) -> Iterator[Instant]:
        """The earliest instants at which `take_due` may find a job."""
        if self._released_members:
            yield now
        if self._timers:
            yield self._timers[0][0]
        if self._jobs.archive is not None:
            for state, ended in self._jobs.archive.first_ends().items():
                retention = self._retention.of(state)
                yield Instant(ended + retention + retention // _PURGE_DELAY)

    def evict(self, saved: Iterable[JobId], now: Instant, dirty: Container[JobId]) -> None:
        """Evict archived jobs and their timers. `saved` are the jobs archived since the last call."""
        jobs = self._jobs
        jobs.evict(saved, self.is_needed, dirty)
        self._timers = [entry for entry in self._timers if entry[0] <= now or type(jobs.get(entry[2])) is Job]
        heapify(self._timers)
