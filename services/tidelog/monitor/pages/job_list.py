"""Lists of jobs, with their filters and tabs."""

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from starlette.datastructures import QueryParams

from tidelog.client.errors import InvalidCommand
from tidelog.client.freshness import Writes
from tidelog.client.lists.bulk_actions import ACTIONS
from tidelog.client.lists.payload_search import payload_test
from tidelog.explain.bulk_warnings import WARNINGS
from tidelog.monitor.api.lists import job_filter
from tidelog.monitor.operations import scope_of
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.monitor.rendering.payloads import ShortArguments, shorten
from tidelog.monitor.security.access import Scope
from tidelog.monitor.security.error_texts import visible_error
from tidelog.monitor.security.gate import require
from tidelog.util.clock import wall_clock
from tidelog_events.instants import Instant
from tidelog_events.states import JobState
from tidelog_projections.read import jobs, payloads
from tidelog_projections.read.job_traits import JobTries, job_tries
from tidelog_projections.read.jobs import JobCount, JobFilter, JobOrder, JobPage, JobSummary, JobTab
from tidelog_projections.tables import failures

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from tidelog_events.identity import JobId
    from tidelog_postgres.connection import Connection
    from tidelog_projections.read.payloads import PayloadSearch

FILTERS: Final = {
    "queue": "queue",
    "wire_name": "type",
    "concurrency_key": "concurrency key",
    "tag": "tag",
    "any_tag": "one of the tags",
    "schedule_id": "schedule",
    "workflow_id": "workflow",
    "member_of": "batch",
    "worker_id": "worker",
    "failure_group": "reason",
    "state": "state",
    "since": "from",
    "until": "until",
}
"""The filters in the address, as the API has them, and what users call them."""

TABS: Final = {tab: tab.value.capitalize() for tab in JobTab} | {
    JobTab.WAITING: "Waiting for others",
    JobTab.FAILED: "Failures",
}
"""The label of each tab. The failures are the dead-lettered and the quarantined jobs."""


def read_filter(query: QueryParams) -> JobFilter:
    """The jobs that the query of an address selects. Raises `Problem`."""
    try:
        states = [JobState(name) for name in query.getlist("state")]
    except ValueError as error:
        raise Problem(422, f"The filter `state` is wrong: {error}.") from None
    others: dict[str, Any] = {name: query[name] for name in FILTERS if query.get(name)}
    tags = {name: [tag for tag in query.getlist(name) if tag] for name in ("tag", "any_tag")}
    return job_filter(**{**others, **tags, "state": states})


def selected(query: QueryParams, now: Instant) -> JobFilter:
    """The jobs that the filters and the tab in an address select. Raises `Problem`."""
    return read_tab(query).narrow(read_filter(query), now)


def read_tab(query: QueryParams) -> JobTab:
    """The tab in an address. A filter by state selects the tab "All", because others would override it."""
    is_known = query.get("tab") in list(JobTab) and not query.get("state")
    return JobTab(query["tab"]) if is_known else JobTab.ALL


async def filters_in_words(page: Page) -> dict[str, tuple[str, list[str]]]:
    """What to call each filter in the address, and its values."""
    query = page.request.query_params
    given = {name: list(filter(None, query.getlist(name))) for name in FILTERS}
    found = {name: (FILTERS[name], values) for name, values in given.items() if values}
    if "failure_group" in found:
        projection = await page.connections.tables(Writes.NONE)
        reason = await projection.read(failures.reason, query["failure_group"], query.get("queue") or None)
        reason = reason and visible_error(page.visit.access, reason, query.get("queue"))
        found["failure_group"] = "reason", [reason or query["failure_group"]]
    return found


async def arguments_of(page: Page, listed: list[JobSummary]) -> dict[JobId, ShortArguments]:
    """The arguments of the jobs whose payloads the user may see."""
    job_ids = [job.job_id for job in listed if page.allows(Scope.SENSITIVE, job.queue)]
    if not job_ids:
        return {}
    found = await (await page.connections.tables(Writes.NONE)).read(jobs.values, job_ids, ["payload"])
    return {job_id: shorten(values["payload"] or b"") for job_id, values in found.items()}


async def tries_of(page: Page, listed: list[JobSummary]) -> dict[JobId, JobTries]:
    """The tries of the jobs that have started."""
    return await (await page.connections.tables(Writes.NONE)).read(
        job_tries, [job.job_id for job in listed if job.attempt]
    )


class Listing(NamedTuple):
    """A page of jobs, with their arguments and tries."""

    found: JobPage | PayloadSearch
    arguments: dict[JobId, ShortArguments]
    tries: dict[JobId, JobTries]


async def with_arguments(page: Page, reading: Awaitable[JobPage | PayloadSearch]) -> Listing:
    """Read a page of jobs, and then their arguments."""
    found = await reading
    return Listing(found, await arguments_of(page, found.jobs), await tries_of(page, found.jobs))


async def _counts(
    connection: Connection, filters: JobFilter, tab: JobTab, now: Instant
) -> dict[JobTab, JobCount]:
    """How many jobs each tab has. Only the open one, if the filters make counting slow."""
    found = await jobs.tabs(connection, filters, now)
    return found or {tab: await jobs.count(connection, tab.narrow(filters, now))}


@page("/jobs", "jobs.html", has_queue_filter=True)
async def list_jobs(page: Page) -> Variables:
    """The jobs that match the filters and the search for `arguments`, in tabs."""
    query, now = page.request.query_params, wall_clock()
    tab, filters = read_tab(query), read_filter(query)
    shown = tab.narrow(filters, now)
    projection = await page.connections.tables(Writes.NONE)
    after = query.get("after") or None
    search, words = query.get("arguments", "").strip(), await filters_in_words(page)
    listing, refusal = None, None
    if search:
        require(page.request, Scope.SENSITIVE, has_queue_filter=True)  # or its hits would reveal payloads
        page.is_live = False  # it would search again each second
        try:
            test = payload_test(search)
        except InvalidCommand as error:  # the form stays, so that the user can shorten the search
            refusal = str(error)
        else:
            listing = with_arguments(page, projection.read(payloads.search, shown, test, after=after))
    else:
        listing = with_arguments(page, projection.read(jobs.page, shown, after=after))
    is_all = not search and replace(shown, order=JobOrder.LATEST) == JobFilter()
    states = frozenset(shown.states or JobState)
    return {
        "now": now,
        "tab": tab,
        "tabs": TABS,
        "warnings": WARNINGS,
        "counts": {} if search else projection.read(_counts, filters, tab, now),
        "filters": words,
        "search": search,
        "may_search": page.allows(Scope.SENSITIVE, shown.queue),
        "listing": listing,
        "refusal": refusal,
        "actions": [
            kind
            for kind, action in ACTIONS.items()
            if states & action.states and not is_all and page.allows(scope_of(action), shown.queue)
        ],
    }
