"""What will run next?"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog.monitor.pages.job_list import arguments_of
from tidelog.monitor.pages.queues import busiest
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.util.clock import wall_clock
from tidelog_events.identity import JobId, QueueName
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_projections.read import jobs, queues, upcoming
from tidelog_projections.read.jobs import JobFilter, JobSummary, JobTab

if TYPE_CHECKING:
    from collections.abc import Awaitable, Mapping

    from tidelog.inspection.active_workers import ActiveWorkers
    from tidelog.monitor.rendering.payloads import ShortArguments
    from tidelog_postgres.connection import Connection
    from tidelog_projections.read.jobs import JobCount
    from tidelog_projections.read.queues import QueueLoad
    from tidelog_projections.read.upcoming import FutureRun, Later


_HOURS: Final = {"hour": 1, "12 hours": 12, "24 hours": 24, "7 days": 168}
"""The periods to choose from."""
_HOUR: Final = 3_600 * SECOND
_MAX_LATER: Final = 200
"""The page lists at most this many later jobs, and as many runs of schedules."""


@page("/upcoming", "upcoming.html", has_queue_filter=True, interval=5.0)
async def list_upcoming(page: Page) -> Variables:
    """Due jobs in claim order, then later ones and the runs of schedules."""
    query, now = page.request.query_params, wall_clock()
    queue = QueueName(query["queue"]) if query.get("queue") else None
    period = query["next"] if query.get("next") in _HOURS else "24 hours"
    until = Instant(now + _HOURS[period] * _HOUR)
    projection = await page.connections.projection()
    workers = await page.connections.active_workers()
    # The template calls `problem` and `reason` with a job and the `loads` of `found`.
    return {
        "now": now,
        "queue": queue,
        "period": period,
        "periods": list(_HOURS),
        "choices": busiest(page, now),
        "found": _with_arguments(page, projection.read(_entries, now, until, queue)),
        "problem": partial(_later_problem, workers=workers, now=now),
        "reason": partial(_reason, workers=workers),
    }


class _Entries(NamedTuple):
    """What the page lists, how many jobs are due in all, and the queues of the entries."""

    due: list[JobSummary]
    later: Later
    due_count: JobCount
    loads: dict[QueueName, QueueLoad]
    arguments: dict[JobId, ShortArguments]


async def _entries(connection: Connection, now: Instant, until: Instant, queue: QueueName | None) -> _Entries:
    due = await upcoming.due(connection, now, queue=queue)
    later = await upcoming.later(connection, now, until, queue=queue, limit=_MAX_LATER)
    names = {job.queue for job in due} | {entry.queue for entry in later.entries}
    loads = {load.settings.queue: load for load in await queues.loads_of(connection, names, now)}
    counts = await jobs.tabs(connection, JobFilter(queue=queue), now)
    return _Entries(due, later, counts[JobTab.DUE], loads, {})


async def _with_arguments(page: Page, reading: Awaitable[_Entries]) -> _Entries:
    found = await reading
    later = [entry for entry in found.later.entries if isinstance(entry, JobSummary)]
    return found._replace(arguments=await arguments_of(page, found.due + later))


def _problem(
    entry: JobSummary | FutureRun, loads: Mapping[QueueName, QueueLoad], workers: ActiveWorkers
) -> str:
    """Why a job could not start even if its queue were idle. Empty if it could."""
    if isinstance(entry, JobSummary) and entry.paused:
        return "The job is paused"
    if entry.queue in loads and loads[entry.queue].settings.paused:
        return "The queue is paused"
    return "No worker serves the queue" if workers.is_complete and not workers.serve(entry.queue) else ""


def _later_problem(
    entry: JobSummary | FutureRun, loads: Mapping[QueueName, QueueLoad], workers: ActiveWorkers, now: Instant
) -> str:
    """Why a later job will probably not start when it is due."""
    problem, load = _problem(entry, loads, workers), loads.get(entry.queue)
    if problem or load is None or not load.is_behind_at(entry.at, now):
        return problem
    return f"The queue is behind by {load.due.of('job')}"


def _reason(job: JobSummary, loads: Mapping[QueueName, QueueLoad], workers: ActiveWorkers) -> str:
    """Why a due job does not run yet."""
    if problem := _problem(job, loads, workers):
        return problem
    load = loads.get(job.queue)
    limit = None if load is None else load.settings.concurrency_limit
    if load is not None and limit is not None and load.depths[JobState.LEASED] >= limit:
        return f"The queue runs {limit} at once"
    return "Waits for a free worker"
