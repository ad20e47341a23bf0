"""Queues: is each one keeping up?"""

from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog.admin.limit_texts import limit_texts
from tidelog.client.building.checking import check_queue
from tidelog.client.freshness import Writes
from tidelog.monitor.pages.job_list import with_arguments
from tidelog.monitor.pages.keys import key_table
from tidelog.monitor.pages.queue_limits import LABELS, limit_fields
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.drawing import ActivityChart, activity_chart
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.monitor.security.access import Scope
from tidelog.util.clock import wall_clock
from tidelog_events.identity import partition_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_projections.read import audit, jobs, queues
from tidelog_projections.read.audit import AuditFilter
from tidelog_projections.read.jobs import JobCount, JobFilter, JobOrder
from tidelog_projections.read.queues import QueueLoad
from tidelog_projections.tables import statistics
from tidelog_projections.tables.fold import QueueRow
from tidelog_projections.tables.statistics import Histogram

if TYPE_CHECKING:
    from tidelog_events.identity import QueueName
    from tidelog_projections.read.queues import Busiest

_MAX_QUEUES: Final = 500
_COLUMNS: Final = 60
_MINUTE: Final = 60
_COLUMN_SECONDS: Final = {"hour": _MINUTE, "6 hours": 360, "24 hours": 1_440}
"""The seconds of each column, by the period that the chart shows."""


class Chart(NamedTuple):
    """A chart with the period that it shows, and the periods to choose from.

    Attributes:
        longest_wait: no job waited longer between its due time and its start, in seconds. None if not known.
    """

    shown: str
    choices: list[str]
    drawn: ActivityChart
    queue: QueueName | None
    longest_wait: float | None


def _column_seconds(page: Page) -> int:
    return _COLUMN_SECONDS.get(page.request.query_params.get("last", ""), _MINUTE)


def chart_start(page: Page, now: Instant) -> Instant:
    """When the first column of the page's chart begins."""
    column = _column_seconds(page) * SECOND
    return Instant(now - now % column - (_COLUMNS - 1) * column)


async def chart_of(page: Page, now: Instant, queue: QueueName | None = None) -> Chart:
    """What happened in the last hour, or in the period of the query parameter `last`."""
    shown = page.request.query_params.get("last", "")
    seconds, since = _column_seconds(page), chart_start(page, now)
    projection = await page.connections.tables(Writes.NONE)
    windows = await projection.read(
        statistics.activity,
        since=since,
        until=now,
        step=seconds,
        queue=queue,
        histograms=seconds == _MINUTE,  # reading them for a whole day is slow
    )
    drawn = activity_chart(windows, since=since, seconds=seconds, count=_COLUMNS)
    waits = Histogram(map(sum, zip(*(window.wait for window in windows if window.wait), strict=True)))
    return Chart(
        shown=shown if shown in _COLUMN_SECONDS else "hour",
        choices=list(_COLUMN_SECONDS),
        drawn=drawn,
        queue=queue,
        longest_wait=waits.percentile(1) if waits and not waits[-1] else None,
    )


async def busiest(page: Page, now: Instant) -> Busiest:
    """At most 500 queues that the user may see: first the one whose oldest due job has waited longest."""
    patterns = page.visit.access.grants.queues(Scope.VIEW)
    projection = await page.connections.tables(Writes.NONE)
    return await projection.read(queues.busiest, now, limit=_MAX_QUEUES, patterns=patterns)


@page("/queues", "queues.html", handler_checks_queues=True)
async def list_queues(page: Page) -> Variables:
    """The queues that the user may see, those in trouble first."""
    now = wall_clock()
    return {"now": now, "queues": busiest(page, now)}


async def _load_without_jobs(page: Page, name: QueueName) -> QueueLoad:
    """A queue that only its workers know so far. Raises `Problem` if it has none."""
    workers_of = await page.connections.workers_of_queues()
    if not workers_of(name):
        raise Problem(404, f"There is no queue {name}. It appears when its first job is enqueued.")
    settings = QueueRow(queue=name, partition=partition_of(name, page.connections.settings.partitions))
    depths = dict.fromkeys(JobState, 0)
    return QueueLoad(settings=settings, depths=depths, due=JobCount(0), oldest_due=None, enqueued=0, ended=0)


@page("/queues/{queue}", "queue.html")
async def queue(page: Page) -> Variables:
    """One queue: its settings and who changed them, its work and its last hour."""
    name, now = check_queue(page.request.path_params["queue"]), wall_clock()
    projection = await page.connections.tables(Writes.NONE)
    found = await projection.read(queues.loads, now, name)
    load = found[0] if found else await _load_without_jobs(page, name)
    running = JobFilter(queue=name, states=(JobState.LEASED,), order=JobOrder.EARLIEST)
    return {
        "now": now,
        "queue": load,
        "limits": limit_texts(load.settings),
        "limit_fields": limit_fields(load.settings.limits),
        "labels": LABELS,
        "chart": chart_of(page, now, name),
        "flagged": projection.read(audit.of_queues, [name], chart_start(page, now)),
        "running_now": with_arguments(page, projection.read(jobs.page, running, limit=20)),
        "keys": key_table(page, load, now),
        "changes": projection.read(audit.page, AuditFilter(target=name), limit=5),
    }
