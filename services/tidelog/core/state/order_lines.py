"""The lines of the jobs that have an order key (docs/how-to/order-and-deadlines.md#order-keys)."""

from collections import OrderedDict
from collections.abc import Iterable

from tidelog.core.state.cold import AnyJob
from tidelog_events.identity import JobId, QueueName


class OrderLines:
    """A line for each order key: the jobs that have an `order_position`. Only the first one may run.

    Nothing here is stored, and a key without such jobs takes no memory.
    """

    __slots__ = ("_lines",)

    def __init__(self) -> None:
        # After deletions at the front of a plain dict, finding its first key takes linear time.
        self._lines: dict[tuple[QueueName, str], OrderedDict[JobId, None]] = {}

    def first(self, queue: QueueName, key: str) -> JobId | None:
        """The job whose turn it is, or that stops the key. None if the line is empty."""
        line = self._lines.get((queue, key))
        return None if line is None else next(iter(line))

    def update(self, job: AnyJob) -> None:
        """Add a job to the end of its line, or remove it, if its `order_position` has changed."""
        if job.order_key is None:
            return
        key = job.queue, job.order_key
        line = self._lines.get(key)
        if job.order_position is not None:
            if line is None:
                line = self._lines[key] = OrderedDict()
            line[job.job_id] = None
        elif line is not None:
            line.pop(job.job_id, None)
            if not line:
                del self._lines[key]

    def restore(self, jobs: Iterable[AnyJob]) -> None:
        """Build the lines after a takeover."""
        in_line = (job for job in jobs if job.order_position is not None)
        for job in sorted(in_line, key=lambda job: job.order_position or 0):
            self.update(job)
