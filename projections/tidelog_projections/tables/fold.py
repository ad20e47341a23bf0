"""Computes from events which rows change, without a database.

`JobRecord` applies the events of a job, here as in the engine. An event never changes a row that is newer:
during a rebuild the rows are ahead of the events.

What runs for each event compares types: because of their metaclass, `isinstance` takes up to 0.7 µs.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import Struct, field, structs

from tidelog_events.causes import CancelCause
from tidelog_events.identity import (
    ALL_QUEUES,
    NO_SEQUENCE,
    CommandId,
    JobId,
    Partition,
    QueueName,
    ScheduleId,
    Sequence,
    WorkerId,
)
from tidelog_events.instants import Instant, from_seconds, to_seconds
from tidelog_events.jsontext import JsonBytes, loads
from tidelog_events.key_controls import KEY_TARGET, KeyControls
from tidelog_events.limits import UNLIMITED, LimitName, Limits, Rate, overridden
from tidelog_events.record import JobRecord
from tidelog_events.schedule_record import ScheduleRecord
from tidelog_events.states import JobState
from tidelog_events.steps import StepKind, StepRecord
from tidelog_events.transitions import (
    AuditSpec,
    BatchClosed,
    Cancelled,
    CancelRequested,
    ConcurrencyLimitSet,
    DeadLettered,
    Enqueued,
    FairnessSet,
    JobEvent,
    JobResumed,
    JobSignalled,
    JobSkipped,
    JobTransition,
    KeyEvent,
    KeyLimitSet,
    KeyPaused,
    KeyRateLimitSet,
    KeyResumed,
    Leased,
    LimitsDeclared,
    Purged,
    QueueEvent,
    QueuePaused,
    QueueResumed,
    RateLimitSet,
    Requeued,
    Rescheduled,
    RetryScheduled,
    RosterEvent,
    ScheduleEvent,
    Succeeded,
    Transition,
)
from tidelog_events.wire import NO_TAGS, Tags, decode, encode, to_wire
from tidelog_events.workflow_record import JOIN_WIRE_NAME
from tidelog_postgres.statements import storable, storable_tags
from tidelog_projections.tables.failures import FailureChanges, JobFailure
from tidelog_projections.tables.history import STORED_TRANSITIONS, FirstTransitions, History
from tidelog_projections.tables.job_steps import JobStepChanges
from tidelog_projections.tables.key_controls import KeyRows
from tidelog_projections.tables.roster import RosterChanges
from tidelog_projections.tables.schedules import ScheduleChanges
from tidelog_projections.tables.statistics import ActivityChanges, NameLimit
from tidelog_projections.tables.step_notes import StepNoteChanges
from tidelog_projections.tables.workers import WorkerChanges
from tidelog_projections.tables.workflows import WorkflowChanges


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueRow:
    """The settings of a queue: a row of `queues`. `sequence` is that of the last change, or -1."""

    queue: QueueName
    partition: Partition
    paused: bool = False
    paused_at: Instant | None = None
    paused_by: str | None = None
    paused_until: Instant | None = None
    concurrency_limit: int | None = None
    key_limit: int | None = None
    rate_limit: int | None = None
    rate_window: float | None = None
    rate_burst: int | None = None
    key_rate_limit: int | None = None
    key_rate_window: float | None = None
    key_rate_burst: int | None = None
    fair: bool = False
    declared_limits: bytes | None = None
    overrides: bytes | None = None
    updated_at: Instant | None = None
    sequence: Sequence = NO_SEQUENCE

    @property
    def limits(self) -> Limits:
        """The limits that are in effect."""
        rate = _rate(self.rate_limit, self.rate_window, self.rate_burst)
        key_rate = _rate(self.key_rate_limit, self.key_rate_window, self.key_rate_burst)
        return Limits(self.concurrency_limit, self.key_limit, rate, key_rate, self.fair)

    @property
    def declared(self) -> Limits:
        """The limits that workers declare."""
        return UNLIMITED if self.declared_limits is None else decode(Limits, self.declared_limits)

    @property
    def overridden(self) -> tuple[LimitName, ...]:
        """The limits that an operator has set."""
        recorded: Any = loads(self.overrides or b"[]")
        return overridden(self.limits, self.declared, recorded)

    def with_declaration(self, declared: Limits, overrides: tuple[LimitName, ...]) -> QueueRow:
        """This row with the fields of a `limits_declared`."""
        return replace(
            self,
            declared_limits=None if declared == UNLIMITED else encode(declared),
            overrides=encode(overrides) if overrides else None,
        )


def _rate(limit: int | None, window_seconds: float | None, burst: int | None) -> Rate | None:
    if limit is None or window_seconds is None:
        return None
    return Rate(limit, from_seconds(window_seconds), burst or limit)


class AuditRow(NamedTuple):
    """A row of `audit`.

    `action` is the type of the command, `result` what it returned, `detail` what it set a limit to.
    """

    partition: Partition
    sequence: Sequence
    actor: str | None
    action: str
    target: str
    at: Instant
    result: str
    command_id: CommandId | None
    detail: bytes | None


class Deletion(NamedTuple):
    """Deletes the rows of a job, except for those newer than `sequence`."""

    job_id: JobId
    sequence: Sequence
    at: Instant


_Counted: TypeAlias = tuple[
    tuple[QueueName, str, JobState, WorkerId | None, ScheduleId | None, str | None], JobFailure | None
]
"""The keys of the counters that include a job."""
_counted_fields: Final = attrgetter(
    "queue", "wire_name", "state", "lease_owner", "schedule_id", "workflow_id"
)


class JobChange(Struct, gc=False):
    """A job and what changes about it. `record` is None if it has no row or loses it.

    Attributes:
        leased_at: when the newest attempt began.
        failure: why the last attempt failed.
        stored_tags: how many of its tags `job_tags` has. New ones are appended.
        is_new: write the whole row, payload included. Otherwise only the columns that can change.
        output: None unless it has to be written.
        counted: the counters that include the job. None if they do not.
        deletion: applied before the other changes.
        history: transitions to add, other than `first`.
    """

    record: JobRecord | None = None
    first: FirstTransitions = field(default_factory=FirstTransitions)
    leased_at: Instant | None = None
    failure: JobFailure | None = None
    is_follow_up: bool | None = None
    replaces: bool | None = None
    tagged_sequence: Sequence | None = None
    stored_tags: int = 0
    is_new: bool = False
    is_changed: bool = False
    output: JsonBytes | None = None
    counted: _Counted | None = None
    deletion: Deletion | None = None
    parents: tuple[JobId, ...] = ()
    history: list[JobTransition] = field(default_factory=list)

    def set_stored_tags(self, tags: Tags) -> None:
        """Complete a stored record, before an event adds tags to it."""
        if self.record is not None:
            self.record.tags, self.stored_tags = tags, len(tags)

    def delete(self, event: Enqueued | Purged) -> None:
        """Delete what the job has from before the event. A newer row stays."""
        self.deletion = Deletion(event.job_id, event.sequence, event.at)
        self.history.clear()
        if self.record is not None and self.record.sequence < event.sequence:
            self.record = None
            self.first = FirstTransitions()
            self.is_new = self.is_changed = False
            self.leased_at = self.failure = self.output = self.is_follow_up = self.tagged_sequence = None
            self.replaces, self.stored_tags = None, 0
            self.parents = ()


_FAILED_STATES: Final = frozenset({JobState.DEAD_LETTERED, JobState.QUARANTINED})


class Changes:
    """Everything that consecutive events of one partition change.

    Args:
        jobs: the stored jobs that the events name. Payload and output are not needed, tags only for jobs to
            which an event adds some.
        queues: the stored settings of the queues that the events change.
        history: which transitions to keep.
        schedules: the stored records of the schedules that the events name.
        due_or_leased_at, now: see `ActivityChanges`. By default, the times are those of `jobs`.
        names: limits the rows of statistics and failures.
        history_table: `STORED_TRANSITIONS` or `ALL_TRANSITIONS`.
    """

    def __init__(
        self,
        jobs: dict[JobId, JobChange],
        queues: Mapping[QueueName, QueueRow] | None = None,
        history: History = History.DETAIL,
        schedules: Mapping[ScheduleId, ScheduleRecord] | None = None,
        due_or_leased_at: dict[JobId, Instant] | None = None,
        now: Instant | None = None,
        names: NameLimit | None = None,
        history_table: str = STORED_TRANSITIONS,
    ) -> None:
        for change in jobs.values():
            change.counted = _counted(change)
        self.jobs = jobs
        self.history_table = history_table
        self._history = history
        self._has_first_transitions = history is not History.OFF and history_table == STORED_TRANSITIONS
        self._now = Instant(0)
        self.queues: dict[QueueName, QueueRow] = dict(queues or {})
        self.keys: KeyRows = {}
        """The controls of the keys that the events change. Add the stored ones before the first event."""
        self.schedules = ScheduleChanges(schedules or {})
        self.audit: list[AuditRow] = []
        self.counts: Counter[tuple[str, QueueName, JobState]] = Counter()
        names = names or NameLimit()
        self.failures = FailureChanges(names)
        self.job_steps = JobStepChanges()
        self.step_notes = StepNoteChanges()
        self.workers = WorkerChanges()
        self.roster = RosterChanges()
        self.workflows = WorkflowChanges()
        self.activity = ActivityChanges(
            _began(jobs) if due_or_leased_at is None else due_or_leased_at, names, now
        )
        self.partition_of: dict[QueueName, Partition] = {}
        self.purged_keys: dict[tuple[QueueName, str], Sequence] = {}
        """For each unique key, the enqueue sequence of the newest job with that key that was purged."""

    @property
    def deletions(self) -> Iterator[Deletion]:
        """The deletions of all jobs."""
        return (change.deletion for change in self.jobs.values() if change.deletion is not None)

    def add(self, event: Transition) -> None:
        """Apply the next event."""
        self._now = event.at
        if isinstance(event, JobEvent):
            self._add_job_event(event)
        elif isinstance(event, Purged):
            self._add_purge(event)
        elif isinstance(event, QueueEvent):
            self._add_queue_event(event)
        elif isinstance(event, ScheduleEvent):
            self.schedules.add(event)
        elif isinstance(event, KeyEvent):
            self.keys.setdefault((event.queue, event.concurrency_key), KeyControls.before(event)).apply(event)
            if event.queue != ALL_QUEUES:
                self.partition_of[event.queue] = event.partition
        elif isinstance(event, RosterEvent):
            self.roster.add(event)
        if event.AUDIT is not None and not _is_automatic(event):
            self._add_audit(event, event.AUDIT)

    def put(self, record: JobRecord, parents: tuple[JobId, ...], steps: Iterable[StepRecord] = ()) -> None:
        """Add the record of a job that has no row yet, for a rebuild."""
        record.tags = storable_tags(record.tags)
        record.wire_name = storable(record.wire_name)
        output = record.output if record.state is JobState.SUCCEEDED else None
        change = self.jobs[record.job_id] = JobChange(record, is_new=True, output=output, parents=parents)
        if record.state in _FAILED_STATES and record.terminal_cause is not None:
            at = record.terminal_at or record.updated_at
            change.failure = self.failures.add(
                record.queue, record.wire_name, record.terminal_cause, at, has_ended=True
            )
        self.partition_of[record.queue] = record.partition
        self.workers.restore(record)
        self.job_steps.put(record.job_id, steps)

    def _add_audit(self, event: Transition, audit: AuditSpec) -> None:
        target = event.record_key
        if isinstance(event, KeyEvent):
            target = f"{KEY_TARGET}{event.queue}/{event.concurrency_key}"
        self.audit.append(
            AuditRow(
                event.partition,
                event.sequence,
                storable(event.actor),
                audit.action,
                target,
                event.at,
                audit.result.value,
                event.cause_command_id,
                _detail(event, audit) if audit.detail else None,
            )
        )

    def _add_job_event(self, event: JobEvent) -> None:
        change = self.jobs.get(event.job_id) or self.jobs.setdefault(event.job_id, JobChange())
        if type(event) is Enqueued:
            self._add_enqueue(change, event)
        elif change.record is not None and event.sequence > change.record.sequence:
            change.record.apply(_with_storable_tags(event) if "tags" in event.CHANGES else event)
            change.is_changed = True
            if type(event) is Succeeded:
                change.output = change.record.output
            elif type(event) in JobStepChanges.EVENTS:
                self.job_steps.add(event)
        failure = self.failures.record(event, change.failure)
        is_of_row = False
        if change.record is not None:
            self.partition_of[event.queue] = event.partition
            # During a rebuild, the record may be that of a later job with the same id.
            is_of_row = event.sequence >= change.record.enqueue_sequence
        if is_of_row:
            self._add_details(change, event)
            change.is_changed |= failure is not change.failure
            change.failure = failure
        self.workers.add(event)
        if type(event) is Rescheduled or type(event) is JobSignalled:
            self.activity.reschedule(event)
        if isinstance(event, JobTransition):
            self.activity.add(event)
            if is_of_row and self._has_first_transitions and change.first.take(event):
                change.is_changed = True
            elif (kept := self._history.kept(event)) is not None:
                change.history.append(kept)

    def _add_details(self, change: JobChange, event: JobEvent) -> None:
        """Keep what only the events say about a job, and not its record."""
        if type(event) is Leased:
            change.leased_at = event.at
            change.is_changed = True
        elif type(event) is Enqueued:
            if event.worker_id is not None and event.caller is None:
                change.is_follow_up = change.is_changed = True
            if event.replaces:
                change.replaces = change.is_changed = True
        else:
            if type(event) in StepNoteChanges.EVENTS:
                self.step_notes.add(event)
            if fails_with_new_tag(event):
                change.tagged_sequence, change.is_changed = event.sequence, True

    def _add_enqueue(self, change: JobChange, event: Enqueued) -> None:
        if change.record is not None:
            if change.record.sequence >= event.sequence:
                return
            # The purge of the earlier job with this id is among the rejected records.
            change.delete(event)
            self.job_steps.forget(event.job_id)
            self.step_notes.forget(event.job_id)
        change.record = JobRecord.created(event)
        change.record.wire_name = storable(event.wire_name)
        change.record.tags = storable_tags(event.tags)
        change.parents = event.parents
        change.is_new = True

    def _add_purge(self, event: Purged) -> None:
        self.partition_of[event.queue] = event.partition
        change = self.jobs.setdefault(event.job_id, JobChange())
        record = change.record
        if record is not None and record.unique_key is not None and record.sequence < event.sequence:
            key = record.queue, record.unique_key
            self.purged_keys[key] = max(record.enqueue_sequence, self.purged_keys.get(key, NO_SEQUENCE))
        change.delete(event)
        self.job_steps.forget(event.job_id)
        self.step_notes.forget(event.job_id)

    def _add_queue_event(self, event: QueueEvent) -> None:
        settings = self.queues.get(event.queue) or QueueRow(queue=event.queue, partition=event.partition)
        if event.sequence > settings.sequence:
            self.queues[event.queue] = _with_setting(settings, event)

    def count(self) -> None:
        """Move each job from its old counters to its new ones. Call this once, after the last event."""
        numbers: defaultdict[_Counted | None, int] = defaultdict(int)
        first_at: dict[str | None, Instant] = {}
        for change in self.jobs.values():
            before, after, record = change.counted, _counted(change), change.record
            if before != after:
                numbers[before] -= 1
                numbers[after] += 1
                if (
                    record is not None
                    and record.workflow_id is not None
                    and record.wire_name != JOIN_WIRE_NAME
                ):
                    # Records from Postgres do not have the time. Then the workflow has an earlier one.
                    at = record.enqueued_at or self._now
                    first_at[record.workflow_id] = min(at, first_at.get(record.workflow_id, at))
        for counted, number in numbers.items():
            if counted is None:
                continue
            (queue, wire_name, state, owner, schedule_id, workflow_id), failure = counted
            partition = self.partition_of[queue]
            self.counts[wire_name, queue, state] += number
            self.failures.count(failure, queue, state, number)
            if owner is not None:
                self.workers.count_leases(owner, partition, number)
            if schedule_id is not None:
                self.schedules.runs.add(schedule_id)
            if workflow_id is not None and wire_name != JOIN_WIRE_NAME:
                self.workflows.count(
                    workflow_id, partition, state, number, first_at.get(workflow_id, self._now)
                )


def _counted(change: JobChange) -> _Counted | None:
    return None if change.record is None else (_counted_fields(change.record), change.failure)


def _began(jobs: Mapping[JobId, JobChange]) -> dict[JobId, Instant]:
    """When each job fell due or, if it is running, was leased."""
    times = {
        job_id: change.leased_at if change.record.state is JobState.LEASED else change.record.due_time
        for job_id, change in jobs.items()
        if change.record is not None
    }
    return {job_id: time for job_id, time in times.items() if time is not None}


def _detail(event: Transition, audit: AuditSpec) -> bytes | None:
    """The fields of an event for the audit, without optional ones that it lacks."""
    detail = {name: value for name, value in to_wire(event).items() if name in audit.detail}
    return encode(detail) if detail else None


def fails_with_new_tag(event: JobEvent) -> bool:
    """Whether an event is a failed attempt that has added a tag which the job lacked."""
    return (type(event) is RetryScheduled or type(event) is DeadLettered) and any(
        tag not in event.job_tags for tag in event.add_tags
    )


def is_audited(event: Transition) -> bool:
    """Whether an event is the effect of an operator's command."""
    return event.AUDIT is not None and not _is_automatic(event)


def _is_automatic(event: Transition) -> bool:
    """Whether a worker, a timer or another job caused the event, not an operator's command."""
    match event:
        case BatchClosed() | QueuePaused() | KeyPaused():
            return event.worker_id is not None
        case QueueResumed() | KeyResumed() | JobSkipped() | Requeued() | CancelRequested() | JobResumed():
            return event.automatic
        case JobSignalled():
            return event.kind is not StepKind.SIGNAL
        case Cancelled():
            # Released engines stored an actor as the cause even if it looks like one of their own.
            is_cascade = event.actor is None and CancelCause.parse(event.terminal_cause).is_automatic
            return event.worker_id is not None or is_cascade
        case _:
            return False


def _with_storable_tags(event: JobEvent) -> JobEvent:
    """The event with its new tags as Postgres stores them, so that they compare equal to stored ones."""
    added: Tags = getattr(event, "add_tags", NO_TAGS)
    return event if added is NO_TAGS else structs.replace(event, add_tags=storable_tags(added))


def _with_setting(settings: QueueRow, event: QueueEvent) -> QueueRow:
    settings = replace(settings, updated_at=event.at, sequence=event.sequence)
    match event:
        case QueuePaused():
            by = event.actor or event.worker_id
            return replace(settings, paused=True, paused_at=event.at, paused_by=by, paused_until=event.until)
        case QueueResumed():
            return replace(settings, paused=False, paused_at=None, paused_by=None, paused_until=None)
        case ConcurrencyLimitSet():
            return replace(settings, concurrency_limit=event.limit)
        case KeyLimitSet():
            return replace(settings, key_limit=event.limit)
        case RateLimitSet():
            window = None if event.window_seconds is None else to_seconds(event.window_seconds)
            return replace(settings, rate_limit=event.limit, rate_window=window, rate_burst=event.burst)
        case KeyRateLimitSet():
            window = None if event.window_seconds is None else to_seconds(event.window_seconds)
            return replace(
                settings, key_rate_limit=event.limit, key_rate_window=window, key_rate_burst=event.burst
            )
        case FairnessSet():
            return replace(settings, fair=event.fair)
        case LimitsDeclared():
            return settings.with_declaration(event.declared, event.overrides)
        case _:
            raise NotImplementedError(f"no column of `queues` is set by {event.TYPE}")
