"""What holds a due job back. `why`, `doctor` and the dashboard all ask this module, so they agree."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self

from tidelog.explain.why.answer import ReasonCode
from tidelog_events.states import JobState

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from tidelog_events.key_controls import KeyControls
    from tidelog_projections.read.keys import KeyLoad
    from tidelog_projections.read.queues import QueueLoad
    from tidelog_projections.read.roster import LiveWorker
    from tidelog_projections.tables.fold import QueueRow

HEADLINES: Final = {
    ReasonCode.JOB_PAUSED: "The job is paused",
    ReasonCode.QUEUE_PAUSED: "The queue is paused",
    ReasonCode.KEY_PAUSED: "Its concurrency key is paused",
    ReasonCode.NO_WORKER: "No worker serves the queue",
    ReasonCode.LIMIT_REACHED: "The queue is at its limit",
    ReasonCode.KEY_LIMIT_REACHED: "Its concurrency key is at its limit",
    ReasonCode.WORKERS_BUSY: "All workers are busy",
    ReasonCode.KEY_RATE_LIMITED: "Its concurrency key has a rate limit",
    ReasonCode.RATE_LIMITED: "The queue has a rate limit",
    ReasonCode.SOON: "Waits for a free worker",
}
"""Each hold in a few words, for lists."""
RATES: Final = frozenset({ReasonCode.RATE_LIMITED, ReasonCode.KEY_RATE_LIMITED})
"""These holds are only possible causes, because Postgres does not know the tokens of a rate limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DueJob:
    """The facts that decide whether a due job can start.

    Attributes:
        queue: the settings of its queue.
        running: how many jobs of that queue run.
        key: its concurrency key. None if it has none.
        workers: the live workers of its queue. None if they are not known.
    """

    queue: QueueRow
    running: int
    key: KeyLoad | None
    workers: Sequence[LiveWorker] | None
    is_paused: bool = False

    @property
    def own(self) -> KeyControls | None:
        """The controls that its key has in its queue."""
        return None if self.key is None else self.key.own

    @classmethod
    def in_queue(
        cls,
        load: QueueLoad,
        key: KeyLoad | None,
        workers: Sequence[LiveWorker] | None,
        *,
        is_paused: bool = False,
    ) -> Self:
        """A job of the queue with this load."""
        running = load.depths[JobState.LEASED]
        return cls(queue=load.settings, running=running, key=key, workers=workers, is_paused=is_paused)


def holds(job: DueJob) -> list[ReasonCode]:
    """Everything that holds the job back, with the certain causes first. The list is never empty."""
    barriers = list(_barriers(job))
    rates = list(_rates(job))
    if barriers:  # more workers would not start the job
        return [*barriers, *rates]
    if job.workers and all(worker.is_busy for worker in job.workers):
        return [ReasonCode.WORKERS_BUSY, *rates]
    return [*rates, ReasonCode.SOON]


def _barriers(job: DueJob) -> Iterator[ReasonCode]:
    queue = job.queue
    if job.is_paused:
        yield ReasonCode.JOB_PAUSED
    if queue.paused:
        yield ReasonCode.QUEUE_PAUSED
    if job.key is not None and job.key.pauses:
        yield ReasonCode.KEY_PAUSED
    if job.workers is not None and not job.workers:
        yield ReasonCode.NO_WORKER
    if queue.concurrency_limit is not None and job.running >= queue.concurrency_limit:
        yield ReasonCode.LIMIT_REACHED
    key_limit = queue.key_limit if job.own is None else job.own.limit or queue.key_limit
    if key_limit is not None and job.key is not None and job.key.running >= key_limit:
        yield ReasonCode.KEY_LIMIT_REACHED


def _rates(job: DueJob) -> Iterator[ReasonCode]:
    if job.key is not None and (job.queue.key_rate_limit or (job.own is not None and job.own.rate)):
        yield ReasonCode.KEY_RATE_LIMITED
    if job.queue.rate_limit is not None:
        yield ReasonCode.RATE_LIMITED
