"""What the queries of the dashboard cost at 1,000,000 jobs: `python -m bench.monitor`.

It prints the buffers of Postgres that each query accesses, which do not depend on the machine, and the time.
Then it prints how long the monitor takes for each page, and how large the page is.
"""

import asyncio
import gzip
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from string import Template
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias, cast

import httpx
import orjson
import typer
from rich.console import Console
from rich.table import Table

from tidelog.cli.admin import initialise
from tidelog.client.lists.payload_search import payload_test
from tidelog.monitor.app import Access, monitor_app
from tidelog.settings import Settings
from tidelog_events.identity import JobId, QueueName, ScheduleId, WorkerId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_projections.projection import Projection
from tidelog_projections.read import (
    audit,
    failing_steps,
    job_traits,
    jobs,
    payloads,
    queries,
    queue_past,
    queues,
    upcoming,
)
from tidelog_projections.read.audit import AuditFilter
from tidelog_projections.read.diagnostics import diagnose
from tidelog_projections.read.jobs import JobFilter, JobTab
from tidelog_projections.read.keys import busiest_keys
from tidelog_projections.read.search import search
from tidelog_projections.tables import failures, schedules, statistics, workers, workflows
from tidelog_projections.tables.failures import FailureState
from tidelog_projections.tables.schedules import ScheduleFilter

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_MANY: Final = 1_000_000
_DAY: Final = 24 * 3_600 * SECOND

# How many of 1,000 jobs are in each state. `Retrying` and `Later` are Scheduled.
MIXES: Final[dict[str, dict[str, int]]] = {
    "quiet": {"Succeeded": 940, "Due": 10, "Later": 20, "Retrying": 5, "Leased": 5, "DeadLettered": 10}
    | {"Quarantined": 2, "Cancelled": 5, "AwaitingParent": 3},
    "backlog": {"Succeeded": 50, "Due": 900, "Later": 20, "Retrying": 5, "Leased": 5, "DeadLettered": 10}
    | {"Quarantined": 2, "Cancelled": 5, "AwaitingParent": 3},
    "failures": {"Succeeded": 440, "Due": 10, "Later": 20, "Retrying": 5, "Leased": 5, "DeadLettered": 500}
    | {"Quarantined": 12, "Cancelled": 5, "AwaitingParent": 3},
}


async def fill(projection: Projection, mix: str, number: int) -> None:
    """Write a number of jobs, and everything that belongs to them."""
    kind, limit = "CASE", 0
    for name, share in MIXES[mix].items():
        limit += share
        kind += f" WHEN i::bigint * 7919 % 1000 < {limit} THEN '{name}'"
    rows = Template((Path(__file__).parent / "monitor.sql").read_text(encoding="utf-8"))
    hours = 24 if number >= _MANY else 1
    async with projection.postgres.session() as connection:
        async with connection.transaction():
            await connection.execute("SET LOCAL search_path = tidelog")
            script = rows.substitute(number=number, kind=f"{kind} END", hours=hours)
            await connection.execute(script, timeout=1_800)
        await connection.execute("VACUUM ANALYZE", timeout=600)


Query: TypeAlias = "Callable[[Connection, Instant], Awaitable[object]]"


def _page(tab: JobTab = JobTab.ALL, **filters: Any) -> Query:
    return lambda connection, now: jobs.page(connection, tab.narrow(JobFilter(**filters), now))


def _search(**filters: Any) -> Query:
    """A search that finds nothing, and so goes as far as it may."""
    return lambda connection, _: payloads.search(connection, JobFilter(**filters), payload_test("to=nobody"))


_MAIL: Final = QueueName("mail")
_DEAD: Final = (JobState.DEAD_LETTERED,)
_LISTS: Final[dict[str, Query]] = {
    **{f"jobs: {tab}": _page(tab) for tab in JobTab},
    **{f"jobs: queue, {tab}": _page(tab, queue=_MAIL) for tab in JobTab},
    "jobs: queue, dead-lettered": _page(queue=_MAIL, states=_DEAD),
    "jobs: queue without any, dead-lettered": _page(queue=QueueName("idle"), states=_DEAD),
    "jobs: type": _page(wire_name="type-7"),
    "jobs: type, dead-lettered": _page(wire_name="type-7", states=_DEAD),
    "jobs: type, queue": _page(wire_name="type-7", queue=_MAIL),
    "jobs: type, queue, dead-lettered": _page(wire_name="type-7", queue=QueueName("q-3"), states=_DEAD),
    "jobs: workflow": _page(workflow_id="flow-0"),
    "jobs: schedule": _page(schedule_id=ScheduleId("q-1/schedule-0")),
    "jobs: batch": _page(member_of=JobId("mail/batch-0")),
    "jobs: worker": _page(worker_id=WorkerId("host-7")),
    "jobs: rare key": _page(concurrency_key="rare"),
    "jobs: rare key, queue": _page(concurrency_key="rare", queue=_MAIL),
    "jobs: frequent key, queue": _page(concurrency_key="busy", queue=_MAIL),
    "jobs: rare tag": _page(any_tag=((("customer", "333"),),)),
    "jobs: frequent tag": _page(any_tag=((("tenant", "3"),),)),
    "jobs: frequent tag, queue": _page(any_tag=((("tenant", "3"),),), queue=_MAIL),
}


async def _failed(connection: Connection, _: Instant) -> object:
    [group] = await failures.groups(connection, FailureState.DEAD_LETTERED, limit=1)
    return await jobs.page(connection, JobFilter(failure_group=group.failure_group, states=_DEAD))


async def _timeline(connection: Connection, _: Instant) -> object:
    """That of an old job, so that most others have changed since, and may have been running."""
    extent = await queue_past.job_extent(connection, JobId("mail/1000"))
    job = extent and extent.job
    return job and await queue_past.queue_past(
        connection, job, job.enqueue_sequence, job.enqueued_at, job.enqueued_at, ()
    )


QUERIES: Final[dict[str, Query]] = _LISTS | {
    "jobs: failure group, dead-lettered": _failed,
    "arguments": _search(),
    "arguments: queue": _search(queue=_MAIL),
    "arguments: type, queue": _search(wire_name="type-7", queue=_MAIL),
    "arguments: of a page": lambda connection, _: jobs.values(
        connection, [JobId(f"mail/{2 * number}") for number in range(50)], ["payload"]
    ),
    "older changes of debounces": lambda connection, _: job_traits.having(
        connection, job_traits.Trait.SUPERSEDED, [JobId(f"mail/{10 * number + 4}") for number in range(50)]
    ),
    "counts by state": lambda connection, _: jobs.count_by_state(connection),
    "tab: frequent tag": lambda connection, _: jobs.count(
        connection, JobFilter(any_tag=((("tenant", "3"),),))
    ),
    "tabs": lambda connection, now: jobs.tabs(connection, JobFilter(), now),
    "tabs: queue": lambda connection, now: jobs.tabs(connection, JobFilter(queue=_MAIL), now),
    "job": lambda connection, _: diagnose(connection, JobId("mail/1000")),
    "parents and children": lambda connection, _: _related(connection, JobId("mail/1002")),
    **{
        f"failures: {state}": lambda connection, _, state=state: failures.groups(connection, state)
        for state in FailureState
    },
    "failures: by count": lambda connection, _: failures.groups(
        connection, FailureState.DEAD_LETTERED, by_count=True
    ),
    "failures: number retrying": lambda connection, _: failures.count_retrying(connection),
    "failures: steps": lambda connection, _: failing_steps.retrying(connection, 5),
    "failures: last": lambda connection, _: failures.last(connection),
    "workflows": lambda connection, _: workflows.page(connection),
    "failures: reason": lambda connection, _: failures.reason(connection, "0123456789abcdef"),
    "upcoming: due": upcoming.due,
    "upcoming: due, queue": lambda connection, now: upcoming.due(connection, now, queue=_MAIL),
    "upcoming: later": lambda connection, now: upcoming.later(connection, now, Instant(now + _DAY)),
    "queues": queues.loads,
    "queues: busiest": queues.busiest,
    "queues: demand": lambda connection, now: queues.startable(connection, _MAIL, now, 1),
    "queues: keys": lambda connection, now: busiest_keys(connection, _MAIL, now, limit=20, is_sample=True),
    "schedules": lambda connection, _: schedules.page(connection, ScheduleFilter()),
    "schedules: search": lambda connection, _: schedules.page(connection, ScheduleFilter(search="e-499")),
    "workers": lambda connection, _: workers.workers(connection),
    "audit": lambda connection, _: audit.page(connection, AuditFilter()),
    "audit: actor": lambda connection, _: audit.page(connection, AuditFilter(actor="ann")),
    "audit: target": lambda connection, _: audit.page(connection, AuditFilter(target="mail/1000")),
    "audit: bulk": lambda connection, _: audit.page(connection, AuditFilter(bulk="bulk-1-")),
    "audit: queues": lambda connection, now: audit.of_queues(
        connection, [f"q-{number}" for number in range(50)], Instant(now - _DAY)
    ),
    "last hour": lambda connection, now: statistics.activity(
        connection, since=Instant(now - _DAY // 24), until=now, step=60, histograms=True
    ),
    "last day by type": lambda connection, now: statistics.activity(
        connection, since=Instant(now - _DAY), until=now, by=("queue", "wire_name")
    ),
    "search: id": lambda connection, _: search(connection, "mail/100"),
    "search: key": lambda connection, _: search(connection, "100"),
    "positions": lambda connection, _: queries.positions(connection),
    "timeline": _timeline,
}


async def _related(connection: Connection, job_id: JobId) -> None:
    await queries.parents(connection, job_id)
    await queries.children(connection, job_id)


_MOST_BUFFERS: Final = {
    "jobs: type, queue, dead-lettered": 5_200,
    "jobs: worker": 5_200,
    "jobs: frequent tag": 5_200,
    "jobs: frequent tag, queue": 5_200,
    "jobs: schedule": 60,
    "tab: frequent tag": 10_100,
    "tabs": 10_100,
    "tabs: queue": 10_100,
    "job": 10_100,
    "queues": 10_100,
    "queues: busiest": 10_100,
    "queues: demand": 10_400,
    "queues: keys": 40_400,
    "failures: steps": 6_000,
    "schedules": 900,
    "audit": 60,
    "audit: actor": 60,
    "audit: target": 60,
    "audit: bulk": 60,
    "timeline": 20_500,
    "last hour": 3_000,
    "last day by type": 9_000,
}


def most_buffers(name: str) -> int:
    """The most buffers that a statement of this query may access, whatever the number of jobs."""
    return _MOST_BUFFERS.get(name, 600)


_EXPLAIN: Final = "EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON)"


@dataclass(slots=True)
class Explained:
    """A connection that also explains each statement.

    Attributes:
        buffers: how many buffers each statement accessed.
    """

    connection: Connection
    buffers: list[int] = field(default_factory=list)

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.connection, name)
        if name not in {"fetch", "fetchrow", "fetchval"}:
            return method

        async def explain(query: str, *arguments: object) -> object:
            text = await self.connection.fetchval(
                f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {query}", *arguments
            )
            plan = orjson.loads(bytes(text))[0]["Plan"]
            self.buffers.append(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"])
            return await method(query, *arguments)

        return explain


async def explain(connection: Connection, query: Query, now: Instant) -> Explained:
    """Run a query, and explain its statements."""
    explained = Explained(connection)
    await query(cast("Connection", explained), now)
    return explained


async def _seconds(connection: Connection, query: Query, now: Instant) -> float:
    """The best of three runs."""
    times = []
    for _ in range(3):
        began = time.perf_counter()
        await query(connection, now)
        times.append(time.perf_counter() - began)
    return min(times)


PAGES: Final = (
    *(
        "/",
        "/jobs",
        "/jobs?tab=due&queue=mail",
        "/jobs?tab=ended",
        "/jobs/mail/1000",
        "/failures",
        "/upcoming",
    ),
    *("/queues", "/queues/mail", "/schedules", "/workflows", "/workers", "/audit", "/search?q=mail/100"),
)


async def _page_times(settings: Settings) -> dict[str, str]:
    """The best time of three requests for each page, and its size."""
    app = monitor_app(settings, authorize=lambda _: Access.of("ann", "view"))
    transport = httpx.ASGITransport(app, client=("127.0.0.1", 1))
    times: dict[str, str] = {}
    async with (
        app.router.lifespan_context(app),
        httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:8377", timeout=60) as browser,
    ):
        for address in PAGES:
            best, size = math.inf, 0
            for _ in range(4):
                began = time.perf_counter()
                page = await browser.get(address)
                best, size = min(best, time.perf_counter() - began), len(gzip.compress(page.content))
                page.raise_for_status()
            times[address] = f"{1_000 * best:7.1f} ms {size / 1_000:5.1f} KB"
    return times


async def _measure(number: int, mixes: list[str]) -> list[Table]:
    table = Table("query", *mixes, caption="buffers of the largest statement, and time of all")
    pages = Table("page", *mixes, caption="time in the monitor, and compressed size")
    cells: dict[str, list[str]] = {name: [] for name in QUERIES}
    page_cells: dict[str, list[str]] = {address: [] for address in PAGES}
    for mix in mixes:
        with TemporaryDirectory(prefix="tidelog-bench-") as folder:
            settings = Settings.model_validate(
                {"postgres": f"embedded:{folder}/postgres", "monitor_access": f"{folder}/monitor.toml"}
            )
            await initialise(settings)
            async with await Projection.connect(settings.postgres) as projection:
                await fill(projection, mix, number)
                async with projection.postgres.session() as connection:
                    now = await connection.fetchval("SELECT now()")
                    for name, query in QUERIES.items():
                        await query(connection, now)
                        buffers = max((await explain(connection, query, now)).buffers)
                        milliseconds = 1_000 * await _seconds(connection, query, now)
                        color = "red" if buffers > most_buffers(name) else "default"
                        cells[name].append(f"[{color}]{buffers:,}[/] {milliseconds:7.1f} ms")
                for address, text in (await _page_times(settings)).items():
                    page_cells[address].append(text)
    for shown, rows in ((table, cells), (pages, page_cells)):
        for name, columns in rows.items():
            shown.add_row(name, *columns)
    return [table, pages]


def main(
    jobs: Annotated[int, typer.Option(min=1_000, help="How many jobs Postgres has.")] = _MANY,
    mix: Annotated[list[str] | None, typer.Option(help=f"Only {', '.join(MIXES)}. Can be repeated.")] = None,
) -> None:
    """Measure the queries of the dashboard."""
    Console().print(*asyncio.run(_measure(jobs, mix or list(MIXES))))


if __name__ == "__main__":
    typer.run(main)
