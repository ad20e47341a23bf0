"""What a job costs a packaged Postgres with a long history, and after a purge: `python -m bench.aging`.

Each case gets a new server with JIT and default settings, and `tidelog up` with its defaults. The cost is the
CPU time of all processes of the server, until the tables show that the jobs have succeeded.
"""

import asyncio
import json
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from itertools import product
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, Final

import asyncpg
import typer
from rich.console import Console
from rich.table import Table
from tests.providers.postgres import packaged_postgres

from bench.budget import cpu_seconds, postmaster
from bench.installation import running
from bench.jobs import noop
from bench.trees import ROOT, run_in, tree_of
from tidelog import App, Client, Settings
from tidelog.cli.admin import initialise

_CASES: Final = ("new", "history", "purged")
_RATE: Final = 100
_SECONDS: Final = 900
_IMPORT: Final = f"import sys; sys.path[0] = {str(ROOT)!r}; from bench.aging import report"
# A block has the events of about 170 jobs, so these stand for 100 million. Real blocks have their contents in
# TOAST, and rows of this size. They come before the first real one, so that nothing reads them.
_HISTORY: Final = """
WITH old AS (
    SELECT (SELECT min(partition_id) FROM tidelog_log.stored) AS p, i * 500 AS id
    FROM generate_series(-600000, -1) i
), spans AS (INSERT INTO tidelog_log.spans SELECT p, id - 500, id, id - 499, id + 1, '{}', '{}', '0' FROM old)
INSERT INTO tidelog_log.blocks SELECT p, 500, id - 499, id, 0, 262144, repeat('x', 17)::bytea FROM old
"""


@asynccontextmanager
async def _up(settings: Settings, folder: str, **variables: str) -> AsyncIterator[Client]:
    command, variables = (
        ["up", "bench.jobs:app", "--no-monitor"],
        variables | {"TIDELOG_POSTGRES": settings.postgres},
    )
    async with (
        running(command, settings.log, settings.topics, folder, **variables),
        App(settings).client() as client,
    ):
        await client.call(noop.job(), timeout=_SECONDS)
        yield client


async def _burst(client: Client, jobs: int) -> None:
    await client.enqueue_many([noop.job() for _ in range(jobs)], timeout=_SECONDS)


async def _steady(client: Client, jobs: int) -> None:
    began = time.monotonic()
    async with asyncio.TaskGroup() as group:
        for number in range(jobs):
            await asyncio.sleep(began + number / _RATE - time.monotonic())
            group.create_task(client.enqueue(noop.job(), timeout=_SECONDS))


async def _measure(case: str, jobs: int, dsn: str, folder: str) -> dict[str, float]:
    """The milliseconds for a job, by the kind of load."""
    settings = Settings.model_validate({"postgres": dsn, "log": dsn, "store": f"{folder}/store"})
    await initialise(settings)
    database, server = await asyncpg.connect(dsn), await postmaster(dsn)

    async def until_one_is_left(client: Client, condition: str) -> None:
        await client.get(await client.enqueue(noop.job(), timeout=_SECONDS), timeout=_SECONDS)
        query = f"SELECT sum(count) FROM tidelog.queue_depths WHERE {condition}"  # noqa: S608
        while await database.fetchval(query) != 1:  # noqa: ASYNC110
            await asyncio.sleep(0.2)

    async with _up(settings, folder, TIDELOG_RETENTION_SUCCEEDED="1s") as client:
        if case == "purged":
            await _burst(client, 2 * jobs)
        await client.enqueue(noop.job(), delay=86_400)
        await until_one_is_left(client, "true")
    if case == "history":
        await database.execute(_HISTORY)
    if case != "new":  # as autovacuum would
        await database.execute(
            "VACUUM ANALYZE" + " tidelog_log.blocks_kept, tidelog_log.spans" * (case == "history")
        )
    await database.execute("CHECKPOINT")
    costs = {}
    async with _up(settings, folder) as client:
        for name, load, count in (("a burst", _burst, jobs), (f"{_RATE} jobs/s", _steady, jobs // 5)):
            before = cpu_seconds(server)
            await load(client, count)
            await until_one_is_left(client, "state <> 'Succeeded'")
            costs[name] = 1_000 * (cpu_seconds(server) - before) / count
    await database.close()
    return costs


def report(case: str, jobs: int) -> None:
    """Measure a case with the Tidelog of this process, and write the result to standard error."""
    with packaged_postgres() as dsn, TemporaryDirectory(prefix="tidelog-bench-") as folder:
        costs = asyncio.run(asyncio.wait_for(_measure(case, jobs, dsn, folder), _SECONDS))
    sys.stderr.write(f"\n{json.dumps(costs)}\n")


def main(
    jobs: Annotated[
        int, typer.Option(min=5, help="The jobs of the burst. A fifth as many come steadily.")
    ] = 5_000,
    rounds: Annotated[int, typer.Option(min=1)] = 3,
    before: Annotated[str | None, typer.Option(metavar="COMMIT", help="Measure this commit too.")] = None,
) -> None:
    """Measure what a job costs an old installation, beside a new one."""
    costs: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tree_of(before) if before else nullcontext() as earlier:
        trees = {"this checkout": ROOT} | ({str(before): earlier} if earlier else {})
        for _, name, case in product(range(rounds), trees, _CASES):
            source = f"{_IMPORT}; report({case!r}, {jobs})"
            for load, cost in json.loads(run_in(trees[name], source).splitlines()[-1]).items():
                costs[name, load][case].append(cost)
    table = Table(
        "", "", *_CASES, caption="Postgres's CPU time for a job: the median, its ratio to new, and each round"
    )
    for row, cases in costs.items():
        new = median(cases["new"])
        cells = (
            f"{median(all_):.2f} ms, {median(all_) / new:.2f}\n{[round(ms, 2) for ms in all_]}"
            for all_ in cases.values()
        )
        table.add_row(*row, *cells)
    Console(width=120).print(table)


if __name__ == "__main__":
    typer.run(main)
