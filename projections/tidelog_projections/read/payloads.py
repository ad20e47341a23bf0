"""The search in payloads. No index covers them, so each search reads a bounded part of a list of jobs."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, TypeAlias

from tidelog_postgres.paging import DEFAULT_PAGE, check_limit, read_cursor
from tidelog_projections.read import jobs
from tidelog_projections.read.jobs import (
    SUMMARY_COLUMNS,
    SUMMARY_TAGS,
    JobFilter,
    JobOrder,
    JobPage,
    JobSummary,
    plan_scan,
    read_summary,
)

if TYPE_CHECKING:
    import asyncpg

    from tidelog_events.instants import Instant
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

MAX_JOBS: Final = 10_000
MAX_BYTES: Final = 4_000_000
"""A search stops after so many jobs, or so many bytes of payloads."""
_BATCH: Final = 200
_TURN_BYTES: Final = 32_768
"""The search yields to other tasks after this many bytes, since a batch of megabytes takes seconds."""

PayloadTest: TypeAlias = Callable[[bytes], bool | None]
"""Returns None for a payload that it cannot read."""


@dataclass(slots=True)
class PayloadSearch:
    """What a search has found, and how far it got.

    Attributes:
        after: the cursor to go on with. None if the search reached the end of the list.
        reached: `JobSummary.at` of the job at which it stopped before that end.
        searched: how many jobs of the list it looked at.
        unreadable: how many of their payloads could not be tested.
    """

    jobs: list[JobSummary] = field(default_factory=list)
    after: str | None = None
    reached: Instant | None = None
    searched: int = 0
    unreadable: int = 0


async def page(
    connection: Connection, filters: JobFilter, test: PayloadTest | None, *, limit: int, after: str | None
) -> JobPage:
    """Call `search`, or `jobs.page` if there is no test."""
    if test is None:
        return await jobs.page(connection, filters, limit=limit, after=after)
    found = await search(connection, filters, test, limit=limit, after=after)
    return JobPage(found.jobs, found.after)


async def search(
    connection: Connection,
    filters: JobFilter,
    test: PayloadTest,
    *,
    limit: int = DEFAULT_PAGE,
    after: str | None = None,
) -> PayloadSearch:
    """A page of the jobs of a list whose payloads pass a test.

    Raises:
        InvalidQuery: as `jobs.page`.
    """
    check_limit(limit)
    timeless = replace(filters, since=None, until=None)  # "due now" has another time on each page
    start = None if after is None else read_cursor(after, timeless, (int, str))
    found, job_ids = PayloadSearch(), list[str]()
    scanned = size = size_at_turn = 0
    rows = _scan(connection, filters, start)
    async for row in rows:
        scanned += 1
        if row["payload"] is not None:
            passes = test(row["payload"])
            size += len(row["payload"])
            found.searched += 1
            found.unreadable += passes is None
            if passes:
                job_ids.append(row["job_id"])
            if size - size_at_turn >= _TURN_BYTES:
                size_at_turn = size
                await asyncio.sleep(0)
        if scanned == MAX_JOBS or size >= MAX_BYTES or len(job_ids) == limit:
            found.reached, found.after = row["at"], jobs.cursor_after(row["at"], row["job_id"], timeless)
            await rows.aclose()
    summaries = await connection.fetch(
        f"SELECT found.*, {SUMMARY_TAGS} FROM"
        f" (SELECT {SUMMARY_COLUMNS} FROM tidelog.jobs j WHERE j.job_id = ANY($1::text[])) AS found"
        " ORDER BY array_position($1::text[], found.job_id)",
        job_ids,
    )
    found.jobs = [read_summary(row) for row in summaries]
    return found


async def _scan(
    connection: Connection, filters: JobFilter, start: list[int | str] | None
) -> AsyncGenerator[asyncpg.Record]:
    """The jobs that the index of a filter finds, in order. Rejected jobs have no payload."""
    comparison, direction = ("<", "DESC") if filters.order is JobOrder.LATEST else (">", "ASC")
    plan = await plan_scan(connection, filters)
    key = f"${len(plan.arguments) + 1}, ${len(plan.arguments) + 2}"
    following = replace(plan, indexed=[*plan.indexed, f"(j.at, j.job_id) {comparison} ({key})"])
    while True:
        query = (following if start else plan).query("j.job_id, j.at, j.payload,", direction, _BATCH)
        rows = await connection.fetch(
            f"SELECT job_id, at, CASE WHEN matches THEN payload END AS payload FROM ({query}) AS by_state"
            f" ORDER BY at {direction}, job_id {direction} LIMIT {_BATCH}",
            *plan.arguments,
            *start or (),
        )
        for row in rows:
            yield row
        if len(rows) < _BATCH:
            return
        start = [rows[-1]["at"], rows[-1]["job_id"]]
