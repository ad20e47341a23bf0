"""What usage costs and how fast it is read: `python -m bench.usage projector COMMIT`, and `… month`.

`projector` lets this tree and a commit each project the events of its own core, each with its own
Postgres. They take turns, so a busy machine slows down both. It counts CPU time.
"""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import median
from tempfile import NamedTemporaryFile, TemporaryDirectory
from typing import Annotated, Any

import asyncpg
import typer

from bench.trees import ROOT, run_in, tree_of
from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.topics import Topics
from tidelog_postgres.embedded import EmbeddedPostgres
from tidelog_projections.projection import Projection
from tidelog_projections.tables.usage import days_of

cli = typer.Typer(add_completion=False)

_DAYS = 31
_FILL_HOURS = """
INSERT INTO tidelog.usage_by_hour
SELECT hour, 'tenant-' || tenant, 'default', 'work', 0, 9, 8, 1, 0, 10, 2, 1.234567, 0.345678, 12.345678
FROM generate_series($1::timestamptz, $2::timestamptz - interval '1 hour', '1 hour') AS hour,
    generate_series(1, $3::integer) AS tenant
"""
_COVER = """
INSERT INTO tidelog.usage_coverage (partition, first_event_at, last_event_at, complete_until)
VALUES (0, $1, $2, $2)
"""
_INVOICE = """
SELECT concurrency_key, wire_name, sum(jobs), sum(work_seconds) FROM tidelog.usage_by_day
WHERE window_start >= $1 AND window_start < $2 GROUP BY 1, 2 ORDER BY 1, 2
"""


@cli.command()
def projector(
    commit: Annotated[str, typer.Argument(help="The commit to compare with.")],
    jobs: int = 100_000,
    keys: Annotated[int, typer.Option(help="How many keys take turns. With 0, jobs have none.")] = 100_000,
    batch: Annotated[int, typer.Option(help="The most events in a transaction.")] = 5_000,
    rounds: int = 3,
) -> None:
    """Compare the CPU time that a job costs the projector and Postgres."""
    with tree_of(commit) as earlier, NamedTemporaryFile() as turn, ThreadPoolExecutor() as threads:
        arguments = turn.name, jobs, keys, batch, rounds
        before, now = threads.map(lambda tree: _project_in(tree, arguments), (earlier, ROOT))
    for name in ("projector", "Postgres"):
        pairs = list(zip(before[name], now[name], strict=True))
        each = ", ".join(f"{1e6 * old / jobs:.1f} and {1e6 * new / jobs:.1f}" for old, new in pairs)
        best = min(now[name]) / min(before[name])
        usual = median(new / old for old, new in pairs)
        typer.echo(f"{name}: {best:.3f} times as much in the best rounds, {usual:.3f} in the median")
        typer.echo(f"  microseconds for a job, before and now: {each}")


def _project_in(tree: Path, arguments: tuple[object, ...]) -> Any:
    """The CPU seconds of each round. This tree starts the server, so that both get the same version."""
    source = (ROOT / "bench/usage_projector.py").read_text()
    with TemporaryDirectory(prefix="tidelog-bench-") as folder, asyncio.Runner() as runner:
        server = runner.run(EmbeddedPostgres.start(Path(folder)))
        try:
            postmaster = int(next(Path(folder).rglob("postmaster.pid")).read_text().split()[0])
            output = run_in(tree, f"{source}\nmain{(server.dsn, postmaster, *arguments)!r}")
        finally:
            runner.run(server.stop())
    return json.loads(output.splitlines()[-1])


@cli.command()
def month(tenants: int = 10_000, rounds: int = 5) -> None:
    """Time the sums of a month in which each tenant was active in each hour."""
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        asyncio.run(_month(Path(folder), tenants, rounds))


async def _month(folder: Path, tenants: int, rounds: int) -> None:
    end = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    start, topics = end - timedelta(days=_DAYS), Topics()
    server = await EmbeddedPostgres.start(folder)
    try:
        async with await Projection.connect(server.dsn, migrate=True), await open_log(server.dsn) as log:
            await log.create_topics(topics.specs(1))
            sql = await asyncpg.connect(server.dsn)
            await _fill(sql, start, end, tenants)
            async with Client.open(log, topics, projection=lambda: Projection.connect(server.dsn)) as client:

                async def totals(shift: timedelta = timedelta(), **filters: Any) -> list[Any]:
                    since = start + timedelta(days=1) - shift
                    return [
                        each async for each in client.key_usage(since=since, until=end - shift, **filters)
                    ]

                await _time("key_usage, 30 days of UTC", totals, rounds)
                await _time("key_usage, 30 days of another zone", lambda: totals(timedelta(hours=9)), rounds)
                await _time("key_usage of one tenant", lambda: totals(concurrency_key="tenant-1"), rounds)
                await _time("the invoice in SQL, 31 days", lambda: sql.fetch(_INVOICE, start, end), rounds)
            await sql.close()
    finally:
        await server.stop()


async def _fill(
    sql: asyncpg.Connection[asyncpg.Record], start: datetime, end: datetime, tenants: int
) -> None:
    await sql.execute(_FILL_HOURS, start, end, tenants)
    await sql.execute(f"INSERT INTO tidelog.usage_by_day {days_of('tidelog.usage_by_hour')}")
    await sql.execute(_COVER, start, end)
    await sql.execute("ANALYZE")
    size = await sql.fetchval("SELECT pg_total_relation_size('tidelog.usage_by_hour')")
    rows = _DAYS * 24 * tenants
    typer.echo(f"{rows:,} hourly rows, {size / rows:.0f} bytes each")


async def _time(name: str, ask: Callable[[], Awaitable[list[Any]]], rounds: int) -> None:
    times, rows = [], []
    for _ in range(rounds):
        began = time.perf_counter()
        rows = await ask()
        times.append(time.perf_counter() - began)
    typer.echo(f"{name}: {len(rows):,} rows in {median(times):.3f} s, at most {max(times):.3f} s")


if __name__ == "__main__":
    cli()
