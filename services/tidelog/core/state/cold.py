"""What stays in memory of a job that the archive has: the fields that the indexes read (docs/adr/0012).

These classes are never encoded. They have the names and the tag of a job's entry, so that a takeover decodes
them directly, and skips the payload and the steps. An empty collection is None, which takes no memory.
"""

from sys import intern
from typing import Final, TypeAlias

from tidelog.core.state.entities import Job
from tidelog_events.identity import JobId, QueueName, ScheduleId, Sequence
from tidelog_events.instants import Instant
from tidelog_events.specs import DEFAULT_PRIORITY
from tidelog_events.states import JobState
from tidelog_events.wire import Message, constructor


class ColdSignal(Message):
    """A `JobSignal` without its payload."""

    key: str | None = None
    received_at: Instant | None = None


class ColdJournal(Message):
    """The fields of a `Journal` that set its timer."""

    timeouts: dict[str, Instant] | None = None
    sleeps: dict[str, Instant] | None = None

    @property
    def next_timeout(self) -> Instant | None:
        """As in `Journal`."""
        return min((*(self.timeouts or {}).values(), *(self.sleeps or {}).values()), default=None)


class ColdJob(Message, tag_field="version", tag=Job.__struct_config__.tag):
    """The indexed fields of a `Job` that is not leased. It never changes: an event needs the whole job."""

    job_id: JobId
    queue: QueueName
    wire_name: str
    state: JobState
    enqueue_sequence: Sequence
    due_time: Instant
    attempt: int = 0
    returned: int = 0
    expired: int = 0
    priority: int = DEFAULT_PRIORITY
    paused: bool = False
    concurrency_key: str | None = None
    unique_key: str | None = None
    order_key: str | None = None
    order_position: Sequence | None = None
    deadline: Instant | None = None
    schedule_id: ScheduleId | None = None
    member_of: JobId | None = None
    parents: dict[JobId, Sequence] | None = None
    open_parents: dict[JobId, None] | None = None
    signal: ColdSignal | None = None
    signal_deadline: Instant | None = None
    journal: ColdJournal | None = None

    @property
    def timer_key(self) -> tuple[Sequence, JobId]:
        """As in `Job`."""
        return self.enqueue_sequence, self.job_id


AnyJob: TypeAlias = Job | ColdJob

_new_cold_job: Final = constructor(ColdJob)


def cooled(job: Job) -> ColdJob:
    """The indexed fields of a job."""
    cold = _new_cold_job(
        job_id=job.job_id,
        queue=intern(job.queue),
        wire_name=intern(job.wire_name),
        state=job.state,
        enqueue_sequence=job.enqueue_sequence,
        due_time=job.due_time,
        attempt=job.attempt,
        returned=job.returned,
        expired=job.expired,
        priority=job.priority,
        paused=job.paused,
        concurrency_key=job.concurrency_key,
        unique_key=job.unique_key,
        order_key=job.order_key,
        order_position=job.order_position,
        deadline=job.deadline,
        schedule_id=job.schedule_id,
        member_of=job.member_of,
    )
    if job.parents:
        cold.parents, cold.open_parents = job.parents, job.open_parents or None
    if job.signal is not None:
        cold.signal = ColdSignal(key=job.signal.key, received_at=job.signal.received_at)
        cold.signal_deadline = job.signal_deadline
    if job.journal is not None and job.journal.next_timeout is not None:
        cold.journal = ColdJournal(timeouts=job.journal.timeouts or None, sleeps=job.journal.sleeps or None)
    return cold
