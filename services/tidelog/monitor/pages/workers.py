"""Workers: who does the work, with which code, and who has disappeared?"""

from collections import Counter

from tidelog.client.freshness import Writes
from tidelog.inspection.roster import WorkerStatus
from tidelog.monitor.pages.job_list import with_arguments
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.util.clock import wall_clock
from tidelog_events.identity import WorkerId
from tidelog_events.instants import Instant
from tidelog_events.states import JobState
from tidelog_projections.read import jobs
from tidelog_projections.read.jobs import JobFilter
from tidelog_projections.tables.workers import WorkerRow


def is_silent(worker: WorkerRow, now: Instant) -> bool:
    """Whether a worker holds jobs, but has probably died: it renews a lease after a third of its length."""
    if not worker.leases or worker.lease_expiry is None:
        return False
    return now - worker.last_seen > (worker.lease_expiry - worker.last_seen) / 2


@page("/workers", "workers.html", interval=2.0)
async def list_workers(page: Page) -> Variables:
    """All workers of the last week."""
    return {"found": _by_trouble(page), "count_by_code": _count_by_code}


async def _by_trouble(page: Page) -> list[tuple[WorkerStatus, bool]]:
    """All workers, and whether each is silent. Silent and resting ones come first, then live ones by name."""
    now = wall_clock()

    def order(worker: WorkerStatus) -> tuple[bool, bool, bool, str]:
        name = worker.worker_id if worker.is_live else ""  # so that their rows do not change places
        return not is_silent(worker, now), not worker.rests, not worker.is_live, name

    return [
        (worker, is_silent(worker, now)) for worker in sorted(await page.connections.workers(), key=order)
    ]


def _count_by_code(found: list[tuple[WorkerStatus, bool]]) -> list[tuple[tuple[str, str], int]]:
    """How many live workers have each application and digest. During a deploy, an application has two."""
    live = [worker for worker, _ in found if worker.is_live]
    return sorted(Counter((each.application_name, each.short_digest) for each in live if each.digest).items())


@page("/workers/{worker_id:path}", "worker.html", interval=2.0)
async def worker(page: Page) -> Variables:
    """One worker and the jobs that it runs."""
    worker_id = WorkerId(page.request.path_params["worker_id"])
    found = next((each for each in await page.connections.workers() if each.worker_id == worker_id), None)
    if found is None:
        raise Problem(404, f"There is no worker {worker_id}. Former ones are forgotten after a week.")
    running = JobFilter(worker_id=worker_id, states=(JobState.LEASED,))
    projection = await page.connections.tables(Writes.NONE)
    return {
        "worker": found,
        "is_silent": is_silent(found, wall_clock()),
        "running": with_arguments(page, projection.read(jobs.page, running)),
    }
