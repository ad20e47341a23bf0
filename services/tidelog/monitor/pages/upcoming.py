"""What will run next?"""

from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog.client.freshness import Writes
from tidelog.explain.why.answer import ReasonCode
from tidelog.explain.why.holds import HEADLINES, DueJob, holds
from tidelog.monitor.pages.job_list import arguments_of
from tidelog.monitor.pages.queues import busiest
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.util.clock import wall_clock
from tidelog_events.identity import JobId, Partition, QueueName
from tidelog_events.instants import SECOND, Instant
from tidelog_projections.read import jobs, queues, upcoming
from tidelog_projections.read.jobs import JobFilter, JobSummary, JobTab
from tidelog_projections.read.keys import key_loads
from tidelog_projections.tables.fold import QueueRow

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from tidelog.monitor.connections import WorkersOf
    from tidelog.monitor.rendering.payloads import ShortArguments
    from tidelog_postgres.connection import Connection
    from tidelog_projections.read.jobs import JobCount
    from tidelog_projections.read.keys import KeyLoad
    from tidelog_projections.read.queues import QueueLoad
    from tidelog_projections.read.upcoming import FutureRun, Later


_HOURS: Final = {"hour": 1, "12 hours": 12, "24 hours": 24, "7 days": 168}
"""The periods to choose from."""
_HOUR: Final = 3_600 * SECOND
_MAX_LATER: Final = 200
"""The page lists at most this many later jobs, and as many runs of schedules."""
_LASTING: Final = frozenset(
    {ReasonCode.JOB_PAUSED, ReasonCode.QUEUE_PAUSED, ReasonCode.KEY_PAUSED, ReasonCode.NO_WORKER}
)
"""The holds that would stop a job even in an idle queue."""


@page("/upcoming", "upcoming.html", has_queue_filter=True, interval=5.0)
async def list_upcoming(page: Page) -> Variables:
    """Due jobs in claim order, then later ones and the runs of schedules."""
    query, now = page.request.query_params, wall_clock()
    queue = QueueName(query["queue"]) if query.get("queue") else None
    period = query["next"] if query.get("next") in _HOURS else "24 hours"
    until = Instant(now + _HOURS[period] * _HOUR)
    projection = await page.connections.tables(Writes.NONE)
    workers_of = await page.connections.workers_of_queues()
    # The template calls `problem` and `reason` with an entry and `found`.
    return {
        "now": now,
        "queue": queue,
        "period": period,
        "periods": list(_HOURS),
        "choices": busiest(page, now),
        "found": _with_arguments(page, projection.read(_entries, now, until, queue)),
        "problem": partial(_later_problem, workers_of=workers_of, now=now),
        "reason": partial(_reason, workers_of=workers_of),
    }


class _Entries(NamedTuple):
    """What the page lists, how many jobs are due in all, and the queues and keys of the entries."""

    due: list[JobSummary]
    later: Later
    due_count: JobCount
    loads: dict[QueueName, QueueLoad]
    keys: dict[JobId, KeyLoad]
    arguments: dict[JobId, ShortArguments]


async def _entries(connection: Connection, now: Instant, until: Instant, queue: QueueName | None) -> _Entries:
    due = await upcoming.due(connection, now, queue=queue)
    later = await upcoming.later(connection, now, until, queue=queue, limit=_MAX_LATER)
    names = {job.queue for job in due} | {entry.queue for entry in later.entries}
    loads = {load.settings.queue: load for load in await queues.loads_of(connection, names, now)}
    counts = await jobs.tabs(connection, JobFilter(queue=queue), now)
    listed = [*due, *(entry for entry in later.entries if isinstance(entry, JobSummary))]
    keys = await key_loads(connection, [job.job_id for job in listed])
    return _Entries(due, later, counts[JobTab.DUE], loads, keys, {})


async def _with_arguments(page: Page, reading: Awaitable[_Entries]) -> _Entries:
    found = await reading
    later = [entry for entry in found.later.entries if isinstance(entry, JobSummary)]
    return found._replace(arguments=await arguments_of(page, found.due + later))


def _holds(entry: JobSummary | FutureRun, found: _Entries, workers_of: WorkersOf) -> list[ReasonCode]:
    """What would hold an entry back if it were due now."""
    load, workers = found.loads.get(entry.queue), workers_of(entry.queue)
    if load is None:  # the queue of a schedule that has not run yet
        return holds(
            DueJob(
                queue=QueueRow(queue=entry.queue, partition=Partition(0)),
                running=0,
                key=None,
                workers=workers,
            )
        )
    if isinstance(entry, JobSummary):
        return holds(DueJob.in_queue(load, found.keys.get(entry.job_id), workers, is_paused=entry.paused))
    return holds(DueJob.in_queue(load, None, workers))


def _later_problem(
    entry: JobSummary | FutureRun, found: _Entries, workers_of: WorkersOf, now: Instant
) -> str:
    """Why a later job will probably not start when it is due."""
    hold, load = _holds(entry, found, workers_of)[0], found.loads.get(entry.queue)
    if hold in _LASTING:
        return HEADLINES[hold]
    if load is not None and load.is_behind_at(entry.at, now):
        return f"The queue is behind by {load.due.of('job')}"
    return ""


def _reason(job: JobSummary, found: _Entries, workers_of: WorkersOf) -> str:
    """Why a due job does not run yet."""
    return HEADLINES[_holds(job, found, workers_of)[0]]
