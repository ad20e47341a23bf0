"""What will run next: `due` jobs in the order in which workers get them, then `later` ones."""

from dataclasses import dataclass, replace
from heapq import merge
from itertools import islice, pairwise
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.bounds import MAX_PRIORITY
from tidelog_events.cron import Cron, NotACron, UnknownZone, read_cron
from tidelog_events.identity import QueueName, ScheduleId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.specs import PRIORITY_STEP
from tidelog_events.states import STATE_ORDINALS, JobState
from tidelog_postgres.paging import DEFAULT_PAGE, check_limit
from tidelog_postgres.statements import storable
from tidelog_projections.read import jobs
from tidelog_projections.read.jobs import (
    SUMMARY_COLUMNS,
    SUMMARY_TAGS,
    JobFilter,
    JobSummary,
    JobTab,
    read_summary,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    import asyncpg

    from tidelog_postgres.connection import Connection


_MAX_RUNS: Final = 10
_WEEK: Final = 7 * 24 * 3_600 * SECOND


@dataclass(frozen=True, slots=True, kw_only=True)
class FutureRun:
    """A run of a schedule. If a schedule has more than ten in the period, only the first is listed.

    Attributes:
        cron: the expression for the runs that are not listed. None if all are.
        time_zone: the schedule's time zone.
        interval_seconds: the time between these runs. None if it varies.
    """

    at: Instant
    schedule_id: ScheduleId
    queue: QueueName
    wire_name: str
    time_zone: str
    cron: str | None = None
    interval_seconds: float | None = None


class Later(NamedTuple):
    """What will run in a period, by time.

    Attributes:
        last_job: the last job in `entries` if there was no space for later ones. Otherwise None.
        last_run: the last run of a schedule in `entries`, under the same condition.
    """

    entries: list[JobSummary | FutureRun]
    last_job: JobSummary | None
    last_run: FutureRun | None


# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

CLAIM_STEP: Final = f"interval '{PRIORITY_STEP // SECOND} seconds'"
"""Each level of priority counts as if the job had been due this much earlier."""
# One query for each priority, because the index has the claim order only within a priority.
_BY_PRIORITY: Final = " UNION ALL ".join(
    f"(SELECT {SUMMARY_COLUMNS} FROM tidelog.jobs j"
    f" WHERE queue = $1 AND state_ordinal = {STATE_ORDINALS[JobState.SCHEDULED]} AND priority = {priority}"
    " AND due_time <= $2 ORDER BY due_time, enqueue_sequence LIMIT $3)"
    for priority in range(MAX_PRIORITY + 1)
)
_DUE: Final = (
    f"SELECT found.*, {SUMMARY_TAGS} FROM ({_BY_PRIORITY}) AS found"
    f" ORDER BY due_time - priority * {CLAIM_STEP}, enqueue_sequence LIMIT $3"
)
_SCHEDULES: Final = (
    "SELECT schedule_id, queue, wire_name, cron, time_zone, next_due FROM tidelog.schedules"
    " WHERE next_due < $3 AND NOT paused AND ($1::text IS NULL OR queue = $1)"
    " ORDER BY next_due, schedule_id LIMIT $2"
)


async def due(
    connection: Connection, now: Instant, *, queue: QueueName | None = None, limit: int = DEFAULT_PAGE
) -> list[JobSummary]:
    """The jobs that are due, in the order of claims. Without `queue`, those of all queues, longest due first.

    Paused jobs, and those that wait for a limit or a worker, are included.
    """
    check_limit(limit)
    if queue is None:
        return (await jobs.page(connection, JobTab.DUE.narrow(JobFilter(), now), limit=limit)).jobs
    return [read_summary(row) for row in await connection.fetch(_DUE, storable(queue), now, limit)]


async def later(
    connection: Connection,
    now: Instant,
    until: Instant,
    *,
    queue: QueueName | None = None,
    limit: int = DEFAULT_PAGE,
) -> Later:
    """The jobs that are due after `now` and before `until`, and those that schedules will create, by time.

    While no engine runs, the latter may be overdue. There are at most `limit` of each, so that neither hides
    the other.
    """
    filters = JobTab.LATER.narrow(JobFilter(queue=queue, until=until), now)
    scheduled = await jobs.page(connection, filters, limit=limit)
    # The first `limit + 1` runs can only come from the `limit + 1` schedules that are due first.
    schedules = await connection.fetch(_SCHEDULES, storable(queue), limit + 1, until)
    by_time = attrgetter("at")
    runs = list(islice(merge(*(_runs(each, until) for each in schedules), key=by_time), limit + 1))
    return Later(
        entries=list(merge(scheduled.jobs, runs[:limit], key=by_time)),
        last_job=scheduled.jobs[-1] if scheduled.after else None,
        last_run=runs[limit - 1] if len(runs) > limit else None,
    )


def ticks_from(expression: str, time_zone: str, next_due: Instant | None) -> Iterator[Instant]:
    """The times at which a schedule is due, from `next_due` on."""
    cron, at = _cron(expression, time_zone), next_due
    while at is not None:
        yield at
        at = None if cron is None else cron.next_after(at)


def _cron(expression: str, time_zone: str) -> Cron | None:
    try:
        return read_cron(expression, time_zone)
    except NotACron, UnknownZone:  # A later release may accept more.
        return None


def _runs(schedule: asyncpg.Record, until: Instant) -> Iterator[FutureRun]:
    """The runs of a schedule before `until`. It does not look for later ones, which could take long."""
    run = FutureRun(
        at=schedule["next_due"],
        schedule_id=schedule["schedule_id"],
        queue=schedule["queue"],
        wire_name=schedule["wire_name"],
        time_zone=schedule["time_zone"],
    )
    cron = _cron(schedule["cron"], schedule["time_zone"])
    # The ticks after the first one, which is `run`.
    last = [] if cron is None else cron.last_ticks(run.at, Instant(until - 1), _MAX_RUNS)
    if cron is None or len(last) < _MAX_RUNS:  # these are all
        yield run
        yield from (replace(run, at=at) for at in last)
    else:
        yield replace(run, cron=schedule["cron"], interval_seconds=_interval_seconds(cron, last))


def _interval_seconds(cron: Cron, ticks: list[Instant]) -> float | None:
    """The time between ticks if it is always the same. `ticks` are some of them."""
    shortest = min(end - start for start, end in pairwise(ticks))
    # A few ticks do not show that `*/5 9-17 * * *` pauses at night. So count those of a week:
    # the time is always the same if they fill the week.
    in_week = cron.count(Instant(ticks[-1] - _WEEK), ticks[-1])
    return shortest / SECOND if shortest * in_week == _WEEK else None
