"""The front page: is anything wrong right now?"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidelog.clock import wall_clock
from tidelog.inspection.active_workers import all_active_workers
from tidelog.log.port import LogError
from tidelog.monitor.page import Page, Variables, page
from tidelog.monitor.pages.queues import busiest, chart_of
from tidelog.monitor.problems import problem_of
from tidelog_events.states import JobState
from tidelog_projections.errors import ProjectionError
from tidelog_projections.read import jobs, queues
from tidelog_projections.read.jobs import JobFilter, JobOrder
from tidelog_projections.tables import failures
from tidelog_projections.tables.failures import FailureState

if TYPE_CHECKING:
    from tidelog_events.instants import Instant
    from tidelog_projections.read.queues import QueueLoad

_MAX_QUEUES: Final = 10
_MAX_FAILURES: Final = 5
_MAX_RUNNING: Final = 5


async def _has_worker(page: Page) -> bool:
    """Whether any worker asks for jobs. Searches the log, so only for new installations."""
    log, topics = await page.connections.log(), page.connections.settings.topics
    return bool((await all_active_workers(log, topics)).all)


@page("/", "now.html")
async def now(page: Page) -> Variables:
    """Problems, the last hour, and what waits, runs and fails. Without Postgres, only the problems."""
    moment = wall_clock()
    try:
        projection = await page.connections.projection()
        has_jobs = await projection.read(queues.exist)
        has_worker = has_jobs or await _has_worker(page)
    except (LogError, ProjectionError) as error:
        return {"unavailable": problem_of(error).detail}
    running = JobFilter(states=(JobState.LEASED,), order=JobOrder.EARLIEST)
    return {
        "now": moment,
        "unavailable": None,
        "has_jobs": has_jobs,
        "has_worker": has_worker,
        "queues": _with_work(page, moment),
        "chart": chart_of(page, moment),
        "running": projection.read(jobs.page, running, limit=_MAX_RUNNING),
        "running_count": projection.read(jobs.count, running),
        "failures": projection.read(failures.groups, FailureState.DEAD_LETTERED, limit=_MAX_FAILURES),
    }


async def _with_work(page: Page, moment: Instant) -> list[QueueLoad]:
    """The queues that have due or running jobs."""
    found = (await busiest(page, moment)).loads
    return [queue for queue in found if queue.due.number or queue.depths[JobState.LEASED]][:_MAX_QUEUES]
