"""The due jobs that a claim has passed over, because their concurrency key was paused or at its limit.

They wait here in claim order, so no claim passes over them again, and a resume costs no work for each job.
Queues with turns keep such jobs in their lanes instead.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from heapq import heappop, heappush

from tidelog.core.state.cold import AnyJob
from tidelog.core.state.kinds import Kind
from tidelog.core.state.timers import MIN_STALE
from tidelog.core.state.turns import DueJobs, drop_stale, due_entry, first_due
from tidelog_events.identity import JobId


@dataclass(slots=True)
class _Waiting:
    """The blocked jobs of one key.

    Attributes:
        heaps: by the kind with which the jobs were set aside, and under None all others.
        most: a heap that grows larger loses its stale entries. A pause may outlast many cancelled jobs.
    """

    heaps: dict[Kind | None, DueJobs] = field(default_factory=dict)
    most: int = MIN_STALE


class BlockedJobs:
    """The blocked jobs of a queue.

    Attributes:
        full: the lines of the keys that are not paused.
    """

    __slots__ = ("_jobs", "_paused", "full")

    def __init__(self, jobs: Mapping[JobId, AnyJob]) -> None:
        self._jobs = jobs
        self.full: dict[str, _Waiting] = {}
        self._paused: dict[str, _Waiting] = {}

    def add(self, key: str, job: AnyJob, kind: Kind | None, *, is_paused: bool) -> None:
        """Keep a job that was just taken from the claim order."""
        lines = self._paused if is_paused else self.full
        line = lines.get(key) or lines.setdefault(key, _Waiting())
        heap = line.heaps.setdefault(kind, [])
        heappush(heap, due_entry(job))
        if len(heap) > line.most:
            drop_stale(heap, self._jobs)
            line.most = 2 * sum(map(len, line.heaps.values())) + MIN_STALE

    def set_paused(self, key: str, *, is_paused: bool) -> None:
        """Note whether a key is paused."""
        source, target = (self.full, self._paused) if is_paused else (self._paused, self.full)
        if key in source:
            target[key] = source.pop(key)

    def take_next(self, key: str) -> Iterator[tuple[Kind | None, AnyJob]]:
        """Remove the first job of each heap of a key in `full`."""
        heaps = self.full[key].heaps
        for kind, heap in list(heaps.items()):
            if (job := first_due(heap, self._jobs)) is not None:
                heappop(heap)
                yield kind, job
            if not heap:
                del heaps[kind]
        if not heaps:
            del self.full[key]

    def has_jobs(self, *, paused: bool) -> bool:
        """Whether a job waits for a pause, or else for a limit."""
        lines = self._paused if paused else self.full
        while lines:
            key, line = next(iter(lines.items()))
            if any(first_due(heap, self._jobs) is not None for heap in line.heaps.values()):
                return True
            del lines[key]
        return False
