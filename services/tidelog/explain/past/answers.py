"""The question about a period, and its answers (docs/how-to/history.md#the-past-from-the-log)."""

from dataclasses import dataclass

from tidelog.util.formatting import plural
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, QueueName
from tidelog_events.instants import Instant, format_instant
from tidelog_events.states import JobState
from tidelog_events.wire import Tag, Tags


@dataclass(frozen=True, slots=True, kw_only=True)
class PastQuestion:
    """Selects the jobs whose state changed at or after `since`, and before `until`.

    Attributes:
        tag_groups: a job must have a tag of each group.
        by_key: whether the answer is the totals of each key, instead of the jobs.
    """

    since: Instant
    until: Instant
    queue: QueueName | None = None
    concurrency_key: str | None = None
    tag_groups: tuple[tuple[Tag, ...], ...] = ()
    by_key: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PastJob:
    """What a job did in a period. `Client.past_jobs` yields it.

    Attributes:
        enqueued_at: None if an earlier release has written its events, and the log no longer has the enqueue.
            `concurrency_key` is then unknown too.
        state, tags: as they were at the end of the period.
        terminal_at: when it ended. None if it had not ended by the end of the period.
        cause: its last error or terminal cause in the period, even if it has succeeded since. It has at most
            200 characters.
        attempts: those that ended in the period, even with a snooze or a durable wait.
        failed_attempts: those of them that failed, or whose lease expired.
        wait_seconds: how long the job was due before these attempts started, in total.
        work_seconds: how long its handler worked in these attempts, in total.
    """

    job_id: JobId
    queue: QueueName
    wire_name: str
    concurrency_key: str | None
    tags: Tags
    enqueued_at: Instant | None
    state: JobState
    terminal_at: Instant | None
    cause: str | None
    attempts: int
    failed_attempts: int
    wait_seconds: float
    work_seconds: float


@dataclass(frozen=True, slots=True)
class KeyUsage:
    """The totals of the jobs of a concurrency key in one queue. `Client.key_usage` yields it.

    Attributes:
        concurrency_key: None for the jobs without one.
        jobs: how many were enqueued in the period.
        succeeded, failed, cancelled: how often a job ended like that in the period. `failed` means
            dead-lettered or quarantined.
        attempts, failed_attempts, wait_seconds, work_seconds: the sums of the fields of `PastJob`.
        longest_wait_seconds: the longest wait before a single attempt.
    """

    queue: QueueName
    concurrency_key: str | None
    jobs: int
    succeeded: int
    failed: int
    cancelled: int
    attempts: int
    failed_attempts: int
    wait_seconds: float
    longest_wait_seconds: float
    work_seconds: float


class HistoryIncomplete(TidelogError):
    """The log's retention has deleted events that the answer about a period may need.

    Attributes:
        complete_since: the time from which the log has all events. None if that is before the period.
        unknown_jobs: how many jobs of the period may match, but have lost their enqueue, and so their key.
    """

    def __init__(self, complete_since: Instant | None, unknown_jobs: int) -> None:
        super().__init__(complete_since, unknown_jobs)
        self.complete_since = complete_since
        self.unknown_jobs = unknown_jobs

    def __str__(self) -> str:
        gaps = []
        if self.complete_since is not None:
            gaps.append(
                "The log no longer has the whole period: its retention has deleted events from before "
                f"{format_instant(self.complete_since)}. Start the period at that time or later."
            )
        if self.unknown_jobs:
            gaps.append(
                f"The log no longer has the enqueue of {plural(self.unknown_jobs, 'job')} of the period, so "
                "no concurrency key counts them. `tidelog retention` can keep later events for longer."
            )
        return " ".join(gaps)
