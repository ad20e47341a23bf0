"""Lets a child run in the slot of its caller (docs/how-to/tenants.md#inherited-keys).

A caller keeps its lease while a step runs beside its calls. Under a limit of one for their common key, it
would shut out its own child. So one child of each leased caller is a *guest*, for which the limit does not
hold.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import Job
from tidelog_events.identity import JobId, queue_of
from tidelog_events.states import LEASED, SCHEDULED


class Hosts:
    """The leased jobs of a queue that have a concurrency key and open calls.

    Attributes:
        callers: each with its children in this queue, or None until these are needed.
    """

    __slots__ = ("_leased_children", "callers")

    def __init__(self) -> None:
        self.callers: dict[JobId, list[JobId] | None] = {}
        self._leased_children: Counter[tuple[JobId, str | None]] = Counter()

    def note_calls(self, job: Job) -> None:
        """Look at a job with a key again, after its state or its calls have changed."""
        if job.state is LEASED and job.journal is not None and job.journal.calls:
            self.callers[job.job_id] = None
        else:
            self.callers.pop(job.job_id, None)

    def count_child(self, caller_id: JobId, key: str, change: int) -> None:
        """Count the start or the end of a child's lease."""
        self._leased_children[caller_id, key] += change
        if not self._leased_children[caller_id, key]:
            del self._leased_children[caller_id, key]

    def guests(self, caller: Job, jobs: Mapping[JobId, AnyJob]) -> Iterator[AnyJob]:
        """The Scheduled children with the queue and the key of a caller, unless one of them is leased."""
        if (caller.job_id, caller.concurrency_key) in self._leased_children:
            return
        children = self.callers[caller.job_id]
        if children is None:
            called = (child.job_id for child in caller.open_calls().values())
            children = self.callers[caller.job_id] = [one for one in called if queue_of(one) == caller.queue]
        for child in filter(None, map(jobs.get, children)):
            if child.state is SCHEDULED and child.concurrency_key == caller.concurrency_key:
                yield child
