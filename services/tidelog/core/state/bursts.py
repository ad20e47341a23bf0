"""Bursts: the changes of a debounce that one run covers (docs/how-to/keys.md#debounces, docs/adr/0029).

Each job of a burst names the first change, and the first change names the newest one, which is the *run*.
So two lookups find the run, however long the burst is:

    change 1 <──first_change── change 2, change 3, …, run
    change 1 ───covered_by───> run

The run stands in for a replaced change wherever a dependent asks how its parent has ended.
"""

from collections.abc import Iterable

from tidelog.core.state.archive import JobTable
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import Job, JobReference
from tidelog_events.identity import JobId, Sequence
from tidelog_events.states import JobState


class Bursts:
    """Finds the run of a replaced change, and says which jobs of a burst must not be purged yet.

    Its indexes are not stored. They identify a burst by the enqueue sequence of its first change.
    """

    __slots__ = ("_jobs", "_kept", "_parents")

    def __init__(self, jobs: JobTable) -> None:
        self._jobs = jobs
        self._parents: dict[Sequence, dict[JobId, Sequence]] = {}
        """The replaced changes that have dependents, with their enqueue sequences."""
        self._kept: dict[Sequence, dict[JobId, None]] = {}
        """The jobs whose retention time is over, but which their burst keeps."""

    def extend(self, replaced: Job, new: Job) -> None:
        """Make a new job the run of the burst whose newest change it replaces."""
        run = new.reference
        new.first_change = replaced.first_change = replaced.first_change or replaced.reference
        new.kept_for = replaced.kept_for  # the repair of a dependent needs the run
        replaced.covered_by = run
        self._jobs.changed[new.job_id] = None  # no event has these fields
        if (first := self._find(new.first_change)) is not None:
            first.covered_by = run
            self._jobs.changed[first.job_id] = None

    def run_of(self, job: AnyJob) -> Job | None:
        """The job that covers a replaced change. None for any other job, or if the burst was purged."""
        change = self._as_replaced(job)
        if change is None:
            return None
        first = self._find(change.first_change)
        run = None if first is None else self._find(first.covered_by)
        # An engine of 0.12.0 drops the fields when it changes a job.
        return run if run is not None and run.first_change == change.first_change else None

    def stand_in(self, parent: AnyJob) -> AnyJob:
        """The job whose end resolves the dependents of a parent."""
        return self.run_of(parent) or parent

    def _as_replaced(self, job: AnyJob) -> Job | None:
        if job.unique_key is None or job.state is not JobState.CANCELLED:
            return None
        whole = self._jobs.peek(job)
        return None if whole.covered_by is None else whole

    def _find(self, reference: JobReference | None) -> Job | None:
        return None if reference is None else self._jobs.find(reference.job_id, reference.sequence)

    # Dependents

    def add_parent(self, parent: AnyJob) -> None:
        """Note that a job has dependents, in case it is a replaced change."""
        change = self._as_replaced(parent)
        if change is not None and change.first_change is not None:
            parents = self._parents.setdefault(change.first_change.sequence, {})
            parents[change.job_id] = change.enqueue_sequence

    def remove_parent(self, job: Job) -> Iterable[JobId]:
        """Note that a job has no more dependents. Returns the jobs that may be purged now."""
        if job.first_change is None or job.job_id not in self._parents.get(job.first_change.sequence, ()):
            return ()
        parents = self._parents[job.first_change.sequence]
        del parents[job.job_id]
        if parents:
            return ()
        del self._parents[job.first_change.sequence]
        return self.release(job)

    def parents_covered_by(self, run: Job) -> list[JobId]:
        """The changes with dependents that a job covers, in the order of their enqueues."""
        if run.first_change is None:
            return []
        parents = self._parents.get(run.first_change.sequence, {})
        return sorted(parents, key=parents.__getitem__)

    # Retention

    def keeps(self, job: Job) -> bool:
        """Whether its burst keeps an ended job from being purged.

        Dependents keep the first change and the run. The run keeps the first change as long as it exists,
        but against a purge by hand only until it has ended. No other change is kept, since a stuck job may
        cover millions.
        """
        if job.first_change is None or not job.links_burst:
            return False
        if job.first_change.sequence in self._parents:
            return True
        run = self.run_of(job)
        return run is not None and not (job.purge_requested and run.state.is_terminal)

    def hold(self, job: Job) -> None:
        """Remember a job that its burst `keeps`, until `release`."""
        assert job.first_change is not None  # noqa: S101  the caller has checked it
        self._kept.setdefault(job.first_change.sequence, {})[job.job_id] = None

    def release(self, job: Job) -> Iterable[JobId]:
        """Return and forget the held jobs of a job's burst, which the caller checks again."""
        return () if job.first_change is None else self._kept.pop(job.first_change.sequence, ())
