"""The jobs of a partition, wherever they are: in memory, in the archive, or purged (docs/adr/0012).

A job that has not ended is always in the table, and so are its parents and the jobs that stop an order key.
Once the `Archive` has the newest entry of such a job, only a `ColdJob` stays, unless the job is leased. Other
jobs leave the table altogether. Both kinds are loaded again on demand. No decision depends on where a job is.

Jobs are evicted only between decisions, so a whole job stays the same object throughout a decision.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple, Protocol

from tidelog.core.state.cold import AnyJob, ColdJob, cooled
from tidelog.core.state.entities import (
    BRIEF_IDS,
    DIGEST_BYTES,
    PURGED_JOBS,
    Job,
    PurgedJobs,
    Table,
    id_digest,
)
from tidelog.core.state.work import MISSING_BATCH, NO_BATCH, Work, batch_number, type_number
from tidelog_events.identity import JobId, QueueName, Sequence
from tidelog_events.instants import Instant, Micros
from tidelog_events.states import LEASED, JobState

_MAX_PURGED: Final = 4_096
"""The most ids in one entry of the changelog."""
_MAX_RELEASED: Final = 10
"""The most entries that one call of `release` deletes from memory, and from the archive."""


class EndScan(NamedTuple):
    """A pass over the archived jobs that have ended in a state, for those with one retention time."""

    state: JobState
    retention: Micros


class Archive(Protocol):
    """Keeps jobs, and the ids of purged ones, on disk."""

    def read(self, job: ColdJob) -> Job:
        """The job with all its fields."""

    def find(self, job_id: JobId) -> Job | Instant | None:
        """The ended job with this id, or the time of its purge if the id is still remembered."""

    def purged_work(self, job_id: JobId) -> Work | None:
        """The work of a purged job whose id is still remembered, if that is known."""

    def members(self, batch_id: JobId) -> Iterable[Job]:
        """The ended members of this batch, or of an earlier one with its id, that did not succeed at once."""

    def begin_scans(self, scans: Iterable[EndScan]) -> None:
        """Replace all scans by these, which begin at the earliest end."""

    def first_ends(self) -> Mapping[EndScan, Instant]:
        """For each scan, the earliest end of a job that it has not passed yet."""

    def take_ended(
        self, scan: EndScan, until: Instant, limit: int, is_wanted: Callable[[JobId, Instant], bool]
    ) -> list[JobId]:
        """Advance a scan up to an instant, or less if it passes many jobs. Returns the wanted ones."""

    def count_failed(self) -> Mapping[tuple[QueueName, JobState], int]:
        """The number of DeadLettered and Quarantined jobs of each queue."""

    def is_saved(self, key: str) -> bool:
        """Whether it has the newest version of an entry of the changelog."""

    def take_purges(self, until: Instant, limit: int) -> list[str]:
        """The keys of the next `PurgedJobs`, up to an instant. Returns each key only once."""


class PurgedIds(Table[str, PurgedJobs]):
    """The ids of purged jobs that are still taken, except for those in the archive.

    Attributes:
        purged_at: when each job was purged, by the digest of its id. It also caches what `JobTable.load` has
            found in the archive.
    """

    __slots__ = ("purged_at",)

    def __init__(self) -> None:
        super().__init__(PurgedJobs, PURGED_JOBS, attrgetter("key"))
        self.purged_at: dict[bytes, Instant] = {}

    def remember(
        self, job_id: JobId, work: Work, sequence: Sequence, at: Instant, *, is_brief: bool = False
    ) -> None:
        """Keep the id of a job taken. `sequence` is the sequence of its `purged` event."""
        open_entries = (each for each in islice(reversed(self.values()), 2) if each.at == at)
        last = next(open_entries, None)
        if last is None or not last.works or len(last.digests) >= _MAX_PURGED * DIGEST_BYTES:
            last = PurgedJobs(first=Sequence(sequence + BRIEF_IDS * is_brief), at=at, digests=b"")
            self[last.key] = last
        digest = id_digest(job_id)
        last.digests += digest
        last.works += work.pack()
        self.changed[last.key] = None
        self.purged_at[digest] = at

    def work_of(self, job_id: JobId, archive: Archive | None) -> Work | None:
        """The work of a purged job whose id is still taken, if that is known."""
        digest = id_digest(job_id)
        at = self.purged_at[digest]
        for purged in reversed(self.values()):
            if purged.at == at and purged.position_of(digest) is not None:
                return purged.work_of(digest)
        return None if archive is None else archive.purged_work(job_id)

    def release(self, until: Instant, archive: Archive | None) -> None:
        """Delete some of the ids of jobs that were purged up to an instant."""
        for key, purged in list(islice(self.items(), _MAX_RELEASED)):
            if purged.at > until:
                break
            del self[key]
            self.changed[key] = None
            for digest in purged.split():
                if self.purged_at.get(digest) == purged.at:  # otherwise the id was used again
                    del self.purged_at[digest]
        if archive is not None:
            self.changed.update(dict.fromkeys(archive.take_purges(until, _MAX_RELEASED)))

    def evict(self, archive: Archive) -> None:
        """Drop the entries from memory that the archive has saved."""
        for key in list(self):
            if key not in self.changed and archive.is_saved(f"{PURGED_JOBS}{key}"):
                del self[key]
        self.reindex()

    def reindex(self) -> None:
        """Rebuild `purged_at` from the entries in memory."""
        self.purged_at = {digest: purged.at for purged in self.values() for digest in purged.split()}


class JobTable(Table[JobId, AnyJob]):
    """The jobs in memory. Use `whole` to get one for an event, and `load` to find one that may have ended.

    Attributes:
        archive: holds the evicted jobs; None if all stay in memory.
        evictable: eviction candidates: jobs that were loaded, or are no longer needed as parents.
        loaded_bytes: the size of the jobs that were loaded since the engine last reset this count.
        purged: the ids of purged jobs.
    """

    __slots__ = ("archive", "evictable", "loaded_bytes", "purged")

    def __init__(self, archive: Archive | None) -> None:
        super().__init__(Job, "", attrgetter("job_id"))
        self.archive = archive
        self.evictable: set[JobId] = set()
        self.loaded_bytes = 0
        self.purged = PurgedIds()

    def load(self, job_id: JobId) -> Job | None:
        """A job that has not been purged. If it is in the archive, it is read into memory."""
        job = self.get(job_id)
        if job is not None:
            return job if type(job) is Job else self.whole(job_id)
        if self.archive is not None and job_id not in self.changed:
            found = self.archive.find(job_id)
            if isinstance(found, Job):
                return self._keep(found)
            if found is not None:
                self.purged.purged_at[id_digest(job_id)] = found
        return None

    def whole(self, job_id: JobId) -> Job:
        """A job that is in the table. If it is cold, it is read into memory."""
        job = self[job_id]
        return job if type(job) is Job else self._keep(self.peek(job))

    def peek(self, job: AnyJob) -> Job:
        """A job with all its fields, only to look at. A cold job stays cold."""
        if isinstance(job, Job):
            return job
        assert self.archive is not None  # noqa: S101  no job is cold without one
        return self.archive.read(job)

    def _keep(self, job: Job) -> Job:
        self[job.job_id] = job
        self.evictable.add(job.job_id)
        self.loaded_bytes += job.size
        return job

    def find(self, job_id: JobId, enqueue_sequence: Sequence) -> Job | None:
        """The job with this id and enqueue sequence; None if it was purged, even if its id was reused."""
        job = self.load(job_id)
        return job if job is not None and job.enqueue_sequence == enqueue_sequence else None

    def load_cold(self, job_id: JobId) -> AnyJob | None:
        """As `load`, but a job that is not whole in memory already comes as a cold one."""
        if job_id not in self and (job := self.load(job_id)) is not None:
            self[job_id] = cooled(job)
        return self.get(job_id)

    def local_parents(self, job: AnyJob) -> list[AnyJob]:
        """The parents in this partition that have not been purged."""
        parents = ((self.load_cold(one), sequence) for one, sequence in (job.parents or {}).items())
        return [one for one, sequence in parents if one is not None and one.enqueue_sequence == sequence]

    def batch_of(self, member: AnyJob) -> Job | None:
        """The batch of a member. None if it was purged, even if its id was reused."""
        batch = None if member.member_of is None else self.load(member.member_of)
        return batch if batch is not None and batch.enqueue_sequence < member.enqueue_sequence else None

    def work_of(self, job: Job) -> Work:
        """The type and the batch of a job."""
        job_type = type_number(job.wire_name)
        if job.member_of is None:
            return Work(job_type, NO_BATCH)
        batch = self.batch_of(job)
        return Work(job_type, MISSING_BATCH if batch is None else batch_number(batch.enqueue_sequence))

    def members(self, batch: Job) -> Iterator[AnyJob]:
        """The members of a batch that have not been purged, except for archived ones that succeeded at once.

        A batch may have a million such members. This visits every job in memory.
        """
        for job in self.values():
            if job.member_of == batch.job_id and self.batch_of(job) is batch:
                yield job
        if self.archive is not None:
            for job in self.archive.members(batch.job_id):
                is_current = job.job_id not in self and job.job_id not in self.changed
                if is_current and batch.enqueue_sequence < job.enqueue_sequence:
                    yield job

    def evict(
        self, saved: Iterable[JobId], is_needed: Callable[[AnyJob], bool], dirty: Container[JobId]
    ) -> None:
        """Remove jobs and the ids of purged ones from memory, if the archive has them.

        Args:
            saved: the jobs that the archive got since the last call.
            is_needed: whether an ended job must stay in the table for other jobs.
            dirty: the jobs whose entries lack events.
        """
        archive = self.archive
        if archive is None:
            return
        for job_id in (*saved, *self.evictable):
            job = self.get(job_id)
            if job is None or job_id in self.changed or not archive.is_saved(job_id):
                continue
            if job.state.is_terminal and not is_needed(job):
                del self[job_id]
            elif type(job) is Job and job.state is not LEASED and job_id not in dirty:
                self[job_id] = cooled(job)
        self.evictable.clear()
        self.purged.evict(archive)
