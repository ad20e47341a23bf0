"""Which part of a period the tables of usage can answer, and the sums of each key in that part."""

from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.identity import Partition, QueueName, partition_of
from tidelog_events.instants import Instant
from tidelog_postgres.paging import Arguments
from tidelog_projections.tables.position import ProjectionPosition
from tidelog_projections.tables.usage import (
    COUNTS,
    COVERAGE,
    DAY,
    DAYS,
    DURATIONS,
    FIGURES,
    HOUR,
    HOURS,
    UsagePosition,
    day_of,
    hour_of,
    total,
)

if TYPE_CHECKING:
    import asyncpg

    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_ROWS_AT_ONCE: Final = 2_000
_SUM_SECONDS: Final = 60.0

_POSITIONS: Final = f"""
SELECT partition, u.sequence, u.last_event_at, complete_until,
    coalesce(p.sequence, -1), coalesce(p.next_offset, 0), p.last_event_at
FROM tidelog.{COVERAGE} u LEFT JOIN tidelog.projection_position p USING (partition) ORDER BY partition
"""
_GAPS: Final = f"""
SELECT lower(gap), upper(gap)
FROM unnest((SELECT range_agg(gaps) FROM tidelog.{COVERAGE} WHERE partition = ANY($1::integer[]))) AS gap
"""
# Rows may be older than the first event, if a rebuild has kept them in a schema that it had to replace.
_OLDEST: Final = f"""
SELECT CASE WHEN first_hour + interval '1 hour' <= first_event THEN first_hour
    ELSE coalesce(first_event, first_hour) END
FROM (SELECT min(window_start) FROM tidelog.{HOURS}) AS hours (first_hour),
    (SELECT min(first_event_at) FROM tidelog.{COVERAGE}) AS events (first_event)
"""
_HAS_HIDDEN_ROWS: Final = "SELECT " + " OR ".join(
    f"row_security_active('tidelog.{table}')" for table in (HOURS, DAYS, COVERAGE)
)
_TOTALS: Final = ", ".join(
    [
        *(f"{total(name)}::bigint AS {name}" for name in COUNTS),
        *(f"{total(name)}::float8 AS {name}" for name in DURATIONS),
    ]
)


class Period(NamedTuple):
    """The time from `since` up to, but without, `until`."""

    since: Instant
    until: Instant


class UsageProgress(NamedTuple):
    """How far usage and the other tables have read a partition."""

    counted: UsagePosition
    projected: ProjectionPosition

    @property
    def is_level(self) -> bool:
        """Whether usage includes all events that the other tables include."""
        return self.counted.has_reached(self.projected)


@dataclass(frozen=True, slots=True)
class UsagePlan:
    """How a period is answered: by the rows of some days and hours, and by the log for the rest."""

    days: list[Instant]
    hours: list[Instant]
    uncounted: list[Period]


async def progress(connection: Connection) -> list[UsageProgress]:
    """That of each partition, in their order."""
    return [
        UsageProgress(
            UsagePosition(*row[:4]),
            ProjectionPosition(Partition(row[0]), row[4], row[5], last_event_at=row[6]),
        )
        for row in await connection.fetch(_POSITIONS)
    ]


async def plan(
    connection: Connection, period: Period, queue: QueueName | None, *, is_current: bool
) -> UsagePlan:
    """Divide a period. Call `sums` in the same snapshot.

    Args:
        connection: in a transaction with one snapshot.
        period: any period.
        queue: if there is one, only the gaps of its partition matter.
        is_current: whether the other tables have all events that the answer needs.
    """
    partitions = [] if await connection.fetchval(_HAS_HIDDEN_ROWS) else await progress(connection)
    if not partitions:
        return UsagePlan([], [], [period])
    if queue is not None:
        partitions = [partitions[partition_of(queue, len(partitions))]]
    newest = max(each.counted.last_event_at or 0 for each in partitions)
    oldest = await connection.fetchval(_OLDEST) or period.until
    behind = [each.counted.complete_until for each in partitions if not (is_current and each.is_level)]
    complete_until = min([period.until, *behind])

    # A row can stand for a part of its hour if the rest of that hour has no event.
    since = hour_of(period.since if period.since <= oldest else period.since + HOUR - 1)
    has_no_later_event = complete_until == period.until and newest < period.until
    until = hour_of(period.until + HOUR - 1 if has_no_later_event else complete_until)

    rows = await connection.fetch(_GAPS, [each.counted.partition for each in partitions])
    gaps = [Period(since if start is None else start, end) for start, end in rows]
    counted = list(_without(Period(since, until), gaps))
    days: list[Instant] = []
    hours: list[Instant] = []
    for each in counted:
        _add_windows(
            Period(max(each.since, day_of(oldest)), min(each.until, day_of(newest + DAY))), days, hours
        )
    return UsagePlan(days, hours, list(_without(period, counted)))


def _without(period: Period, others: Iterable[Period]) -> Iterator[Period]:
    """The parts of a period outside of others, which are in their order."""
    since = period.since
    for other in others:
        if since < (until := min(other.since, period.until)):
            yield Period(since, until)
        since = max(since, other.until)
    if since < period.until:
        yield Period(since, period.until)


def _add_windows(period: Period, days: list[Instant], hours: list[Instant]) -> None:
    start = period.since
    while start < period.until:
        is_whole_day = start % DAY == 0 and start + DAY <= period.until
        (days if is_whole_day else hours).append(start)
        start = Instant(start + (DAY if is_whole_day else HOUR))


async def sums(
    connection: Connection,
    planned: UsagePlan,
    queue: QueueName | None,
    concurrency_key: str | None,
    *,
    after: tuple[str, str] | None = None,
    limit: int | None = None,
) -> AsyncIterator[list[asyncpg.Record]]:
    """Yield the queue, the key and the `FIGURES` of each key of each queue, in that order and in parts."""
    if not planned.days and not planned.hours:
        return
    arguments = Arguments()
    filters = ""
    if queue is not None:
        filters += f" AND queue = {arguments.add(queue)}"
    if concurrency_key is not None:
        filters += f" AND concurrency_key = {arguments.add(concurrency_key)}"
    if after is not None:
        filters += f" AND (queue, concurrency_key) > ({arguments.add(after[0])}, {arguments.add(after[1])})"
    rows = " UNION ALL ".join(
        f"SELECT queue, concurrency_key, {', '.join(FIGURES)} FROM tidelog.{table}"
        f" WHERE window_start = ANY({arguments.add(windows)}::timestamptz[]){filters}"
        for table, windows in ((DAYS, planned.days), (HOURS, planned.hours))
        if windows
    )
    query = (
        f"SELECT queue, nullif(concurrency_key, ''), {_TOTALS} FROM ({rows}) AS windows"
        f" GROUP BY queue, concurrency_key ORDER BY queue, concurrency_key LIMIT {arguments.add(limit)}"
    )
    # A cursor would get the plan that is fastest for its first rows, and less memory would sort all rows.
    await connection.execute("SET LOCAL cursor_tuple_fraction = 1; SET LOCAL work_mem = '32MB'")
    part = []
    async for row in connection.cursor(query, *arguments, prefetch=_ROWS_AT_ONCE, timeout=_SUM_SECONDS):
        part.append(row)
        if len(part) == _ROWS_AT_ONCE:
            yield part
            part = []
    yield part
