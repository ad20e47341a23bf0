"""Workers: who does the work, and who has disappeared?"""

from __future__ import annotations

from typing import Final

from tidelog.inspection.active_workers import WorkerStatus
from tidelog.monitor.pages.job_list import with_arguments
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.util.clock import wall_clock
from tidelog_events.identity import WorkerId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_projections.read import jobs
from tidelog_projections.read.jobs import JobFilter
from tidelog_projections.tables.workers import WorkerRow

_SILENT_SECONDS: Final = 30
"""Workers renew leases more often. With leases of over a minute, a healthy one may seem silent."""


def is_silent(worker: WorkerRow, now: Instant) -> bool:
    """Whether a worker holds jobs, but has probably died."""
    return worker.leases > 0 and now - worker.last_seen > _SILENT_SECONDS * SECOND


@page("/workers", "workers.html", interval=2.0)
async def list_workers(page: Page) -> Variables:
    """All workers of the last week."""
    return {"found": _by_trouble(page)}


async def _by_trouble(page: Page) -> list[tuple[WorkerStatus, bool]]:
    """All workers, and whether each is silent. Silent ones come first, then the active ones by name."""
    now = wall_clock()

    def order(worker: WorkerStatus) -> tuple[bool, bool, str]:
        # Only active workers have queues. They are sorted by name, so that rows do not change places.
        return not is_silent(worker, now), not worker.queues, worker.worker_id if worker.queues else ""

    return [
        (worker, is_silent(worker, now)) for worker in sorted(await page.connections.workers(), key=order)
    ]


@page("/workers/{worker_id:path}", "worker.html", interval=2.0)
async def worker(page: Page) -> Variables:
    """One worker and the jobs that it runs."""
    worker_id = WorkerId(page.request.path_params["worker_id"])
    found = next((each for each in await page.connections.workers() if each.worker_id == worker_id), None)
    if found is None:
        raise Problem(404, f"There is no worker {worker_id}. Silent ones are forgotten after a week.")
    running = JobFilter(worker_id=worker_id, states=(JobState.LEASED,))
    projection = await page.connections.projection()
    return {
        "worker": found,
        "is_silent": is_silent(found, wall_clock()),
        "running": with_arguments(page, projection.read(jobs.page, running)),
    }
