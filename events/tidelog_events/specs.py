"""The fields of jobs and schedules that commands, events, records and grants have in common."""

import re
from collections.abc import Iterable
from functools import partial
from operator import attrgetter
from typing import Annotated, Any, Final

from tidelog_events.bounds import (
    MAX_EXACT_INTEGER,
    MAX_PRIORITY,
    MAX_PROGRESS_BYTES,
    MAX_TRACE_CONTEXT_CHARS,
    MAX_WORKFLOW_ID_CHARS,
    cut_text,
)
from tidelog_events.fields import (
    ControlKeyField,
    JsonField,
    ScheduleIdField,
    TagsField,
    TimeField,
    seconds,
    text,
    whole_number,
)
from tidelog_events.identity import JobId, QueueName, ScheduleId
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.retry import DEFAULT_RETRY, RetryPolicy
from tidelog_events.states import CatchUp
from tidelog_events.wire import NO_TAGS, Message

DEFAULT_PRIORITY: Final = 2
PRIORITY_STEP: Final = 15 * 60 * SECOND
"""A job overtakes those of the next lower priority that became due up to this long before it."""

TRACEPARENT: Final = re.compile(r"00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}")
"""A valid header `traceparent` of W3C Trace Context."""

PriorityField = Annotated[
    int, whole_number(0, MAX_PRIORITY).described(f"0 (lowest) to {MAX_PRIORITY} (critical).")
]
ExpiresInField = Annotated[
    Micros,
    seconds(positive=True).described("Sets the deadline, so many seconds after the due time or the write."),
]


class JobHeader(Message):
    """The first fields of `JobRecord` and `Grant`, so that people see first which job it is."""

    job_id: JobId
    queue: QueueName
    wire_name: str


class JobSpec(Message):
    """The fields that `Enqueue`, `Enqueued`, `JobRecord` and `Grant` have in common.

    They are copied by name, so their order does not matter. CONTRIBUTING.md has the steps to add one.
    """

    payload: JsonField = NULL
    tags: TagsField = NO_TAGS
    retry: RetryPolicy = DEFAULT_RETRY
    trace_context: Annotated[str, text(0, MAX_TRACE_CONTEXT_CHARS)] | None = None
    workflow_id: Annotated[str, text(0, MAX_WORKFLOW_ID_CHARS)] | None = None
    schedule_id: ScheduleIdField | None = None
    priority: PriorityField = DEFAULT_PRIORITY
    concurrency_key: ControlKeyField | None = None
    unique_key: ControlKeyField | None = None
    order_key: ControlKeyField | None = None
    deadline: TimeField | None = None
    cancel_at_deadline: bool = False
    continue_on_failure: bool = False


_REQUIRED_FIELDS: Final = ("payload", "tags", "retry", "trace_context", "workflow_id", "schedule_id")
"""The fields that every `Enqueued` has. The list never grows, since new fields need a default."""
_OPTIONAL_FIELDS: Final = tuple(name for name in JobSpec.__struct_fields__ if name not in _REQUIRED_FIELDS)
LATER_FIELDS: Final = frozenset(
    {
        *_OPTIONAL_FIELDS,
        "pinned_retry",
        "order_position",
        "debounce_until",
        "signal",
        "batch",
        "member_of",
        "caller",
        "progress",
        "wait",
        "paused",
        "expired",
        "version",
    }
)
"""Fields that the records and grants of the first release do not have. Readers must do without them."""
_RARE_FIELDS: Final = tuple(name for name in _OPTIONAL_FIELDS if name != "concurrency_key")
_read_rare_fields: Final = attrgetter(*_RARE_FIELDS)
_RARE_DEFAULTS: Final = _read_rare_fields(JobSpec())
_NAMED_DEFAULTS: Final = tuple(zip(_RARE_FIELDS, _RARE_DEFAULTS, strict=True))


def copy_job_spec(source: Any, target: Any) -> None:
    """Copy the fields of `JobSpec` to a new event, record or grant.

    It runs three times for each job, and a loop takes three times as long as assignments. So there is a loop
    only for the fields that most jobs do not use.
    """
    target.payload = source.payload
    target.tags = source.tags
    target.retry = source.retry
    target.trace_context = source.trace_context
    target.workflow_id = source.workflow_id
    target.schedule_id = source.schedule_id
    target.concurrency_key = source.concurrency_key
    if _read_rare_fields(source) != _RARE_DEFAULTS:
        for name, default in _NAMED_DEFAULTS:
            if (value := getattr(source, name)) is not default:
                setattr(target, name, value)


def traceparent_in(headers: Iterable[tuple[str, bytes]]) -> str | None:
    """The `trace_context` in the headers of a record. None without a valid one."""
    parent = (dict(headers).get("traceparent") or b"").decode("latin-1")
    return parent if TRACEPARENT.fullmatch(parent) else None


class SignalSpec(Message):
    """The signal that a job waits for. Without a key, it is the id of the job."""

    key: ControlKeyField | None = None
    timeout_seconds: Annotated[Micros, seconds(positive=True)] | None = None


class DebounceSpec(Message):
    """A job replaces the waiting one with its type and `key`, and is due after `quiet_seconds`.

    It is due at the latest `at_most_seconds` after the first of the changes that no run has begun with.
    """

    key: ControlKeyField
    quiet_seconds: Annotated[Micros, seconds()]
    at_most_seconds: Annotated[Micros, seconds()]

    def unique_key(self, wire_name: str) -> str:
        """It has the job type, so that no job replaces the change of another type."""
        return f"{wire_name}:{self.key}"


class JobSignal(SignalSpec):
    """The signal of a job, and its payload if it has come."""

    received_at: Instant | None = None
    payload: JsonBytes = NULL


class BatchCounts(Message):
    """Whether a batch takes members, how many it has, and how they first ended.

    `failed` counts DeadLettered and Quarantined members.
    """

    open: bool = True
    members: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0

    @property
    def ended(self) -> int:
        """The members that have ended."""
        return self.succeeded + self.failed + self.cancelled


class Progress(Message):
    """How far the running attempt of a job is."""

    done: Annotated[int, whole_number(0, MAX_EXACT_INTEGER)]
    total: Annotated[int, whole_number(0, MAX_EXACT_INTEGER)] | None = None
    message: Annotated[str, text().then(partial(cut_text, max_bytes=MAX_PROGRESS_BYTES))] | None = None


class ScheduleHeader(Message):
    """The first fields of `ScheduleRecord`."""

    schedule_id: ScheduleId
    queue: QueueName


class ScheduleSpec(Message):
    """The fields that `PutSchedule`, `SchedulePut` and `ScheduleRecord` have in common."""

    cron: str
    time_zone: str = "UTC"
    wire_name: str
    payload: JsonField = NULL
    tags: TagsField = NO_TAGS
    retry: RetryPolicy = DEFAULT_RETRY
    catch_up: CatchUp = CatchUp.SKIP
    no_overlap: bool = False
    priority: PriorityField = DEFAULT_PRIORITY
    expires_in: ExpiresInField | None = None
    cancel_at_deadline: bool = False
    concurrency_key: ControlKeyField | None = None
    order_key: ControlKeyField | None = None
    continue_on_failure: bool = False
