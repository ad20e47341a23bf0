"""Lets a caller and one of its children share a key's slot (docs/how-to/tenants.md#inherited-keys).

Under a limit of one for their common key, each would shut out the other. A caller keeps its lease while a
step runs beside its calls, and a caller that wakes may have to cancel the child that holds the slot. So the
one that comes second is a *guest*, for which the limit does not hold.

A job is *below* its caller and that job's callers, as long as they all have its queue and its key. A caller
is a guest if a job below it is leased, and a child only if no job below its leased caller is. So guests never
add to the leased jobs that have no leased job below them, and the limit bounds the number of those.
"""

from collections import Counter
from collections.abc import Callable, Iterator

from tidelog.core.state.archive import JobTable
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import Job
from tidelog.core.state.timers import Timers
from tidelog_events.identity import JobId, queue_of
from tidelog_events.instants import Instant
from tidelog_events.states import LEASED, SCHEDULED


class Hosts:
    """The leased jobs of a queue that may share their slots.

    Attributes:
        vacant: the leased callers that may have room for a guest. Claims look only at these.
        children: the leased jobs with a concurrency key and a caller. Each has the jobs that it is below.
    """

    __slots__ = ("_awake", "_callers", "_jobs", "_keys", "_leased_below", "_wake_ups", "children", "vacant")

    def __init__(self, jobs: JobTable) -> None:
        self._jobs = jobs
        self._callers: dict[JobId, list[JobId] | None] = {}
        """The leased jobs with a key and open calls, with their children in this queue once needed."""
        self.children: dict[JobId, list[JobId]] = {}
        self._leased_below: Counter[JobId] = Counter()
        self.vacant: dict[JobId, None] = {}
        self._wake_ups: Timers[tuple[str, JobId]] = Timers()
        """The due times of the Scheduled callers with a leased job below them, by their keys and ids."""
        self._awake: dict[str, dict[JobId, None]] = {}
        """Those of these callers that are due, by their keys."""
        self._keys: dict[str, None] = {}
        """The keys in `_awake` that may be at their limits. Claims look only at these."""

    def note_calls(self, job: Job, key: str) -> None:
        """Look at a job with a key again, after its state, its due time or its calls have changed."""
        if job.state is LEASED and job.journal is not None and job.journal.calls:
            self._callers[job.job_id] = None
            self.vacant[job.job_id] = None
        else:
            self._callers.pop(job.job_id, None)
            self.vacant.pop(job.job_id, None)
        if job.job_id in self._leased_below:
            self._set_wake_up(key, job.job_id, job.due_time if job.state is SCHEDULED else None)

    def add_lease(self, job: Job, key: str) -> None:
        """Note the new lease of a job with a key."""
        if job.journal is not None:
            self.note_calls(job, key)
        if key in self._awake:
            self._keys[key] = None
        if job.caller is not None and (above := list(self._above(job))):
            self.children[job.job_id] = [caller.job_id for caller in above]
            for caller in above:
                self._leased_below[caller.job_id] += 1
                if caller.state is SCHEDULED:
                    self._set_wake_up(key, caller.job_id, caller.due_time)

    def remove_lease(self, job_id: JobId, key: str) -> None:
        """Note that the lease of a child has ended."""
        for caller_id in self.children.pop(job_id, ()):
            self._leased_below[caller_id] -= 1
            if not self._leased_below[caller_id]:
                del self._leased_below[caller_id]
                self._set_wake_up(key, caller_id, None)
                if caller_id in self._callers:
                    self.vacant[caller_id] = None

    def note_purge(self, job_id: JobId, key: str) -> None:
        """Forget a purged caller, which no longer connects its children with its own callers."""
        if job_id in self._leased_below:
            for child_id in [each for each, above in self.children.items() if job_id in above]:
                self.remove_lease(child_id, key)
                self.add_lease(self._jobs.whole(child_id), key)

    def note_limits(self) -> None:
        """Look at all keys again, after a limit has changed."""
        self._keys = dict.fromkeys(self._awake)

    def guests(self, now: Instant, is_full: Callable[[str], bool]) -> Iterator[tuple[str, list[AnyJob]]]:
        """Lists of Scheduled jobs that may share a slot, each with a key that is at its limit."""
        for caller in self._vacant_callers():
            if (key := caller.concurrency_key) is not None and is_full(key):
                children = filter(None, map(self._jobs.get, self._children_of(caller)))
                yield key, [one for one in children if one.state is SCHEDULED and one.concurrency_key == key]
        if not self.children:
            return
        for key, caller_id in self._wake_ups.take_due(now):
            self._awake.setdefault(key, {})[caller_id] = None
            self._keys[key] = None
        self._keys = {key: None for key in self._keys if key in self._awake and is_full(key)}
        for key in self._keys:
            yield key, [self._jobs[caller_id] for caller_id in self._awake[key]]

    def _set_wake_up(self, key: str, caller_id: JobId, due: Instant | None) -> None:
        self._wake_ups.set((key, caller_id), due)
        if caller_id in (awake := self._awake.get(key, {})):
            del awake[caller_id]
            if not awake:
                del self._awake[key]

    def _above(self, job: Job) -> Iterator[AnyJob]:
        """The jobs that a child is below, beginning with its caller."""
        link = job.caller
        while link is not None and queue_of(link.job_id) == job.queue:
            caller = self._jobs.load_cold(link.job_id)
            if caller is None or caller.enqueue_sequence != link.sequence:
                return
            if caller.concurrency_key != job.concurrency_key:
                return
            yield caller
            link = self._jobs.peek(caller).caller if link.depth > 1 else None

    def _vacant_callers(self) -> list[Job]:
        """The leased callers that have children in this queue, and no leased job below them."""
        callers = (self._jobs.whole(each) for each in self.vacant if each not in self._leased_below)
        found = [caller for caller in callers if self._children_of(caller)]
        self.vacant = dict.fromkeys(caller.job_id for caller in found)
        return found

    def _children_of(self, caller: Job) -> list[JobId]:
        children = self._callers[caller.job_id]
        if children is None:
            called = (child.job_id for child in caller.open_calls().values())
            children = self._callers[caller.job_id] = [one for one in called if queue_of(one) == caller.queue]
        return children
