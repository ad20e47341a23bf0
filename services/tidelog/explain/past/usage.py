"""The totals of each concurrency key in a period: the one way in which all fronts read usage.

The tables answer for the whole hours that they have completely, and the log for the rest. Both count by the
same rule, so the answer does not depend on which of them gave it.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from tidelog.explain.past.answers import KeyUsage, PastQuestion
from tidelog_projections.read import usage
from tidelog_projections.read.usage import Period

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection
    from tidelog_projections.projection import Projection


@dataclass(frozen=True, slots=True)
class CountedUsage:
    """What the tables have of a period.

    Attributes:
        keys: the totals, sorted by queue and key.
        uncounted: the parts of the period that the totals leave out.
    """

    keys: list[KeyUsage]
    uncounted: list[Period]


async def pour_counted(
    tables: Projection,
    question: PastQuestion,
    begin: Callable[[], None],
    take: Callable[[list[KeyUsage]], None],
    *,
    is_current: bool,
    after: tuple[str, str] | None = None,
    limit: int | None = None,
) -> list[Period]:
    """Pass on the totals of the tables in parts, from one snapshot. Returns the periods that they leave out.

    Args:
        tables: the database.
        question: it has no tags.
        begin: called first, and again if a lost connection makes the totals start over.
        take: called with each part.
        is_current: whether the tables have been waited for. Otherwise their newest hour is left out.
        after, limit: only so many totals, after those of this queue and key.
    """

    async def read(connection: Connection) -> list[Period]:
        begin()
        async with connection.transaction(isolation="repeatable_read", readonly=True):
            period = Period(question.since, question.until)
            plan = await usage.plan(connection, period, question.queue, is_current=is_current)
            key = question.concurrency_key
            async for rows in usage.sums(connection, plan, question.queue, key, after=after, limit=limit):
                take([KeyUsage(*row) for row in rows])
        return plan.uncounted

    return await tables.read(read)


async def counted_usage(
    tables: Projection, question: PastQuestion, *, after: tuple[str, str] | None = None, limit: int
) -> CountedUsage:
    """A page of the totals as the tables have them now, for a server, which has no time to read the log."""
    keys: list[KeyUsage] = []
    uncounted = await pour_counted(
        tables, question, keys.clear, keys.extend, is_current=True, after=after, limit=limit
    )
    return CountedUsage(keys, uncounted)
