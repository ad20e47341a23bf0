"""What the API shows of single jobs, and of queues, schedules, workers, observers and the installation."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Annotated, NamedTuple, TypeVar

from fastapi import Query, Request
from starlette.responses import Response

from tidelog.admin.doctor.engines import PartitionStatus
from tidelog.admin.views import DoctorView, ObserverView, Time, history_view, job_view, schedule_view
from tidelog.client.building.checking import check_job_id, check_schedule_id
from tidelog.client.errors import WaitTimeout
from tidelog.client.freshness import Writes
from tidelog.inspection.roster import WorkerStatus
from tidelog.monitor.api.common import (
    V1,
    Key,
    Name,
    Queue,
    Viewer,
    connections_of,
    describes,
    json_response,
    permitted,
    returns,
)
from tidelog.monitor.operations import redrive_dead_letters
from tidelog.monitor.problems import Problem, no_such_job
from tidelog.monitor.security.access import Access, Scope
from tidelog.monitor.security.error_texts import visible_errors
from tidelog.monitor.security.visible import ask_timeline_as, ask_why_as, may_view, visible
from tidelog.monitor.streams import MAX_POLL_SECONDS, long_poll
from tidelog.observer.status import observer_statuses
from tidelog.util.clock import wall_clock
from tidelog_events.identity import JobId, queue_of
from tidelog_events.instants import Instant, format_instant
from tidelog_events.jsontext import Json
from tidelog_events.record import JobRecord, is_replaced_change
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.steps import StepRecord
from tidelog_events.wire import to_wire
from tidelog_projections.projection import Projection
from tidelog_projections.read import queries
from tidelog_projections.read.queries import ControlRequest, RelatedJob, TransitionRow
from tidelog_projections.read.upcoming import ticks_from

T = TypeVar("T")

# --- One job


async def _found(request: Request, job_id: JobId, lookup: Callable[[Projection], Awaitable[T | None]]) -> T:
    """Look something of a job up. Raises `Problem` if the job does not exist."""
    if (found := await connections_of(request).find(job_id, lookup)) is None:
        raise no_such_job(job_id)
    return found


async def _record(request: Request, job_id: JobId) -> JobRecord:
    return await _found(request, job_id, lambda tables: tables.job(job_id))


async def _wait_for_end(request: Request, job_id: JobId, seconds: int) -> None:
    client = await connections_of(request).client()
    with suppress(WaitTimeout):
        await client.wait(job_id, seconds)


class _ShownJob(NamedTuple):
    view: dict[str, Json]
    is_result: bool
    """Whether the job has ended, and no other job runs in its place."""


async def _shown(request: Request, job_id: JobId) -> _ShownJob:
    async def read(tables: Projection) -> _ShownJob | None:
        found = await tables.diagnose(job_id, with_steps=False)
        if (view := job_view(found)) is None:
            return None
        record = found.job  # None for an archived job
        return _ShownJob(
            view, record is None or (record.state.is_terminal and not is_replaced_change(record))
        )

    return await _found(request, job_id, read)


@V1.get("/jobs/{queue}/{key}", operation_id="job", responses=returns(JobRecord))
async def job(
    queue: Queue,
    key: Key,
    request: Request,
    access: Viewer,
    wait: Annotated[
        int, Query(ge=0, le=MAX_POLL_SECONDS, description="Wait up to so many seconds for the job to end.")
    ] = 0,
) -> Response:
    """A job. With `wait`, its result.

    Its record, with `parents`, `children`, `last_error` and `purged_at`. The ETag is its `version`. Without
    the scope `sensitive`, payload and output are null, and `hidden` has their sizes in bytes. Errors
    then have only their first line. With `wait`, a debounce's replaced change gives the job that covers it.
    """
    job_id = check_job_id(f"{queue}/{key}")
    view, is_result = await _shown(request, job_id)
    if wait and not is_result:
        await long_poll(request, _wait_for_end(request, job_id, wait))
        tables = await connections_of(request).tables(Writes.NONE)
        view, _ = await _shown(request, await tables.covering_job(job_id) or job_id)
    return json_response(visible(access, view, queue), headers={"ETag": f'"{view["version"]}"'})


@describes(TransitionRow)
class StepView:
    """A transition in the history of a job: a row of `job_transitions` (docs/postgres.md)."""


@describes(ControlRequest)
class CancelRequestView:
    """A request to stop a running job."""


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """The newest 64 transitions of a job, and the newest 64 requests to stop it."""

    job_id: str
    transitions: list[StepView]
    cancel_requests: list[CancelRequestView]


@V1.get("/jobs/{queue}/{key}/history", operation_id="history", responses=returns(History))
async def history(queue: Queue, key: Key, request: Request, access: Viewer) -> Response:
    """What happened to a job. Failure details need the scope `sensitive`."""
    job_id = check_job_id(f"{queue}/{key}")
    projection = await connections_of(request).tables(Writes.NONE)
    if not (found := await projection.history(job_id)):
        await _record(request, job_id)
        found = await projection.history(job_id)
    view = history_view(job_id, found, await projection.cancel_requests(job_id))
    return json_response(
        {**view, "transitions": [visible(access, each, queue) for each in view["transitions"]]}
    )


@dataclass(frozen=True, slots=True)
class RecordedSteps:
    """The steps, sleeps and signals of a job, in the order of recording."""

    job_id: str
    steps: list[StepRecord]


@V1.get("/jobs/{queue}/{key}/steps", operation_id="steps", responses=returns(RecordedSteps))
async def recorded_steps(queue: Queue, key: Key, request: Request, access: Viewer) -> Response:
    """What the handler of a job has recorded. The values need the scope `sensitive`."""
    job_id = check_job_id(f"{queue}/{key}")
    projection = await connections_of(request).tables(Writes.NONE)
    if not (found := await projection.steps(job_id)):
        await _record(request, job_id)
        found = await projection.steps(job_id)
    return json_response(
        {"job_id": job_id, "steps": [visible(access, to_wire(each), queue) for each in found]}
    )


@V1.get("/jobs/{queue}/{key}/why", operation_id="why", responses=returns())
async def why(queue: Queue, key: Key, request: Request, access: Viewer) -> Response:
    """Why a job is not running: the reasons, the most important first."""
    job_id = check_job_id(f"{queue}/{key}")
    return json_response(await ask_why_as(access, connections_of(request), job_id))


@V1.get("/jobs/{queue}/{key}/timeline", operation_id="timeline", responses=returns())
async def timeline(queue: Queue, key: Key, request: Request, access: Viewer) -> Response:
    """Why a job was late or slow: where its time went before its first start, and after it."""
    job_id = check_job_id(f"{queue}/{key}")
    found = await ask_timeline_as(access, connections_of(request), job_id)
    if found is None:
        raise no_such_job(job_id)
    return json_response(found.to_json())


@dataclass(frozen=True, slots=True)
class Related:
    """The parents of a job, and at most 100 jobs that name it as a parent. Deleted jobs have no state."""

    parents: list[RelatedJob]
    children: list[RelatedJob]


@V1.get("/jobs/{queue}/{key}/graph", operation_id="graph", responses=returns(Related))
async def graph(queue: Queue, key: Key, request: Request, access: Viewer) -> Response:
    """The jobs that a job waits for, and those that wait for it."""
    job_id = check_job_id(f"{queue}/{key}")
    projection = await connections_of(request).tables(Writes.NONE)
    await _record(request, job_id)
    found = [await projection.read(query, job_id) for query in (queries.parents, queries.children)]
    related = Related(*([job for job in jobs if may_view(access, job.job_id)] for jobs in found))
    return json_response(visible_errors(access, related))


async def _value_of(request: Request, queue: str, key: str, name: str) -> Response:
    job_id = check_job_id(f"{queue}/{key}")
    record = await _record(request, job_id)
    return Response(
        await connections_of(request).codec.load(getattr(record, name)), media_type="application/json"
    )


@V1.get("/jobs/{queue}/{key}/payload", operation_id="payload", responses=returns())
async def payload(
    queue: Queue, key: Key, request: Request, _access: Access = permitted(Scope.VIEW, Scope.SENSITIVE)
) -> Response:
    """The payload of a job, exactly as it is stored."""
    return await _value_of(request, queue, key, "payload")


@V1.get("/jobs/{queue}/{key}/output", operation_id="output", responses=returns())
async def output(
    queue: Queue, key: Key, request: Request, _access: Access = permitted(Scope.VIEW, Scope.SENSITIVE)
) -> Response:
    """The output of a job, exactly as it is stored; null if it has not succeeded."""
    return await _value_of(request, queue, key, "output")


# --- Schedules


async def _schedule(request: Request, queue: str, name: str) -> ScheduleView:
    schedule_id = check_schedule_id(f"{queue}/{name}")
    found = await connections_of(request).find(
        queue_of(schedule_id), lambda tables: tables.schedule(schedule_id)
    )
    if found is None:
        raise Problem(404, f"There is no schedule {schedule_id}.", result="ScheduleNotFound")
    return found


@V1.get("/schedules/{queue}/{name}", operation_id="schedule", responses=returns())
async def schedule(queue: Queue, name: Name, request: Request, access: Viewer) -> Response:
    """A schedule, with the newest 64 ticks that it skipped."""
    found = await _schedule(request, queue, name)
    skips = await (await connections_of(request).tables(Writes.NONE)).schedule_skips(found.schedule_id)
    return json_response(visible(access, schedule_view(found, skips), queue))


@dataclass(frozen=True, slots=True)
class Ticks:
    """The next times at which a schedule is due."""

    next: list[Time]


@V1.get("/schedules/{queue}/{name}/next", operation_id="next_ticks", responses=returns(Ticks))
async def next_ticks(
    queue: Queue, name: Name, request: Request, _access: Viewer, n: Annotated[int, Query(ge=1, le=100)] = 10
) -> Response:
    """The next times at which a schedule is due."""
    runs = next_runs(await _schedule(request, queue, name), n)
    return json_response(Ticks([format_instant(at) for at in runs]))


def next_runs(schedule: ScheduleView, number: int) -> list[Instant]:
    """The next times at which a schedule is due. There are none while it is paused."""
    if schedule.paused:
        return []
    return list(islice(ticks_from(schedule.cron, schedule.time_zone, schedule.next_due), number))


# --- Workers, observers and the installation


@describes(WorkerStatus)
class WorkerView:
    """A worker: how many jobs it runs and may run, the queues that it serves, and how its attempts ended."""


@dataclass(frozen=True, slots=True)
class Workers:
    """All workers of the last week."""

    workers: list[WorkerView]


@V1.get("/workers", operation_id="workers", responses=returns(Workers))
async def workers(request: Request, _access: Viewer) -> Response:
    """All workers of the last week, the most recently seen first."""
    found = await connections_of(request).workers()
    return json_response({"workers": found})


@dataclass(frozen=True, slots=True)
class Observers:
    """All observers."""

    observers: list[ObserverView]


@V1.get("/observers", operation_id="observers", responses=returns(Observers))
async def observers(request: Request, access: Viewer) -> Response:
    """All observers that have run, with their lag and their dead letters."""
    connections = connections_of(request)
    found = await observer_statuses(await connections.log(), connections.settings.topics)
    now = wall_clock()
    return json_response(
        Observers([ObserverView.of(status, now) for status in visible_errors(access, found)])
    )


@dataclass(frozen=True, slots=True)
class Redriven:
    """How many dead letters will be delivered again."""

    observer: str
    dead_letters: int
    result: str = "Ok"


@V1.post("/observers/{observer}/redrive", operation_id="redrive", responses=returns(Redriven))
async def redrive(
    observer: str,
    request: Request,
    access: Access = permitted(Scope.OBSERVERS),
    limit: Annotated[int | None, Query(ge=1)] = None,
) -> Response:
    """Deliver an observer's dead letters again, the oldest first."""
    count = await redrive_dead_letters(connections_of(request), access, observer, limit)
    return json_response(Redriven(observer, count))


@V1.get("/problems", operation_id="problems", responses=returns(DoctorView))
async def problems(request: Request, access: Viewer) -> Response:
    """What `tidelog doctor` finds. At most ten seconds old."""
    return json_response(DoctorView.of(visible_errors(access, await connections_of(request).findings())))


@dataclass(frozen=True, slots=True)
class Partitions:
    """All partitions of the log, by number."""

    partitions: list[PartitionStatus]


@V1.get("/partitions", operation_id="partitions", responses=returns(Partitions))
async def partitions(request: Request, _access: Viewer) -> Response:
    """Which engine and projector serve each partition, and how many commands wait there."""
    return json_response(Partitions(await connections_of(request).partitions()))


@dataclass(frozen=True, slots=True)
class Me:
    """The user of a request."""

    name: str
    actor: str
    scopes: str


@V1.get("/me", operation_id="me", responses=returns(Me))
async def me(access: Access = permitted()) -> Response:
    """Who you are, and what you may do."""
    return json_response(Me(access.name, access.actor, str(access.grants)))
