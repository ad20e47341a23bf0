"""The metrics of a worker."""

from typing import TYPE_CHECKING, Final

from msgspec import UNSET

from tidelog.client.building.ids import now
from tidelog.metrics import definitions
from tidelog.metrics.definitions import MAX_HISTOGRAMS, MAX_QUEUES
from tidelog.metrics.serving import Limited, counter, gauge, histogram
from tidelog.retry import BY_POLICY, is_last
from tidelog_events.causes import exception_class
from tidelog_events.commands import Failure
from tidelog_projections.tables.statistics import OTHER

if TYPE_CHECKING:
    from tidelog_events.commands import Outcome
    from tidelog_events.replies import Grant

_MAX_FAILURES: Final = 500
"""How many combinations of queue, job type and exception are counted separately."""
_MAX_CLASS_CHARS: Final = 100
_CHUNK_BUCKETS: Final = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000)


class WorkerMetrics:
    """Counts the attempts of a worker with this many slots. Thread-safe."""

    def __init__(self, slots: int) -> None:
        gauge(definitions.SLOTS).set(slots)
        self._running = gauge(definitions.RUNNING)
        self._running.set(0)
        self.waiting_readers = gauge(definitions.WAITING_READERS)
        self.waiting_readers.set(0)
        self._run = Limited(histogram(definitions.RUN), MAX_HISTOGRAMS)
        self._failures = Limited(counter(definitions.FAILURES), _MAX_FAILURES)
        self._failed_tries = Limited(counter(definitions.STEP_FAILURES), _MAX_FAILURES)
        self._consumed = Limited(counter(definitions.CONSUMED), MAX_QUEUES)
        self._chunks = Limited(histogram(definitions.CHUNK_JOBS, _CHUNK_BUCKETS), MAX_HISTOGRAMS)

    def begin(self, grant: Grant) -> None:
        """A handler starts."""
        self._running.inc()
        self._consumed.labels("tidelog", "process", grant.queue).inc()

    def end(self, grant: Grant, outcome: Outcome | None, seconds: float) -> None:
        """A handler has ended. Without an outcome, its lease was lost."""
        self._running.dec()
        self._run.labels(grant.queue, grant.wire_name).observe(seconds)
        if isinstance(outcome, Failure):
            due = BY_POLICY if outcome.next_due is UNSET else outcome.next_due
            final = "yes" if is_last(grant, now(), due) else "no"
            self._failures.labels(grant.queue, grant.wire_name, _label(outcome.error), final).inc()

    def chunk(self, wire_name: str, jobs: int) -> None:
        """The handler of a chunk is called."""
        self._chunks.labels(wire_name).observe(jobs)

    def failed_try(self, grant: Grant, error: str, *, is_last: bool) -> None:
        """A step of a durable handler has failed."""
        final = "yes" if is_last else "no"
        self._failed_tries.labels(grant.queue, grant.wire_name, _label(error), final).inc()


def _label(error: str) -> str:
    name = exception_class(error)
    return name if name and name.isascii() and len(name) <= _MAX_CLASS_CHARS else OTHER
