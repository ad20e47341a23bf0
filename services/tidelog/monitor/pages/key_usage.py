"""The usage of one concurrency key on the page of a queue."""

from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

from tidelog.explain.past.answers import KeyUsage, PastQuestion
from tidelog.explain.past.usage import counted_usage
from tidelog_events.instants import LAST_INSTANT, from_datetime, to_datetime
from tidelog_postgres.errors import ProjectionRefused

if TYPE_CHECKING:
    from tidelog_events.identity import QueueName
    from tidelog_events.instants import Instant
    from tidelog_projections.projection import Projection


class UsageRow(NamedTuple):
    """The usage of a key in a period.

    Attributes:
        usage: None if the tables have no hour of the period, since zeros would pass for a measurement.
        gaps: the parts of the period that the figures leave out, each with None as its end if it has none.
    """

    label: str
    usage: KeyUsage | None
    gaps: list[tuple[Instant, Instant | None]]


async def usage_rows(tables: Projection, queue: QueueName, key: str, now: Instant) -> list[UsageRow]:
    """Today, this month and last month, in UTC. Empty if the monitor's role may not read usage."""
    today = to_datetime(now).replace(hour=0, minute=0, second=0, microsecond=0)
    this_month = today.replace(day=1)
    last_month = (this_month - timedelta(days=1)).replace(day=1)
    periods = {
        "Today": (from_datetime(today), LAST_INSTANT),
        "This month": (from_datetime(this_month), LAST_INSTANT),
        "Last month": (from_datetime(last_month), from_datetime(this_month)),
    }
    nothing = KeyUsage(queue, key, 0, 0, 0, 0, 0, 0, 0.0, 0.0, 0.0)
    rows = []
    for label, (since, until) in periods.items():
        question = PastQuestion(since=since, until=until, queue=queue, concurrency_key=key, by_key=True)
        try:
            found = await counted_usage(tables, question, limit=1)
        except ProjectionRefused:
            return []
        [usage] = found.keys or [nothing]
        gaps = [(start, None if end == LAST_INSTANT else end) for start, end in found.uncounted]
        rows.append(UsageRow(label, None if found.uncounted == [(since, until)] else usage, gaps))
    return rows
