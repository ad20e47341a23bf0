"""How long ended jobs are kept, and which of them to purge now (docs/how-to/history.md).

A queue may declare its own retention time, which its settings hold. An engine of 0.11.0 ignores that time,
and may drop it. So a job whose time is longer than the engine's also gets a *promise*: a keeper that names
no real job, which both releases honour (docs/adr/0025).
"""

from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import chain, islice
from typing import Final

from msgspec.structs import replace

from tidelog.core.keeper import Keeper
from tidelog.core.state.archive import EndScan, JobTable
from tidelog.core.state.bursts import Bursts
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import HeapEntry, Job, QueueSettings
from tidelog_events.identity import NO_SEQUENCE, JobId, QueueName, queue_of
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.states import REQUEUEABLE_STATES, SUCCEEDED, TERMINAL_STATES, JobState
from tidelog_events.workflow_record import JOIN_WIRE_NAME

_DAY: Final = 24 * 3_600 * SECOND
_PURGE_DELAY: Final = 1_000
"""Archived jobs are purged in groups, so a purge may be late by one thousandth of the retention time."""
_QUESTIONS: Final = 14
"""How often a job asks a keeper that has no end yet, within the retention time of a dead letter."""
_JOIN_LEVELS: Final = 3
"""Enough for the 10,000 jobs of a workflow, with 16 parents for each join."""


@dataclass(frozen=True, slots=True)
class Retention:
    """How long a job is kept after it has ended, by its state.

    Attributes:
        remember: how long its id stays taken after that.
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

    def end_of(self, keeper: Keeper) -> Instant:
        """Until when a keeper keeps other jobs, before they ask it again."""
        if keeper.state is None:
            return Instant(keeper.at + max(self.dead_lettered // _QUESTIONS, SECOND))
        return Instant(keeper.at + self.of(keeper.state))

    def rounded_up(self, keeper: Keeper) -> Keeper:
        """The same keeper, lasting up to a thousandth of its time longer. A second call changes nothing."""
        if keeper.state is None:
            return keeper
        unit = max(self.of(keeper.state) // _PURGE_DELAY, 1)
        return replace(keeper, at=Instant(keeper.at + -keeper.at % unit))


class RetainedJobs:
    """Keeps ended jobs until their retention time is over and no other job needs them.

    Nothing here is stored. Timers may be stale, so `take_due` checks each job again.

    Args:
        jobs: the jobs of the partition.
        retention: the retention times of the engine.
        settings: those of the queues, which may have their own retention time.
        remote_parents: the jobs that have dependents in other partitions.

    Attributes:
        references: how many jobs and pending enqueues of this partition still need a job as their parent.
        bursts: the replaced changes of debounces, and the jobs that cover them.
    """

    __slots__ = (
        "_jobs",
        "_joined_parents",
        "_kept_members",
        "_kept_timers",
        "_released",
        "_remote_parents",
        "_retention",
        "_settings",
        "_timers",
        "bursts",
        "references",
    )

    def __init__(
        self,
        jobs: JobTable,
        retention: Retention,
        settings: Mapping[QueueName, QueueSettings],
        remote_parents: Container[JobId],
    ) -> None:
        self._settings = settings
        self._jobs = jobs
        self._retention = retention
        self._remote_parents = remote_parents
        self.references: dict[JobId, int] = {}
        self.bursts = Bursts(jobs)
        self._timers: list[HeapEntry] = []
        """A heap of the ended jobs in memory, by the end of their retention time."""
        self._kept_timers: list[tuple[Instant, JobId]] = []
        """A heap of the jobs that only a keeper keeps, by the end of its time. It outlasts their eviction."""
        self._joined_parents: dict[JobId, list[JobId]] = {}
        """For each job that has not ended, the parents of its joins to which it has added a reference."""
        self._kept_members: dict[JobId, dict[JobId, None]] = {}
        """The members whose retention time is over, by the batch that still keeps them."""
        self._released: deque[JobId] = deque()
        """The jobs that a batch or a burst has kept until its end or its purge. There may be a million, so
        they are purged in parts."""
        self.begin_scans()

    # Retention times

    def _time_for(self, queue: QueueName, state: JobState, ended: Instant) -> Micros:
        """The retention time of a job. That of its queue never shortens a failure's, or an older job's."""
        default = self._retention.of(state)
        settings = self._settings.get(queue)
        if settings is None or settings.retention_since is None:
            return default
        own = settings.declared.retention_seconds or default
        if ended < settings.retention_since:
            return max(own, default, settings.earlier_retention or default)
        return max(own, default) if state in REQUEUEABLE_STATES else own

    def _has_time_of(self, scan: EndScan, job_id: JobId, ended: Instant) -> bool:
        return self._time_for(queue_of(job_id), scan.state, ended) == scan.retention

    def begin_scans(self) -> None:
        """Let the archive scan its ended jobs once for each retention time that they can have."""
        if self._jobs.archive is None:
            return
        pairs = (
            (each.declared.retention_seconds, each.earlier_retention) for each in self._settings.values()
        )
        own = set(filter(None, chain.from_iterable(pairs)))
        scans: set[EndScan] = set()
        for state in TERMINAL_STATES:
            default = self._retention.of(state)
            shortest = default if state in REQUEUEABLE_STATES else Micros(0)
            scans.update(EndScan(state, max(time, shortest)) for time in (default, *own))
        self._jobs.archive.begin_scans(sorted(scans))

    def retime(self, queue: QueueName) -> None:
        """Set the timers of a queue's ended jobs anew, because its retention time has changed."""
        self.begin_scans()
        for job in self._jobs.values():
            if job.queue == queue and job.state.is_terminal:
                whole = self._jobs.peek(job)
                if (end := self.retained_until(whole)) is not None:
                    self.add_timer(whole, end)

    def promise(self, job: Job, ended: Instant) -> None:
        """Record in a job that has just ended how long its queue keeps it, if the engine would not."""
        time = self._time_for(job.queue, job.state, ended)
        if time > self._retention.of(job.state) and (job.kept_for is None or job.promised_until):
            end = Instant(ended + time)
            job.kept_for = Keeper(job_id=job.job_id, sequence=NO_SEQUENCE, state=job.state, at=end)

    def is_purged_early(self, job: Job, now: Instant) -> bool:
        """Whether only the retention time of its queue lets a job be purged by now."""
        if job.purge_requested or job.terminal_at is None:
            return False
        return now < job.terminal_at + self._retention.of(job.state)

    # Parents

    def add_dependent(self, job: AnyJob) -> None:
        """Keep the parents in this partition that a job can read, until `remove_dependent`."""
        parents = self._jobs.local_parents(job)
        for parent in parents:
            self.add_reference(parent.job_id)
        if job.wire_name != JOIN_WIRE_NAME and (joined := self._behind_joins(parents)):
            self._joined_parents[job.job_id] = [parent.job_id for parent in joined]
            for parent in joined:
                self.add_reference(parent.job_id)

    def remove_dependent(self, job: Job, now: Instant) -> None:
        """Undo `add_dependent`, because the job has ended."""
        for parent in self._jobs.local_parents(job):
            self.remove_reference(parent, now)
        for parent_id in self._joined_parents.pop(job.job_id, ()):
            self.remove_reference(self._jobs[parent_id], now)

    def parents_read_by(self, job: Job) -> list[AnyJob]:
        """The parents of a job in this partition, and those of its joins. A join comes before its parents."""
        parents = self._jobs.local_parents(job)
        return parents + self._behind_joins(parents)

    def _behind_joins(self, parents: list[AnyJob]) -> list[AnyJob]:
        found: list[AnyJob] = []
        for _ in range(_JOIN_LEVELS):
            joins = [parent for parent in parents if parent.wire_name == JOIN_WIRE_NAME]
            if not joins:
                break
            parents = [parent for join in joins for parent in self._jobs.local_parents(join)]
            found += parents
        return found

    def add_reference(self, job_id: JobId) -> None:
        """Keep a job after its retention time, because another one needs it as a parent."""
        references = self.references.get(job_id, 0)
        self.references[job_id] = references + 1
        if not references and (job := self._jobs.get(job_id)) is not None:
            self.bursts.add_parent(job)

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

    # Batches and bursts

    def keeping_batch(self, job: Job) -> Job | None:
        """The batch that keeps a member past its retention time, or None.

        A batch keeps its members as long as it exists. Against a purge by hand, it keeps them only while it
        waits for them and during its first run after that.
        """
        batch = self._jobs.batch_of(job)
        if batch is None or not job.purge_requested:
            return batch
        has_ended = batch.state.is_terminal or batch.last_end >= batch.revived_at
        return None if has_ended else batch

    def release_members(self, batch: Job) -> None:
        """Let the next timers look at the members that a batch has kept past their retention time."""
        self._released.extend(self._kept_members.pop(batch.job_id, ()))

    def release_burst(self, job: Job) -> None:
        """Let the next timers look at the jobs that a job's burst has kept past their retention time."""
        self._released.extend(self.bursts.release(job))

    # Repairs

    def failure_of(self, job: AnyJob) -> Keeper | None:
        """A job itself if it has failed, or the failure because of which it was cancelled. Otherwise None."""
        if job.state is SUCCEEDED or not job.state.is_terminal:
            return None
        job = self._jobs.peek(job)
        if job.state is JobState.CANCELLED:
            return job.failure if job.is_revivable else None
        return self._ended_keeper(job, job.terminal_at or job.updated_at)

    def as_keeper(self, job: Job, now: Instant) -> Keeper:
        """A job as it is now, for another one that asks whether it is still needed."""
        if job.terminal_at is None or job.stops_order or self.retained_until(job) is None:
            return Keeper(job_id=job.job_id, sequence=job.enqueue_sequence, state=None, at=now)
        return self._ended_keeper(job, job.terminal_at)

    def _ended_keeper(self, job: Job, ended: Instant) -> Keeper:
        """Other partitions do not know the job's queue, so a later `at` stands for its longer retention."""
        longer_by = max(self._time_for(job.queue, job.state, ended) - self._retention.of(job.state), 0)
        at = Instant(ended + longer_by)
        return Keeper(job_id=job.job_id, sequence=job.enqueue_sequence, state=job.state, at=at)

    def keeper_of(self, job: Job) -> Keeper | None:
        """The keeper that has a say in the purge of a job, or None.

        It is the one that lasts longer of `kept_for` and the failure that has cancelled the job.
        """
        if job.kept_for is None and job.failure is None:
            return None
        if job.purge_requested:
            return None
        kept_for = None if job.promised_until else job.kept_for
        keepers = filter(None, (kept_for, job.failure if job.is_revivable else None))
        return max(keepers, key=self._retention.end_of, default=None)

    def keep(self, job: Job, keeper: Keeper, now: Instant) -> bool:
        """Give a job a keeper, unless it has one that lasts as long. Returns whether the job has changed.

        A further keeper lasts a little longer, or each failure in a storm would rewrite their common parent.
        """
        end_of = self._retention.end_of
        if job.promised_until:
            job.kept_for = None  # a failure may outlast any retention time
        if job.kept_for is not None and end_of(job.kept_for) >= end_of(keeper):
            return False
        end = self.retained_until(job)
        if end is not None and end <= now and self._kept_until(job, now) is None:
            self.add_timer(job, now)  # its own timer may have fired while another job needed it
        is_further = job.kept_for is not None and job.kept_for.job_id != keeper.job_id
        job.kept_for = self._retention.rounded_up(keeper) if is_further else keeper
        return True

    def _kept_until(self, job: Job, now: Instant) -> Instant | None:
        """When the times of a job's keeper and of its promise are over. None if they are over now."""
        end = Instant(0) if job.purge_requested else job.promised_until or Instant(0)
        if (keeper := self.keeper_of(job)) is not None:
            end = max(end, self._retention.end_of(keeper))
        return end if end > now else None

    # Timers

    def purge_if_due(self, job: Job, now: Instant) -> None:
        """Purge a job with the next timers, if its retention time is over and no other job needs it.

        A job whose keeper lasts has a timer already.
        """
        if self._jobs.archive is not None:
            self._jobs.evictable.add(job.job_id)
        if job.first_change is not None and not self.is_needed(job):
            self._released.extend(self.bursts.remove_parent(job))
        end = self.retained_until(job)
        if end is not None and end <= now and self._kept_until(job, now) is None and not self.is_needed(job):
            self.add_timer(job, now)

    def retained_until(self, job: Job) -> Instant | None:
        """When the retention time of a job is over; None if it has not ended, or has failed with undos."""
        if job.terminal_at is None or job.purge_requested:
            return job.terminal_at
        if job.journal is not None and job.state in REQUEUEABLE_STATES and job.undos.are_unfinished:
            return None
        return Instant(job.terminal_at + self._time_for(job.queue, job.state, job.terminal_at))

    def add_timer(self, job: Job, due: Instant) -> None:
        """Check at that instant whether an ended job can be purged."""
        heappush(self._timers, (due, job.enqueue_sequence, job.job_id))

    def take_due(self, now: Instant, limit: int) -> list[Job]:
        """The jobs to purge now, by enqueue sequence. Looks at no more than `limit` timers.

        The time of their keepers is over too, but the caller has to ask these.
        """
        self._load_due(now, limit)
        due: list[Job] = []
        for job_id in dict.fromkeys(islice(self._fired(now), limit)):
            job = self._jobs.load(job_id)
            if job is None or (end := self.retained_until(job)) is None or end > now:
                continue
            if (kept_until := self._kept_until(job, now)) is not None:
                heappush(self._kept_timers, (kept_until, job_id))
            elif self.is_needed(job):
                continue
            elif (batch := self.keeping_batch(job)) is not None:
                self._kept_members.setdefault(batch.job_id, {})[job_id] = None
            elif self.bursts.keeps(job):
                self.bursts.hold(job)
            else:
                due.append(job)
        if due:
            self.release_ids(now)
        return sorted(due, key=lambda job: job.enqueue_sequence)

    def release_ids(self, now: Instant) -> None:
        """Forget some ids that are free again. Call it with each purge that keeps one, or they pile up."""
        self._jobs.purged.release(Instant(now - self._retention.remember), self._jobs.archive)

    def _fired(self, now: Instant) -> Iterator[JobId]:
        """Remove the timers that are due, one by one, and yield their jobs."""
        while self._released:
            yield self._released.popleft()
        while self._timers and self._timers[0][0] <= now:
            yield heappop(self._timers)[2]
        while self._kept_timers and self._kept_timers[0][0] <= now:
            yield heappop(self._kept_timers)[1]

    def _load_due(self, now: Instant, limit: int) -> None:
        """Set the timers of the archived jobs whose retention time is over."""
        if self._jobs.archive is None:
            return
        for scan, first in self._jobs.archive.first_ends().items():
            until = Instant(now - scan.retention)
            if first <= until:
                job_ids = self._jobs.archive.take_ended(scan, until, limit, partial(self._has_time_of, scan))
                limit -= len(job_ids)
                for job_id in job_ids:
                    job = self._jobs.load(job_id)
                    if job is not None:
                        self.add_timer(job, now)

    def timer_instants(self, now: Instant) -> Iterator[Instant]:
        """The earliest instants at which `take_due` may find a job."""
        if self._released:
            yield now
        if self._timers:
            yield self._timers[0][0]
        if self._kept_timers:
            yield self._kept_timers[0][0]
        if self._jobs.archive is not None:
            for (_, retention), ended in self._jobs.archive.first_ends().items():
                yield Instant(ended + retention + retention // _PURGE_DELAY)

    def evict(self, saved: Iterable[JobId], now: Instant, dirty: Container[JobId]) -> None:
        """Evict archived jobs and their timers. `saved` are the jobs archived since the last call."""
        jobs = self._jobs
        jobs.evict(saved, self.is_needed, dirty)
        self._timers = [entry for entry in self._timers if entry[0] <= now or type(jobs.get(entry[2])) is Job]
        heapify(self._timers)
