"""The JSON documents of `tidelog … --json` and the HTTP API that differ from the rows they show.

A row needs no view to be printed: `tidelog_events.wire.encode` writes any dataclass, with its times. The
dataclasses here also name and describe their documents in the OpenAPI. Jobs and schedules are dicts, so that
payloads and outputs stay as they are in the log, byte for byte.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, Self, TypeAlias, TypeVar, cast

from tidelog.admin.doctor.findings import Finding, Health, worst
from tidelog.observer.status import ObserverStatus
from tidelog_events.instants import Instant, format_instant
from tidelog_events.jsontext import loads
from tidelog_events.schedule_record import ScheduleSkip, ScheduleView
from tidelog_events.wire import WireObject, encode, to_wire
from tidelog_projections.read.archive import ArchivedJob
from tidelog_projections.read.diagnostics import JobDiagnostics
from tidelog_projections.read.keys import KeyJobs
from tidelog_projections.read.queries import ControlRequest, TransitionRow
from tidelog_projections.read.queues import QueueLoad
from tidelog_projections.tables.statistics import Activity

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

Time: TypeAlias = str
"""RFC 3339, in UTC."""

ViewT = TypeVar("ViewT", bound="DataclassInstance")


def _view(cls: type[ViewT], row: object, **given: Any) -> ViewT:
    """A view with the given fields, and the row's fields of the same names for the rest."""
    values = {
        each.name: given[each.name] if each.name in given else getattr(row, each.name) for each in fields(cls)
    }
    return cls(
        **{name: format_instant(each) if isinstance(each, Instant) else each for name, each in values.items()}
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueView:
    """A queue with its settings, and how many jobs are in each state.

    `due` jobs could run now. It is exact below 5,000. The limits are those in effect. `declared` has those
    of the code, and `overrides` names those that an operator has set instead.
    """

    queue: str
    partition: int
    paused: bool
    paused_at: Time | None
    paused_by: str | None
    paused_until: Time | None
    concurrency_limit: int | None
    key_limit: int | None
    rate_limit: int | None
    rate_window: float | None
    rate_burst: int | None
    key_rate_limit: int | None
    key_rate_window: float | None
    key_rate_burst: int | None
    fair: bool
    declared: dict[str, int | bool | dict[str, int | float]]
    overrides: list[str]
    updated_at: Time | None
    due: int
    oldest_due: Time | None
    depths: dict[str, int]

    @classmethod
    def of(cls, queue: QueueLoad) -> Self:
        """The view of a queue."""
        depths = {state.value: count for state, count in queue.depths.items()}
        return _view(
            cls,
            queue.settings,
            declared=to_wire(queue.settings.declared),
            overrides=[name.value for name in queue.settings.overridden],
            due=queue.due.number,
            oldest_due=queue.oldest_due,
            depths=depths,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyPauseView:
    """A pause of a concurrency key. `queue` is `*` if it applies to all queues."""

    queue: str
    paused_at: Time | None
    paused_by: str | None
    paused_until: Time | None


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyView:
    """A concurrency key of a queue: its jobs that have not ended, and its own controls.

    `due` are those of the `waiting` jobs that wait only for a worker, a limit or a pause. Where `limit` or
    `rate` is null, that of the queue for each key applies.
    """

    key: str
    waiting: int
    due: int
    running: int
    oldest_due: Time | None
    pauses: list[KeyPauseView]
    limit: int | None
    rate: dict[str, int | float] | None
    weight: int
    set_at: Time | None
    set_by: str | None

    @classmethod
    def of(cls, jobs: KeyJobs) -> Self:
        """The view of a key."""
        load, own = jobs.load, jobs.load.own
        return _view(
            cls,
            jobs,
            key=load.key,
            running=load.running,
            pauses=[_view(KeyPauseView, each) for each in load.pauses],
            rate=own and own.rate and to_wire(own.rate),
            weight=1 if own is None else own.weight,
            **{name: getattr(own, name, None) for name in ("limit", "set_at", "set_by")},
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ActivityView:
    """What happened to jobs within a window of time.

    The last four fields say how many seconds jobs waited after they were due, and ran. They are null if no
    job did.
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
    dropped: int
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
            **{
                f"{name}_p{percent}": None if histogram is None else histogram.percentile(percent / 100)
                for name, histogram in (("wait", activity.wait), ("run", activity.run))
                for percent in (50, 95)
            },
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
                _view(ObserverPositionView, position, lag_events=position.events, in_log=position.is_in_log)
                for position in status.positions
            ],
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class DoctorView:
    """What `tidelog doctor` found. The worst finding determines `health`."""

    health: Health
    findings: list[Finding]

    @classmethod
    def of(cls, findings: list[Finding]) -> Self:
        """The view of all findings."""
        return cls(health=worst(findings), findings=findings)


def history_view(
    job_id: str, transitions: Sequence[TransitionRow], requests: Sequence[ControlRequest]
) -> WireObject:
    """The transitions of a job and the requests to stop it, as plain JSON values."""
    cancel_requests = [request._asdict() for request in requests]
    return cast(
        "WireObject",
        loads(encode({"job_id": job_id, "transitions": transitions, "cancel_requests": cancel_requests})),
    )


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
        else {"attempt": error.attempt, "at": format_instant(error.at), "error": error.error},
        "purged_at": None,
    }


def archived_job_view(job: ArchivedJob) -> WireObject:
    """The last JobRecord of a purged job, with the ids of its parents."""
    return {**to_wire(job.record), "parents": list(job.parents), "purged_at": format_instant(job.purged_at)}


def schedule_view(schedule: ScheduleView, skips: Sequence[ScheduleSkip]) -> WireObject:
    """A schedule with the ticks that it skipped."""
    ticks = [{"tick": format_instant(skip.tick), "at": format_instant(skip.at)} for skip in skips]
    return {**to_wire(schedule), "skips": ticks}
