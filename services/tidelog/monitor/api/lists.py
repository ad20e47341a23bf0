"""Lists of jobs, queues, schedules, failures, workflows and changes, and statistics."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from inspect import signature
from math import ceil
from typing import Annotated, Final, Literal, TypeAlias, TypeVar
from urllib.parse import quote, urlencode

from fastapi import Depends, Query, Request
from pydantic import Field
from starlette.responses import Response

from tidelog.admin.views import ActivityView, QueueView
from tidelog.client.building.checking import check_queue
from tidelog.client.errors import InvalidCommand
from tidelog.client.freshness import Writes
from tidelog.client.lists.bulk_actions import ACTIONS, RERUN, BulkAction, BulkResult
from tidelog.client.lists.job_query import read_filters
from tidelog.client.lists.payload_search import payload_test
from tidelog.client.rerun import MAX_GENERATION
from tidelog.core.state.limits import demand
from tidelog.monitor.api.common import (
    PATH_PATTERNS,
    V1,
    Queue,
    Viewer,
    connections_of,
    json_response,
    permitted,
    returns,
)
from tidelog.monitor.operations import scope_of
from tidelog.monitor.problems import Problem
from tidelog.monitor.security.access import Access, Scope
from tidelog.monitor.security.error_texts import visible_errors
from tidelog.monitor.security.gate import require, visit_of
from tidelog.util.clock import wall_clock
from tidelog_events.bounds import MAX_TAG_CHARS
from tidelog_events.identity import QueueName
from tidelog_events.instants import SECOND, Instant, NotAnInstant, parse_instant, to_datetime
from tidelog_events.limits import estimate_tokens
from tidelog_events.spellings import matching_tags
from tidelog_events.states import JobState
from tidelog_events.wire import to_wire
from tidelog_events.workflow_record import WorkflowRecord
from tidelog_postgres.paging import DEFAULT_PAGE, MAX_PAGE
from tidelog_projections.read import audit, jobs, payloads, queues, upcoming
from tidelog_projections.read.audit import AuditFilter, AuditPage
from tidelog_projections.read.jobs import JobFilter, JobOrder, JobPage, JobSummary
from tidelog_projections.read.queues import QueueLoad
from tidelog_projections.read.upcoming import FutureRun
from tidelog_projections.tables import failures, schedules, statistics
from tidelog_projections.tables.failures import FailureGroup, FailureState
from tidelog_projections.tables.schedules import ScheduleFilter, SchedulePage

_HOUR: Final = 3_600 * SECOND
_MAX_TAGS: Final = 500
_MAX_WINDOWS: Final = 2_000
T = TypeVar("T")

_MAX_WITH_VALUES: Final = 100
"""The most jobs with payloads and outputs in a response. Each may have 128 KB of them."""
_TIME: Final = {"format": "date-time"}

Limit: TypeAlias = Annotated[int, Query(ge=1, le=MAX_PAGE)]
After: TypeAlias = Annotated[
    str | None, Query(max_length=2_000, description="The `after` of the last page. Use the same filters.")
]
QueueFilter: TypeAlias = Annotated[str | None, Query(pattern=PATH_PATTERNS["queue"])]
Time: TypeAlias = Annotated[str | None, Query(max_length=50, json_schema_extra=_TIME)]


def _queue(name: str | None) -> QueueName | None:
    return None if name is None else check_queue(name)


def _instant(name: str, text: str | None) -> Instant | None:
    try:
        return None if text is None else parse_instant(text)
    except NotAnInstant as error:
        raise InvalidCommand(name, f"{name} is {error}") from None


def read_time(name: str, text: str | None) -> datetime | None:
    """The time in a query parameter. Raises `InvalidCommand`."""
    instant = _instant(name, text)
    return None if instant is None else to_datetime(instant)


def _visible(request: Request, rows: T) -> T:
    return visible_errors(visit_of(request).access, rows)


def _page_response(
    request: Request, page: JobPage | SchedulePage | AuditPage | Queues, content: object = None
) -> Response:
    """A page, with a link to the next one. `content` replaces the page itself."""
    return json_response(content or _visible(request, page), headers=next_page_link(request, page.after))


def next_page_link(request: Request, after: str | None) -> dict[str, str]:
    """The header with the address of the next page, if there is one."""
    if after is None:
        return {}
    query = [pair for pair in request.query_params.multi_items() if pair[0] != "after"]
    address = f"{quote(request.scope['path'])}?{urlencode([*query, ('after', after)])}"
    return {"Link": f'<{address}>; rel="next"'}


# --- Jobs


def _few(name: str, texts: list[str] | None) -> list[str] | None:
    """Each label and pair that a filter of tags stands for becomes a condition of the query."""
    if sum(len(matching_tags(text)) for text in texts or ()) > _MAX_TAGS:
        raise InvalidCommand(name, f"{name} matches more than {_MAX_TAGS} labels and pairs")
    return texts or None


_TagTexts: TypeAlias = list[Annotated[str, Field(max_length=2 * MAX_TAG_CHARS + 1)]] | None


def job_filter(
    state: Annotated[list[JobState] | None, Query(description="Can be repeated.")] = None,
    queue: QueueFilter = None,
    wire_name: str | None = None,
    concurrency_key: str | None = None,
    tag: Annotated[
        _TagTexts, Query(description="`label` or `key=value`. If it is repeated, jobs must have all of them.")
    ] = None,
    any_tag: Annotated[_TagTexts, Query(description="Like `tag`, but one of them is enough.")] = None,
    workflow_id: str | None = None,
    member_of: str | None = None,
    schedule_id: str | None = None,
    worker_id: str | None = None,
    failure_group: str | None = None,
    retrying: Annotated[bool, Query(description="Only jobs that wait for another attempt.")] = False,
    since: Annotated[
        Time, Query(description="Jobs that are due, were started or ended at this time or later.")
    ] = None,
    until: Annotated[Time, Query(description="Like `since`, but before this time.")] = None,
    order: JobOrder = JobOrder.LATEST,
) -> JobFilter:
    """The query parameters that select jobs."""
    return read_filters(
        states=state or (),
        queue=queue,
        wire_name=wire_name,
        concurrency_key=concurrency_key,
        tags=_few("tag", tag),
        any_tags=_few("any_tag", any_tag),
        workflow_id=workflow_id,
        member_of=member_of,
        schedule_id=schedule_id,
        worker_id=worker_id,
        failure_group=failure_group,
        retrying=retrying,
        since=read_time("since", since),
        until=read_time("until", until),
        order=order,
    )


def refuse_repeated_filters(request: Request, *others: str) -> None:
    """Raise `Problem` if a filter for one value has several. Only the last one would count."""
    for name in (*signature(job_filter).parameters, *others):
        if (
            name not in {"state", "tag", "any_tag", "order"}
            and len(set(request.query_params.getlist(name))) > 1
        ):
            raise Problem(422, f"The filter `{name}` has several values, so nothing was done. Give it one.")


@V1.get("/jobs", operation_id="jobs", responses=returns(JobPage))
async def list_jobs(
    request: Request,
    filters: Annotated[JobFilter, Depends(job_filter)],
    _access: Viewer,
    fields: Annotated[
        list[Literal["payload", "output"]] | None,
        Query(
            description="Adds payloads or outputs. Can be repeated. Needs the scope `sensitive`. A page then "
            f"has at most {_MAX_WITH_VALUES} jobs."
        ),
    ] = None,
    arguments: Annotated[
        str | None,
        Query(
            description="Text in the payload, or `name=value`. Needs the scope `sensitive`. A page searches "
            f"at most {payloads.MAX_JOBS:,} jobs, and finds no encrypted ones."
        ),
    ] = None,
    limit: Limit = DEFAULT_PAGE,
    after: After = None,
) -> Response:
    """Jobs that match all filters, without payloads and outputs.

    A page may have fewer jobs than `limit`, or none, although there are more. The last page is the one
    whose `after` is null.
    """
    if fields or arguments:
        require(request, Scope.SENSITIVE, has_queue_filter=True)
    if fields:
        limit = min(limit, _MAX_WITH_VALUES)
    projection = await connections_of(request).tables(Writes.NONE)
    page = await projection.page(
        filters, payload_test(arguments) if arguments else None, limit=limit, after=after
    )
    if not fields:
        return _page_response(request, page)
    missing = dict.fromkeys(fields)  # for jobs that were deleted since the first query
    found = await projection.read(jobs.values, [job.job_id for job in page.jobs], missing)
    listed = [to_wire(job) | found.get(job.job_id, missing) for job in _visible(request, page.jobs)]
    return _page_response(request, page, {"jobs": listed, "after": page.after})


def _no_options() -> Mapping[str, int]:
    return {}


def _order_options(
    oldest_first: Annotated[
        bool,
        Query(
            description="Begin with the oldest jobs. This keeps the order of an order key across requests."
        ),
    ] = False,
) -> Mapping[str, int]:
    return {"oldest_first": oldest_first}


def _rerun_options(
    order: Mapping[str, int] = Depends(_order_options),
    generation: Annotated[
        int, Query(ge=1, le=MAX_GENERATION, description="Each original job gets one copy with this number.")
    ] = 1,
) -> Mapping[str, int]:
    return {"generation": generation, **order}


def _declare_bulk(action: BulkAction) -> None:
    """Add the operation that applies an action to all jobs of a list."""

    scope = scope_of(action)
    read_options = (
        _rerun_options if action is RERUN else _order_options if action.joins_lines else _no_options
    )

    async def send(
        request: Request,
        filters: Annotated[JobFilter, Depends(job_filter)],
        access: Access = permitted(scope),
        options: Mapping[str, int] = Depends(read_options),
        limit: Annotated[int, Query(ge=1, le=1_000, description="The most jobs to look at.")] = 1_000,
        after: Annotated[  # it may contain a snapshot, which grows with the number of partitions
            str | None, Query(description="The `after` of the last page. Use the same filters.")
        ] = None,
        dry_run: Annotated[bool, Query(description="Only count the jobs.")] = False,
        snapshot: Annotated[
            str | None,
            Query(description="The `snapshot` of a dry run. Only the jobs that it counted are touched."),
        ] = None,
        bulk_id: Annotated[str | None, Query(pattern=r"^[A-Za-z0-9._-]{1,60}$")] = None,
    ) -> Response:
        refuse_repeated_filters(request)
        if replace(filters, order=JobOrder.LATEST) == JobFilter():
            raise Problem(422, "Name at least one filter. This would affect all jobs.")
        client = await connections_of(request).client()
        act = getattr(client.jobs(filters), action.name)
        done = await act(
            actor=access.actor,
            limit=limit,
            after=after,
            dry_run=dry_run,
            snapshot=snapshot,
            bulk_id=bulk_id,
            **options,
        )
        return json_response(done)

    V1.add_api_route(
        f"/bulk/{action.name}",
        send,
        methods=["POST"],
        operation_id=f"{action.name}_jobs",
        summary=f"{action.name.capitalize()} all jobs that match the filters",
        description="The result counts the jobs that were left out. To confirm the jobs first, send "
        "`dry_run`, and then the same filters with the `snapshot` of its result. While `after` is not null, "
        "repeat the request with it, and with the same filters, `snapshot` and `bulk_id`. Continue a dry run "
        "to its end too, each time with its newest `snapshot`. Otherwise the action covers only a part of "
        "the list, and a cancel may start the remaining jobs that wait for that part.",
        responses=returns(BulkResult),
    )


for _action in ACTIONS.values():
    _declare_bulk(_action)


@dataclass(frozen=True, slots=True)
class Upcoming:
    """What will run next.

    `due` jobs come in the order in which workers get them. `later` has jobs, and runs of schedules that have
    no job yet, by time: at most `limit` of each. If there are more, `has_more` is true: ask for an earlier
    `until` or a single queue.
    """

    due: list[JobSummary]
    later: list[JobSummary | FutureRun]
    has_more: bool


@V1.get("/upcoming", operation_id="upcoming", responses=returns(Upcoming))
async def list_upcoming(
    request: Request,
    _access: Viewer,
    queue: QueueFilter = None,
    until: Annotated[Time, Query(description="By default in 24 hours.")] = None,
    limit: Limit = DEFAULT_PAGE,
) -> Response:
    """What will run next."""
    projection, now, name = await connections_of(request).tables(Writes.NONE), wall_clock(), _queue(queue)
    end = _instant("until", until) or Instant(now + 24 * _HOUR)
    due = await projection.read(upcoming.due, now, queue=name, limit=limit)
    later = await projection.read(upcoming.later, now, end, queue=name, limit=limit)
    has_more = later.last_job is not None or later.last_run is not None
    return json_response(_visible(request, Upcoming(due, later.entries, has_more)))


@dataclass(frozen=True, slots=True)
class Failures:
    """Jobs that failed for the same reason, the last failure first."""

    failures: list[FailureGroup]


@V1.get("/failures", operation_id="failures", responses=returns(Failures))
async def list_failures(
    request: Request,
    _access: Viewer,
    state: FailureState = FailureState.DEAD_LETTERED,
    queue: QueueFilter = None,
    limit: Limit = DEFAULT_PAGE,
) -> Response:
    """Failures in groups. The jobs of a group have the same type, and failed for the same reason."""
    projection = await connections_of(request).tables(Writes.NONE)
    found = await projection.read(failures.groups, state, queue=_queue(queue), limit=limit)
    return json_response(Failures(_visible(request, found)))


# --- Queues


@dataclass(frozen=True, slots=True)
class Queues:
    """Queues by name, and where the next page begins. `after` is null on the last one."""

    queues: list[QueueView]
    after: str | None


@V1.get("/queues", operation_id="queues", responses=returns(Queues))
async def list_queues(
    request: Request,
    _access: Viewer,
    limit: Annotated[int | None, Query(ge=1, le=MAX_PAGE, description="By default all.")] = None,
    after: After = None,
) -> Response:
    """The queues that have jobs or settings, and how many jobs are in each state."""
    projection = await connections_of(request).tables(Writes.NONE)
    names = await projection.read(queues.listed, after=after or "", limit=limit and limit + 1)
    found = await projection.read(queues.loads_of, names[:limit])
    last = names[-2] if limit is not None and len(names) > limit else None
    return _page_response(request, Queues([QueueView.of(each) for each in found], last))


async def _load_of(request: Request, queue: str) -> QueueLoad:
    projection = await connections_of(request).tables(Writes.NONE)
    found = await projection.read(queues.loads, None, check_queue(queue))
    if not found:
        raise Problem(404, f"There is no queue {queue}. It exists when its first job is enqueued.")
    return found[0]


@V1.get("/queues/{queue}", operation_id="queue", responses=returns(QueueView))
async def one_queue(queue: Queue, request: Request, _access: Viewer) -> Response:
    """One queue."""
    return json_response(QueueView.of(await _load_of(request, queue)))


@dataclass(frozen=True, slots=True)
class Load:
    """How much work a queue has now.

    `demand` is the number of slots that it can use: running jobs, and due ones that its limits allow to
    run now. Scale workers by it. For a paused queue, only running jobs count.
    """

    demand: int
    due: int
    running: int
    oldest_due_seconds: float


@V1.get("/queues/{queue}/load", operation_id="load", responses=returns(Load))
async def load(queue: Queue, request: Request, _access: Viewer) -> Response:
    """How much work a queue has now, for autoscalers."""
    found, now = await _load_of(request, queue), wall_clock()
    settings, running = found.settings, found.depths[JobState.LEASED]
    projection = await connections_of(request).tables(Writes.NONE)
    key_tokens = estimate_tokens(settings.key_rate_limit, settings.key_rate_window, settings.key_rate_burst)
    slots = demand(
        running,
        await projection.read(queues.startable, settings.queue, now, settings.key_limit, key_tokens),
        paused=settings.paused,
        limit=settings.concurrency_limit,
        tokens=estimate_tokens(settings.rate_limit, settings.rate_window, settings.rate_burst),
    )
    oldest = 0.0 if found.oldest_due is None else max(now - found.oldest_due, 0) / SECOND
    return json_response(Load(slots, found.due.number, running, oldest))


# --- Schedules, workflows, changes and statistics


@V1.get("/schedules", operation_id="schedules", responses=returns(SchedulePage))
async def list_schedules(
    request: Request,
    _access: Viewer,
    queue: QueueFilter = None,
    search: Annotated[str, Query(max_length=300, description="A part of the id.")] = "",
    limit: Limit = DEFAULT_PAGE,
    after: After = None,
) -> Response:
    """Schedules with their last runs, by id. Broken ones and those whose last run is a failure come first."""
    projection = await connections_of(request).tables(Writes.NONE)
    filters = ScheduleFilter(queue=_queue(queue), search=search)
    return _page_response(request, await projection.read(schedules.page, filters, limit=limit, after=after))


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The jobs that were cancelled or asked to stop."""

    cancelled: list[str]


@V1.post(
    "/workflows/{workflow_id:tidelog_text}/cancel",
    operation_id="cancel_workflow",
    responses=returns(Cancelled),
)
async def cancel_workflow(
    workflow_id: str, request: Request, access: Access = permitted(Scope.CANCEL)
) -> Response:
    """Cancel all jobs of a workflow that have not ended."""
    client = await connections_of(request).client()
    return json_response(Cancelled(await client.cancel_workflow(workflow_id, actor=access.actor)))


@dataclass(frozen=True, slots=True)
class Repaired:
    """The jobs that were requeued, and the cancelled jobs that now wait for them again.

    `left` has the jobs that stay cancelled or failed, each with the reason.
    """

    requeued: list[str]
    revived: list[str]
    left: dict[str, str]


@V1.post(
    "/workflows/{workflow_id:tidelog_text}/repair",
    operation_id="repair_workflow",
    responses=returns(Repaired),
)
async def repair_workflow(
    workflow_id: str, request: Request, access: Access = permitted(Scope.REQUEUE)
) -> Response:
    """Requeue a workflow's dead-lettered and quarantined jobs, and revive the jobs that they cancelled."""
    client = await connections_of(request).client()
    repair = await client.repair_workflow(workflow_id, actor=access.actor)
    return json_response(Repaired(repair.requeued, repair.revived, dict(repair.left)))


# After the two above, because an id may contain slashes.
@V1.get("/workflows/{workflow_id:tidelog_text}", operation_id="workflow", responses=returns(WorkflowRecord))
async def workflow(workflow_id: str, request: Request, _access: Viewer) -> Response:
    """The jobs of a workflow, and how many are in each state."""
    found = await (await connections_of(request).client()).workflow(workflow_id)
    if found is None:
        raise Problem(404, f"There are no jobs of a workflow {workflow_id}.")
    return json_response(_visible(request, found))


@V1.get("/audit", operation_id="audit", responses=returns(AuditPage))
async def list_changes(
    request: Request,
    _access: Viewer,
    actor: str | None = None,
    target: Annotated[
        str | None, Query(description="A job, a queue, a schedule, or `data_key:NAME`.")
    ] = None,
    bulk: Annotated[str | None, Query(description="The `bulk_id` of an action on many jobs.")] = None,
    limit: Limit = DEFAULT_PAGE,
    after: After = None,
) -> Response:
    """Who changed what, the newest changes first."""
    projection = await connections_of(request).tables(Writes.NONE)
    filters = AuditFilter(actor=actor, target=target, bulk=bulk)
    return _page_response(request, await projection.read(audit.page, filters, limit=limit, after=after))


@dataclass(frozen=True, slots=True)
class Statistics:
    """The windows in which anything happened, by time."""

    windows: list[ActivityView]


@V1.get("/statistics", operation_id="statistics", responses=returns(Statistics))
async def activity(
    request: Request,
    _access: Viewer,
    since: Annotated[Time, Query(description="By default an hour before `until`.")] = None,
    until: Annotated[Time, Query(description="By default now.")] = None,
    step: Annotated[
        int | None,
        Query(
            ge=60,
            le=31 * 86_400,
            description="Seconds of each window. It is raised to keep to 2,000 windows.",
        ),
    ] = None,
    by: Annotated[
        list[Literal["queue", "wire_name"]] | None,
        Query(description="Split each window by this field. Can be repeated."),
    ] = None,
    queue: QueueFilter = None,
    wire_name: str | None = None,
) -> Response:
    """How many jobs were enqueued, started and ended, and how long they waited and ran."""
    end = _instant("until", until) or wall_clock()
    begin = _instant("since", since) or Instant(end - _HOUR)
    shortest = ceil((end - begin) / SECOND / _MAX_WINDOWS)
    projection = await connections_of(request).tables(Writes.NONE)
    found = await projection.read(
        statistics.activity,
        since=begin,
        until=end,
        step=None if step is None else max(step, shortest),
        by=by or (),
        queue=_queue(queue),
        wire_name=wire_name,
        histograms=True,
    )
    return json_response(Statistics([ActivityView.of(window) for window in found]))
