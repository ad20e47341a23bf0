"""Lets a child run in the slot of its caller (docs/how-to/tenants.md#inherited-keys).

A caller keeps its lease while a step runs beside its calls. Under a limit of one for their common key, it
would shut out its own child. So one child of each leased caller is a *guest*, for which the limit does not
hold.
"""

from collections import Counter
from collections.abc import Iterator

from tidelog.core.state.archive import JobTable
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import Job
from tidelog_events.identity import JobId, queue_of
from tidelog_events.states import LEASED, SCHEDULED


class Hosts:
    """The leased jobs of a queue that have a concurrency key and open calls.

    Attributes:
        callers: each with its children in this queue, or None until these are needed.
    """

    __slots__ = ("_leased_children", "_vacant", "callers")

    def __init__(self) -> None:
        self.callers: dict[JobId, list[JobId] | None] = {}
        self._leased_children: Counter[tuple[JobId, str | None]] = Counter()
        self._vacant: dict[JobId, None] = {}
        """The callers that may have room for a guest. Claims look only at these."""

    def note_calls(self, job: Job) -> None:
        """Look at a job with a key again, after its state or its calls have changed."""
        if job.state is LEASED and job.journal is not None and job.journal.calls:
            self.callers[job.job_id] = None
            self._vacant[job.job_id] = None
        else:
            self.callers.pop(job.job_id, None)
            self._vacant.pop(job.job_id, None)

    def count_child(self, caller_id: JobId, key: str, change: int) -> None:
        """Count the start or the end of a child's lease."""
        self._leased_children[caller_id, key] += change
        if not self._leased_children[caller_id, key]:
            del self._leased_children[caller_id, key]
            if caller_id in self.callers:
                self._vacant[caller_id] = None

    def vacant(self, jobs: JobTable) -> list[Job]:
        """The callers that have children in this queue, none of which is leased with the caller's key."""
        found = [
            caller
            for caller in map(jobs.whole, self._vacant)
            if (caller.job_id, caller.concurrency_key) not in self._leased_children and self._children(caller)
        ]
        self._vacant = dict.fromkeys(caller.job_id for caller in found)
        return found

    def guests(self, caller: Job, jobs: JobTable) -> Iterator[AnyJob]:
        """The Scheduled children with the queue and the key of a caller."""
        for child in filter(None, map(jobs.get, self._children(caller))):
            if child.state is SCHEDULED and child.concurrency_key == caller.concurrency_key:
                yield child

    def _children(self, caller: Job) -> list[JobId]:
        children = self.callers[caller.job_id]
        if children is None:
            called = (child.job_id for child in caller.open_calls().values())
            children = self.callers[caller.job_id] = [one for one in called if queue_of(one) == caller.queue]
        return children
