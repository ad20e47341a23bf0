"""Checkpoints the entries of jobs lazily, and completes them from the events (docs/adr/0013).

Most jobs end within seconds. So an enqueue, a lease or a renewal is *deferred*: it does not write the job's
entry, but makes the job *dirty*. Steps and cursors are deferred too, since a job may have many, and so is the
release of the next job of an order key. Every other event writes the entry in its own transaction. Dirty jobs
are checkpointed about once a minute, or earlier if they take too much memory.

The guarantee: the entries, plus the events from `DirtyJobs.first_event` on, give every job exactly. Each
transaction stores that sequence. It assumes that a deferred event carries all that it changes in the entry.
"""

from collections.abc import Callable, Iterable, Iterator, MutableMapping
from operator import attrgetter
from typing import Final, TypeVar

from tidelog.core.state.archive import JobTable
from tidelog.core.state.entities import Job
from tidelog.core.state.queue import Queue
from tidelog_events.identity import JobId, Sequence
from tidelog_events.instants import SECOND, Instant
from tidelog_events.record import JobRecord
from tidelog_events.transitions import (
    CursorSaved,
    Enqueued,
    JobEvent,
    JobTransition,
    Leased,
    LeaseRenewed,
    Released,
    StepRecorded,
    StepsDropped,
    Transition,
)
from tidelog_events.wire import encode

_INTERVAL: Final = 60 * SECOND
"""Dirty jobs are checkpointed after this time, unless the engine is busy."""
_MAX_INTERVAL: Final = 120 * SECOND
_MAX_EVENTS: Final = 200_000
"""A busy engine checkpoints them after 120 s or 200,000 events, whichever comes first."""

_DEFERRABLE: Final = frozenset({Released, Leased, LeaseRenewed, StepRecorded, StepsDropped, CursorSaved})

RecordT = TypeVar("RecordT", bound=JobRecord)


def _is_deferrable(event: Transition) -> bool:
    """Whether the entry of a job may lack the event, because `replay` can apply it."""
    if type(event) is Enqueued:
        return not event.parents and not event.state.is_terminal
    return type(event) in _DEFERRABLE


def outlasts_checkpoint(job: Job, queue: Queue) -> bool:
    """Whether a new job is unlikely to end before the next checkpoint, so that deferring would save nothing.

    Each job ahead of it takes two events: a lease and an outcome.
    """
    return queue.has_ahead(job, _MAX_EVENTS // 2)


class DirtyJobs:
    """The jobs with events that are not yet checkpointed.

    They form two generations. When the older one is written, which may take many transactions, the newer one
    takes its place. So `first_event` advances even if some job is always dirty.

    Attributes:
        traffic: the bytes that the engine has read and written for the partition. The engine counts them.
        is_pressed: whether the engine wants the dirty jobs written now, because they take too much memory.
    """

    def __init__(self, jobs: JobTable) -> None:
        self.traffic = self._new_traffic = self._due_traffic = 0
        self.is_pressed = False
        self._jobs = jobs
        self._new: dict[JobId, None] = {}
        self._due: dict[JobId, None] = {}
        self._first_new = self._first_due = Sequence(0)
        self._new_began = self._due_began = Instant(0)

    @property
    def first_event(self) -> Sequence | None:
        """The first event that an entry may lack; None if no job is dirty."""
        if self._due:
            return self._first_due
        return self._first_new if self._new else None

    @property
    def size(self) -> int:
        """The traffic since `first_event`. It bounds both the dirty jobs and what a takeover must replay."""
        if self._due:
            return self.traffic - self._due_traffic
        return self.traffic - self._new_traffic if self._new else 0

    def __contains__(self, job_id: object) -> bool:
        return job_id in self._new or job_id in self._due

    def is_urgent(self, now: Instant, sequence: Sequence) -> bool:
        """Whether a takeover would have to replay too much, or events that are too old.

        `sequence` is the sequence of the next event.
        """
        if self.first_event is None:
            return False
        began = self._due_began if self._due else self._new_began
        return self.is_pressed or sequence - self.first_event >= _MAX_EVENTS or now >= began + _MAX_INTERVAL

    def track(self, job: Job, event: JobEvent) -> None:
        """Write the job's entry in the next transaction, or make the job dirty if that is enough.

        Only jobs with an order key defer their release. The release of another job also changes the gates
        in its entry.
        """
        if not _is_deferrable(event) or (type(event) is Released and job.order_key is None):
            self._jobs.changed[event.job_id] = None
        elif event.job_id not in self._jobs.changed:
            self._add(event)

    def recover(self, events: list[JobEvent]) -> None:
        """Apply what `collect_deferred` has found to restored jobs, which are then dirty again."""
        jobs = {one.job_id: self._jobs.whole(one.job_id) for one in events if one.job_id in self._jobs}
        for event in replay(jobs, events, Job.enqueued):
            job = self._jobs[event.job_id] = jobs[event.job_id]
            if isinstance(event, JobTransition):
                job.ordinal = event.ordinal
            if isinstance(event, Leased):
                job.set_lease(event)
            elif isinstance(event, Released):
                job.note_due_time(event)
            elif isinstance(event, StepRecorded | StepsDropped | CursorSaved):
                job.update_journal(event)
            self._add(event)
        self.traffic += sum(job.size for job in jobs.values())

    def checkpoint(self, now: Instant, sequence: Sequence, room: int) -> int:
        """Add due entries to the next transaction, up to about `room` bytes. Returns their size."""
        size = 0
        while size < room and (job_id := self._take_due(now, sequence)) is not None:
            if job_id not in self._jobs.changed:  # it may have ended, and even been purged
                self._jobs.changed[job_id] = None
                size += len(encode(self._jobs[job_id]))
        return size

    def clean_changed(self) -> None:
        """Forget the jobs whose entries are written in this transaction."""
        for job_id in self._jobs.changed:
            self._new.pop(job_id, None)
            self._due.pop(job_id, None)

    def _add(self, event: JobEvent) -> None:
        if event.job_id not in self._due:
            if not self._new:
                self._first_new, self._new_began, self._new_traffic = event.sequence, event.at, self.traffic
            self._new[event.job_id] = None

    def _take_due(self, now: Instant, sequence: Sequence) -> JobId | None:
        """Remove a job whose entry is due. The newest goes first, because older jobs may end meanwhile."""
        if not self._due and (now >= self._new_began + _INTERVAL or self.is_urgent(now, sequence)):
            self._due, self._first_due, self._due_began = self._new, self._first_new, self._new_began
            self._new, self._due_traffic = {}, self._new_traffic
        return self._due.popitem()[0] if self._due else None


def collect_deferred(found: dict[JobId, list[JobEvent]], event: Transition) -> None:
    """Add an event to those that the entry of its job may lack. Call it for all events, in order."""
    if not isinstance(event, JobEvent):
        return
    if _is_deferrable(event):
        found.setdefault(event.job_id, []).append(event)
    else:
        found.pop(event.job_id, None)  # the entry was written with this event


def replay(
    jobs: MutableMapping[JobId, RecordT], events: Iterable[JobEvent], create: Callable[[Enqueued], RecordT]
) -> Iterator[JobEvent]:
    """Apply deferred events to restored jobs that do not have them yet. Yields the applied events."""
    for event in sorted(events, key=attrgetter("sequence")):
        job = jobs.get(event.job_id)
        if job is not None and job.sequence >= event.sequence:
            continue
        if isinstance(event, Enqueued):
            jobs[event.job_id] = create(event)
        elif job is None:
            continue  # retention has deleted its first event
        else:
            job.apply(event)
        yield event
