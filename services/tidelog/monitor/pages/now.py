"""The front page: is anything wrong right now?"""

import shlex
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog.client.freshness import Writes
from tidelog.log.port import LogError
from tidelog.monitor.pages.job_list import with_arguments
from tidelog.monitor.pages.queues import busiest, chart_of, chart_start
from tidelog.monitor.problems import problem_of
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.util.clock import wall_clock
from tidelog_events.states import JobState
from tidelog_postgres.errors import ProjectionError, QueryTimeout
from tidelog_projections.read import audit, failing_steps, jobs, queues
from tidelog_projections.read.jobs import JobCount, JobFilter, JobOrder
from tidelog_projections.tables import failures
from tidelog_projections.tables.failures import FailureState

if TYPE_CHECKING:
    from tidelog_events.instants import Instant
    from tidelog_projections.read.audit import AuditEntry
    from tidelog_projections.read.queues import QueueLoad

_MAX_QUEUES: Final = 10
_MAX_MARKED: Final = 50
"""The chart marks the changes to this many queues, the busiest ones."""
_MAX_FAILURES: Final = 5
_MAX_RUNNING: Final = 5


async def _has_worker(page: Page) -> bool:
    """Whether any worker is known to be live."""
    roster = await page.connections.roster()
    return roster is not None and bool(roster.workers)


def _first_enqueue(page: Page) -> str | None:
    """A command that enqueues a job of the monitor's application. Capitals stand for its arguments."""
    application = page.connections.application
    definitions = [] if application is None else [each for each in application.registry if not each.source]
    if not definitions:
        return None
    first = definitions[0]
    words = ["tidelog", "enqueue", first.wire_name, "--queue", first.queue]
    required = [each.name for each in first.signature.parameters if each.default is each.empty]
    if required:
        words += ["--payload", "{" + ", ".join(f'"{name}": {name.upper()}' for name in required) + "}"]
    return shlex.join(words)


@page("/", "now.html")
async def now(page: Page) -> Variables:
    """Problems, the last hour, and what waits, runs and fails. Without Postgres, only the problems."""
    moment = wall_clock()
    try:
        projection = await page.connections.tables(Writes.NONE)
        has_jobs = await projection.read(queues.exist)
        has_worker = has_jobs or await _has_worker(page)
    except (LogError, ProjectionError) as error:
        return {"now": moment, "unavailable": problem_of(error).detail}
    running = JobFilter(states=(JobState.LEASED,), order=JobOrder.EARLIEST)
    return {
        "now": moment,
        "unavailable": None,
        "has_jobs": has_jobs,
        "has_worker": has_worker,
        "first_job": None if has_jobs else _first_enqueue(page),
        "work": _work(page, moment),
        "chart": chart_of(page, moment),
        "running": with_arguments(page, projection.read(jobs.page, running, limit=_MAX_RUNNING)),
        "counts": projection.read(jobs.count_by_state),
        "retrying": projection.read(failing_steps.retrying, _MAX_FAILURES),
        "failures": projection.read(
            failures.groups, FailureState.DEAD_LETTERED, limit=_MAX_FAILURES, by_count=True
        ),
    }


class _Work(NamedTuple):
    """The first queues with due or running jobs, the total of due jobs, and recent changes to queues."""

    queues: list[QueueLoad]
    due: JobCount
    changes: list[AuditEntry]


async def _work(page: Page, moment: Instant) -> _Work:
    loads, total = await busiest(page, moment)
    due = JobCount.total(queue.due for queue in loads)
    if total > len(loads) and loads[-1].due.number:  # the omitted queues may have due jobs too
        due = JobCount(due.number, is_exact=False)
    names = [queue.settings.queue for queue in loads[:_MAX_MARKED]]
    projection, changes = await page.connections.tables(Writes.NONE), []
    with suppress(QueryTimeout):  # the queues matter more than the flags in the chart
        changes = await projection.read(audit.of_queues, names, chart_start(page, moment))
    with_work = [queue for queue in loads if queue.due.number or queue.depths[JobState.LEASED]]
    return _Work(with_work[:_MAX_QUEUES], due, changes)
