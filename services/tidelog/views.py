"""The JSON documents of queues, workers, observers, findings and jobs (docs/command-line.md).

`tidelog … --json` prints them, and the HTTP API returns them. Most are dataclasses, which orjson writes and
the API's OpenAPI describes. Jobs and schedules are dicts, so that payloads and outputs stay as they are in
the log, byte for byte.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, Self, TypeAlias, TypeVar

from tidelog.doctor.findings import Finding, Health, worst
from tidelog.inspection import Worker
from tidelog.observer.status import ObserverStatus
from tidelog_events.instants import Instant, format_instant
from tidelog_events.schedule_record import ScheduleSkip, ScheduleView
from tidelog_events.wire import WireObject, to_wire
from tidelog_projections.archive import ArchivedJob
from tidelog_projections.diagnostics import JobDiagnostics
from tidelog_projections.queries import ControlRequest, HistoryStep
from tidelog_projections.queues import QueueLoad
from tidelog_projections.statistics import Activity

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

    from tidelog.log.postgres.outbox import OutboxStatus

Time: TypeAlias = str
"""RFC 3339, in UTC."""

ViewT = TypeVar("ViewT", bound="DataclassInstance")


def _time(instant: Instant | None) -> Time | None:
    return None if instant is None else format_instant(instant)


def _view(cls: type[ViewT], row: object, **converted: Any) -> ViewT:
    """A view with the row's fields of the same names, except for the converted ones."""
    names = [field.name for field in fields(cls)]
    return cls(**{name: converted[name] if name in converted else getattr(row, name) for name in names})


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueView:
    """A queue with its settings, and how many jobs are in each state.

    `due` jobs could run now. It is exact below 5,000.
    """

    queue: str
    partition: int
    paused: bool
    paused_at: Time | None
    paused_by: str | None
    concurrency_limit: int | None
    key_limit: int | None
    rate_limit: int | None
    rate_window: float | None
    rate_burst: int | None
    updated_at: Time | None
    due: int
    oldest_due: Time | None
    depths: dict[str, int]

    @classmethod
    def of(cls, queue: QueueLoad) -> Self:
        """The view of a queue."""
        settings = queue.settings
        return _view(
            cls,
            settings,
            paused_at=_time(settings.paused_at),
            updated_at=_time(settings.updated_at),
            due=queue.due.number,
            oldest_due=_time(queue.oldest_due),
            depths={state.value: count for state, count in queue.depths.items()},
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ActivityView:
    """What happened to jobs within a window of time.

    The last four are in seconds: how long jobs waited after they were due, and ran. null: none did.
    """

    start: Time
    queue: str | None
    wire_name: str | None
    enqueued: int
    started: int
    succeeded: int
    failed: int
    expired: int
    dead_lettered: int
    quarantined: int
    cancelled: int
    wait_p50: float | None
    wait_p95: float | None
    run_p50: float | None
    run_p95: float | None

    @classmethod
    def of(cls, activity: Activity) -> Self:
        """The view of a window that was read with its histograms."""
        return _view(
            cls,
            activity,
            start=_time(activity.start),
            **{
                f"{name}_p{percent}": None if histogram is None else histogram.percentile(percent / 100)
                for name, histogram in (("wait", activity.wait), ("run", activity.run))
                for percent in (50, 95)
            },
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerView:
    """A worker: how many jobs it runs and may run, the queues that it serves, and how its attempts ended."""

    worker_id: str
    first_seen: Time
    last_seen: Time
    leases: int
    slots: int | None
    queues: list[str]
    succeeded: int
    failed: int
    expired: int
    lease_expiry: Time | None

    @classmethod
    def of(cls, worker: Worker) -> Self:
        """The view of a worker."""
        return _view(
            cls,
            worker,
            first_seen=_time(worker.first_seen),
            last_seen=_time(worker.last_seen),
            lease_expiry=_time(worker.lease_expiry),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ObserverPositionView:
    """Where an observer is in a partition. Without `in_log`, retention has deleted its next event."""

    partition: int
    next_offset: int | None
    lag_events: int
    oldest: Time | None
    in_log: bool
    failing: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ObserverView:
    """An observer: its lag and its dead letters."""

    observer: str
    processes: int
    lag_events: int
    lag_seconds: float
    dead_letters: int
    last_error: str | None
    positions: list[ObserverPositionView]

    @classmethod
    def of(cls, status: ObserverStatus, now: Instant) -> Self:
        """The view of an observer."""
        return cls(
            observer=status.observer_id,
            processes=status.members,
            lag_events=status.events,
            lag_seconds=round(status.lag_seconds(now), 3),
            dead_letters=status.dead_letters,
            last_error=status.last_error,
            positions=[
                _view(
                    ObserverPositionView,
                    position,
                    lag_events=position.events,
                    oldest=_time(position.oldest),
                    in_log=position.is_in_log,
                )
                for position in status.positions
            ],
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class OutboxView:
    """A database in which applications enqueue jobs, and what waits there to be forwarded."""

    address: str
    jobs: int | None
    oldest: Time | None
    error: str | None

    @classmethod
    def of(cls, status: OutboxStatus) -> Self:
        """The view of an outbox."""
        return _view(cls, status, oldest=_time(status.oldest))


@dataclass(frozen=True, slots=True, kw_only=True)
class DoctorView:
    """What `tidelog doctor` found. `health` is that of the worst finding."""

    health: Health
    findings: list[Finding]

    @classmethod
    def of(cls, findings: list[Finding]) -> Self:
        """The view of all findings."""
        return cls(health=worst(findings), findings=findings)


@dataclass(frozen=True, slots=True, kw_only=True)
class StepView:
    """A step in the history of a job: a row of `job_transitions` (contract section 10)."""

    job_id: str
    ordinal: int
    at: Time
    type: str
    state: str
    attempt: int
    worker_id: str | None
    actor: str | None
    due_time: Time | None
    lease_expiry: Time | None
    error: str | None
    failure_detail: str | None
    terminal_cause: str | None
    partition: int
    sequence: int

    @classmethod
    def of(cls, step: HistoryStep) -> Self:
        """The view of a step."""
        return _view(
            cls,
            step,
            at=_time(step.at),
            due_time=_time(step.due_time),
            lease_expiry=_time(step.lease_expiry),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class CancelRequestView:
    """A request to stop a running job."""

    at: Time
    actor: str | None
    partition: int
    sequence: int

    @classmethod
    def of(cls, request: ControlRequest) -> Self:
        """The view of a request."""
        return _view(cls, request, at=_time(request.at))


def job_view(found: JobDiagnostics) -> WireObject | None:
    """A JobRecord with parents, children and last error, or the archived one; None if there is neither."""
    if found.job is None:
        return None if found.archived is None else archived_job_view(found.archived)
    error = found.last_error
    return {
        **to_wire(found.job),
        "parents": [
            {"job_id": parent.job_id, "state": None if parent.state is None else parent.state.value}
            for parent in found.parents
        ],
        "children": found.children,
        "last_error": None
        if error is None
        else {"attempt": error.attempt, "at": _time(error.at), "error": error.error},
        "purged_at": None,
    }


def archived_job_view(job: ArchivedJob) -> WireObject:
    """The last JobRecord of a purged job, with the ids of its parents."""
    return {**to_wire(job.record), "parents": list(job.parents), "purged_at": _time(job.purged_at)}


def schedule_view(schedule: ScheduleView, skips: Sequence[ScheduleSkip]) -> WireObject:
    """A schedule with the ticks that it skipped."""
    ticks = [{"tick": _time(skip.tick), "at": _time(skip.at)} for skip in skips]
    return {**to_wire(schedule), "skips": ticks}
