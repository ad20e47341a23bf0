"""An installation on Kafka and Postgres."""

import asyncio
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from tests.cli.running import Installation
from tests.providers.postgres import create_database, drop_database

PARTITIONS = 4
QUEUES = ("audio", "billing", "images", "mail", "orders", "reports", "search", "video")
"""The queues of the worker. They are so many that any two partitioners place at least one differently."""

_UP = ("shop:app", "--queues", ",".join(QUEUES))

SHOP = """\
from tidelog import App, JobContext, Retry, StrictContext

app = App()


@app.job("greet", queue="reports")
async def greet(ctx: JobContext, name: str) -> str:
    return f"hello {name}"


@app.job("flaky")
async def flaky(ctx: JobContext) -> int:
    if ctx.attempt == 1:
        raise ValueError("not yet")
    return ctx.attempt


@app.job("charge", retry=Retry(max_attempts=1))
async def charge(ctx: JobContext) -> int:
    return ctx.max_attempts


outages = [ConnectionError("the shop is busy")]


@app.job("publish", retry=Retry(delays=[3600]))
async def publish(ctx: StrictContext, cents: int) -> int:
    rounded = await ctx.step("round", int, cents)
    if outages:
        raise outages.pop()
    return rounded


@app.job("spread")
async def spread(ctx: JobContext, names: list[str]) -> None:
    for name in names:
        ctx.follow_up("greet", {"name": name}, queue=ctx.queue, same_batch=True)
    key = ctx.job_id.replace("/", "-")
    ctx.follow_up("greet", {"name": "all"}, queue="billing", key=key, parents=[ctx.job_id])


@app.job("collect")
def collect(ctx: JobContext) -> list[str]:
    return [member.output_value for member in ctx.members_blocking()]


app.schedule("reports/new-year", "0 0 1 1 *", "greet", {"name": "2027"})
"""


@dataclass(frozen=True, slots=True)
class Site:
    """A running installation.

    Attributes:
        brokers: `host:port`.
        prefix: the prefix of the topics.
        dsn: the database.
        installation: runs `tidelog` commands.
    """

    brokers: str
    prefix: str
    dsn: str
    installation: Installation


@contextmanager
def running_site(
    brokers: str, postgres_server: str, folder: Path, source: str = SHOP, up: Sequence[str] = _UP
) -> Iterator[Site]:
    """Run all roles in one process. At the end of the block it must stop without an error."""
    dsn = asyncio.run(create_database(postgres_server))
    prefix = f"site-{uuid4().hex}"
    (folder / "shop.py").write_text(source, encoding="utf-8")
    variables = {
        "TIDELOG_LOG": f"kafka://{brokers}",
        "TIDELOG_POSTGRES": dsn,
        "TIDELOG_PREFIX": prefix,
        "TIDELOG_PARTITIONS": str(PARTITIONS),
    }
    installation = Installation(folder, variables)
    try:
        with installation.start("up", *up) as process:
            process.expect("Tidelog is up")
            yield Site(brokers, prefix, dsn, installation)
            process.signal(signal.SIGTERM)
            assert process.end() == 0
            assert "Traceback" not in "".join(process.said)
    finally:
        asyncio.run(drop_database(postgres_server, dsn))
