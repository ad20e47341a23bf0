"""Schedules: did it run last night?"""

from tidelog.client.building.checking import check_schedule_id
from tidelog.client.freshness import Writes
from tidelog.monitor.api.reading import next_runs
from tidelog.monitor.pages.job_list import with_arguments
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog_events.identity import QueueName, queue_of
from tidelog_projections.read import jobs
from tidelog_projections.read.jobs import JobFilter
from tidelog_projections.tables import schedules
from tidelog_projections.tables.schedules import ScheduleFilter


@page("/schedules", "schedules.html", has_queue_filter=True, interval=5.0)
async def list_schedules(page: Page) -> Variables:
    """Schedules with their last runs. Those with a problem come first."""
    query = page.request.query_params
    search, queue = query.get("search", ""), query.get("queue") or None
    filters = ScheduleFilter(queue=None if queue is None else QueueName(queue), search=search)
    projection = await page.connections.tables(Writes.NONE)
    found = projection.read(schedules.page, filters, after=query.get("after") or None)
    return {"found": found, "search": search, "queue": queue}


@page("/schedules/{queue}/{name}", "schedule.html", interval=5.0)
async def schedule(page: Page) -> Variables:
    """One schedule: its definition, its next and its last runs."""
    path = page.request.path_params
    schedule_id = check_schedule_id(f"{path['queue']}/{path['name']}")
    projection = await page.connections.tables(Writes.NONE)
    found = await page.connections.find(queue_of(schedule_id), lambda tables: tables.schedule(schedule_id))
    if found is None:
        raise Problem(404, f"There is no schedule {schedule_id}. It may have been removed.")
    return {
        "schedule": found,
        "next_runs": next_runs(found, 10),
        "runs": with_arguments(page, projection.read(jobs.page, JobFilter(schedule_id=schedule_id))),
        "skips": projection.schedule_skips(schedule_id),
    }
