"""Workers: who does the work, and who has disappeared?"""

from functools import partial

from tidelog.client.freshness import Writes
from tidelog.inspection.active_workers import ACTIVE_SECONDS, ActiveWorkers, WorkerStatus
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


def is_silent(worker: WorkerRow, now: Instant) -> bool:
    """Whether a worker holds jobs, but has probably died: it renews a lease after a third of its length."""
    if not worker.leases or worker.lease_expiry is None:
        return False
    return now - worker.last_seen > (worker.lease_expiry - worker.last_seen) / 2


def _is_gone(worker: WorkerStatus, active: ActiveWorkers) -> bool:
    """Whether a worker has neither run nor asked for a job in the last minute."""
    return (
        active.is_complete
        and not worker.queues
        and not worker.leases
        and wall_clock() - worker.last_seen > ACTIVE_SECONDS * SECOND
    )


@page("/workers", "workers.html", interval=2.0)
async def list_workers(page: Page) -> Variables:
    """All workers of the last week."""
    return {
        "found": _by_trouble(page),
        "is_gone": partial(_is_gone, active=await page.connections.active_workers()),
    }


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
    projection = await page.connections.tables(Writes.NONE)
    return {
        "worker": found,
        "is_silent": is_silent(found, wall_clock()),
        "is_gone": _is_gone(found, await page.connections.active_workers()),
        "running": with_arguments(page, projection.read(jobs.page, running)),
    }
