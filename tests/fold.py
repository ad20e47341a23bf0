"""What a job's record must be, folded from its transitions alone and apart from the product's own fold.

The product folds by the type of each event; this one by what must be true in each state. Random scripts
compare it with the records of the core, the audits with the rows of Postgres.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

from msgspec import UNSET
from msgspec.structs import replace

from tidelog_events.bounds import MAX_JOB_TAGS
from tidelog_events.calls import Caller
from tidelog_events.identity import JobId, Partition, QueueName, ScheduleId, Sequence, WorkerId
from tidelog_events.instants import Instant
from tidelog_events.jsontext import NULL
from tidelog_events.retry import RetryPolicy
from tidelog_events.specs import BatchCounts, JobSignal, Progress
from tidelog_events.states import TERMINAL_STATES, DependencyMode, JobState
from tidelog_events.steps import JobWait
from tidelog_events.transitions import (
    BatchClosed,
    CancelRequested,
    Enqueued,
    JobEvent,
    JobPaused,
    JobResumed,
    JobSignalled,
    JobSkipped,
    JobTransition,
    Leased,
    LeaseExpired,
    LeaseRenewed,
    MemberEnded,
    ParentResolved,
    Purged,
    Released,
    Requeued,
    Returned,
    Revived,
    Signalled,
    Succeeded,
    Transition,
)
from tidelog_events.wire import Tag

LEGAL_TRANSITIONS: frozenset[tuple[JobState | None, JobState]] = frozenset(
    {
        (None, JobState.SCHEDULED),
        (None, JobState.AWAITING_PARENT),
        (None, JobState.CANCELLED),
        (JobState.AWAITING_PARENT, JobState.SCHEDULED),
        (JobState.AWAITING_PARENT, JobState.CANCELLED),
        (JobState.AWAITING_PARENT, JobState.DEAD_LETTERED),
        (JobState.SCHEDULED, JobState.LEASED),
        (JobState.SCHEDULED, JobState.CANCELLED),
        (JobState.SCHEDULED, JobState.DEAD_LETTERED),
        (JobState.LEASED, JobState.SUCCEEDED),
        (JobState.LEASED, JobState.SCHEDULED),
        (JobState.LEASED, JobState.DEAD_LETTERED),
        (JobState.LEASED, JobState.CANCELLED),
        (JobState.LEASED, JobState.QUARANTINED),
        (JobState.DEAD_LETTERED, JobState.SCHEDULED),
        (JobState.DEAD_LETTERED, JobState.AWAITING_PARENT),
        (JobState.QUARANTINED, JobState.SCHEDULED),
        (JobState.QUARANTINED, JobState.AWAITING_PARENT),
        (JobState.CANCELLED, JobState.SCHEDULED),
        (JobState.CANCELLED, JobState.AWAITING_PARENT),
    }
)
"""The allowed state changes. None is the state before the job exists."""


@dataclass(slots=True, kw_only=True)
class Folded:
    """A JobRecord, field by field (docs/protocol/events.md)."""

    job_id: JobId
    queue: QueueName
    wire_name: str
    state: JobState
    attempt: int
    returned: int
    expired: int
    enqueue_sequence: Sequence
    due_time: Instant
    mode: DependencyMode
    parents_remaining: int
    lease_owner: WorkerId | None
    lease_expiry: Instant | None
    cancel_requested: bool
    paused: bool
    signal: JobSignal | None
    batch: BatchCounts | None
    member_of: JobId | None
    progress: Progress | None
    wait: JobWait | None
    terminal_at: Instant | None
    terminal_cause: str | None
    payload: bytes
    output: bytes
    tags: tuple[Tag, ...]
    retry: RetryPolicy
    pinned_retry: bool
    caller: Caller | None
    trace_context: str | None
    workflow_id: str | None
    schedule_id: ScheduleId | None
    priority: int
    concurrency_key: str | None
    unique_key: str | None
    order_key: str | None
    order_position: Sequence | None
    deadline: Instant | None
    cancel_at_deadline: bool
    continue_on_failure: bool
    debounce_until: Instant | None
    enqueued_at: Instant
    updated_at: Instant
    partition: Partition
    sequence: Sequence
    version: Sequence

    @classmethod
    def of(cls, facts: Iterable[JobEvent]) -> Self:
        """The record of a job with these facts; the first is its birth."""
        birth, *later = facts
        if not isinstance(birth, Enqueued):
            raise TypeError(f"the first event of {birth.job_id} is {birth.TYPE}")
        record = cls.born(birth)
        for fact in later:
            record.follow(fact)
        return record

    @classmethod
    def born(cls, birth: Enqueued) -> Self:
        """The record of a job of which nothing but its birth is known."""
        record = cls(
            job_id=birth.job_id,
            queue=birth.queue,
            wire_name=birth.wire_name,
            state=birth.state,
            attempt=0,
            returned=0,
            expired=0,
            enqueue_sequence=birth.sequence,
            due_time=birth.due_time,
            mode=birth.mode,
            parents_remaining=birth.parents_remaining,
            lease_owner=None,
            lease_expiry=None,
            cancel_requested=False,
            paused=False,
            signal=None
            if birth.signal is None
            else JobSignal(key=birth.signal.key, timeout_seconds=birth.signal.timeout_seconds),
            batch=BatchCounts() if birth.batch else None,
            member_of=birth.member_of,
            progress=None,
            wait=None,
            terminal_at=None,
            terminal_cause=None,
            payload=birth.payload,
            output=NULL,
            tags=tuple(birth.tags),
            retry=birth.retry,
            pinned_retry=birth.pinned_retry,
            caller=birth.caller,
            trace_context=birth.trace_context,
            workflow_id=birth.workflow_id,
            schedule_id=birth.schedule_id,
            priority=birth.priority,
            concurrency_key=birth.concurrency_key,
            unique_key=birth.unique_key,
            order_key=birth.order_key,
            order_position=None,
            deadline=birth.deadline,
            cancel_at_deadline=birth.cancel_at_deadline,
            continue_on_failure=birth.continue_on_failure,
            debounce_until=birth.debounce_until,
            enqueued_at=birth.at,
            updated_at=birth.at,
            partition=birth.partition,
            sequence=birth.sequence,
            version=birth.sequence,
        )
        record._settle_state(birth)
        return record

    def follow(self, fact: JobEvent) -> None:
        """Take the next fact about the job in."""
        self._settle_state(fact)
        added: tuple[Tag, ...] = getattr(fact, "add_tags", ())
        self.tags = tuple(dict.fromkeys([*self.tags, *added]))[:MAX_JOB_TAGS]
        match fact:
            case Leased() | LeaseRenewed():
                self.lease_owner, self.lease_expiry = fact.worker_id, fact.lease_expiry
                self.progress = getattr(fact, "progress", None) or self.progress
                self.retry = getattr(fact, "retry", None) or self.retry
            case Succeeded():
                self.output = fact.output
            case Returned():
                self.returned += 1
                self.wait = fact.wait
            case JobSignalled() if fact.due_time is not None:
                self.wait = None
            case Requeued() | Revived():
                self.deadline = getattr(fact, "deadline", None)
                self.returned = self.expired = 0
                self.cancel_requested = False
                self.parents_remaining = getattr(fact, "parents_remaining", 0)
                self.batch = getattr(fact, "batch", None) or self.batch
            case JobSkipped():
                self.order_position = None
            case CancelRequested():
                self.cancel_requested = True
                self.deadline = None if fact.undo else self.deadline
            case LeaseExpired() if self.retry.max_expiries is not UNSET:
                self.expired += 1
                assert fact.expired == self.expired
            case Signalled():
                assert self.signal is not None
                timeout = self.signal.timeout_seconds
                self.signal = JobSignal(
                    key=fact.key, timeout_seconds=timeout, received_at=fact.at, payload=fact.payload
                )
            case BatchClosed() | MemberEnded():
                self.batch = fact.batch
            case JobPaused() | JobResumed():
                self.paused = isinstance(fact, JobPaused)
            case ParentResolved() | Released():
                self.parents_remaining = getattr(fact, "parents_remaining", 0)

    def _settle_state(self, fact: JobEvent) -> None:
        """What follows from the state that an event leads to, whatever its type."""
        self.state = fact.state
        self.attempt = fact.attempt
        self.sequence = fact.sequence
        self.updated_at = fact.at
        if isinstance(fact, JobTransition):
            self.version = fact.sequence
            self.terminal_at = getattr(fact, "terminal_at", None)
            self.terminal_cause = getattr(fact, "terminal_cause", None)
        if fact.state is not JobState.LEASED:
            self.lease_owner = self.lease_expiry = self.progress = None
        if fact.state is not JobState.SCHEDULED:
            self.wait = None
        if fact.state is not JobState.AWAITING_PARENT:
            self.parents_remaining = 0
        if fact.state in (JobState.SUCCEEDED, JobState.CANCELLED):
            self.order_position = None
        elif self.order_key is not None and self.order_position is None and not fact.state.is_terminal:
            self.order_position = fact.sequence
        due: Instant | None = getattr(fact, "due_time", None)
        if fact.state in TERMINAL_STATES:
            self.cancel_requested = self.paused = False
            if self.batch is not None:
                self.batch = replace(self.batch, open=False)
        elif due is not None:
            self.due_time = due


def folded(events: Iterable[Transition]) -> dict[JobId, Folded]:
    """The records of all jobs that are there after these events."""
    records: dict[JobId, Folded] = {}
    for event in events:
        match event:
            case Enqueued():
                records[event.job_id] = Folded.born(event)
            case JobEvent():
                records[event.job_id].follow(event)
            case Purged():
                del records[event.job_id]
    return records
