"""Old and new releases of an application, and another application, share a queue during a deploy."""

import asyncio
import signal
from collections.abc import Callable, Iterable

import pytest
from tests.cli.running import SECONDS, Installation, Process

from tidelog import App, Client, JobRecord, JobState, NewJob
from tidelog.settings import Settings

RELEASES = {
    "old_shop.py": """\
from tidelog import App

app = App()


@app.job("send-invoice")
async def send_invoice(number: int) -> str:
    return f"invoice {number}"
""",
    "new_shop.py": """\
from tidelog import App

app = App()


@app.job("send-invoice")
async def send_invoice(number: int, copies: int = 1) -> str:
    return f"invoice {number}, {copies} x"


@app.job("ship")
async def ship(number: int) -> str:
    return f"shipped {number}"
""",
    "blog.py": """\
from tidelog import App

app = App()


@app.job("publish")
async def publish(title: str) -> str:
    return f"published {title}"
""",
}
OF_ANY_SHOP = [NewJob("send-invoice", {"number": number}) for number in range(4)]
OF_THE_NEW_SHOP = {
    "invoice 7, 2 x": NewJob("send-invoice", {"number": 7, "copies": 2}),
    "shipped 8": NewJob("ship", {"number": 8}),
}
OF_THE_BLOG = [NewJob("publish", {"title": "news"}) for _ in range(4)]


@pytest.mark.long
def test_a_rolling_deploy_quarantines_and_loses_nothing(own_postgres) -> None:
    with own_postgres() as folder:
        for name, code in RELEASES.items():
            (folder / name).write_text(code, encoding="utf-8")
        installation = Installation.at(folder)
        assert installation.run("init").exit_code == 0
        with (
            installation.start("engine"),
            installation.start("projector"),
            installation.start("worker", "old_shop:app") as old,
            installation.start("worker", "blog:app") as blog,
        ):
            asyncio.run(_deploy(installation, old, blog))


async def _deploy(installation: Installation, old: Process, blog: Process) -> None:
    """Enqueue jobs of the new release, then replace the old worker by a new one."""
    variables = installation.variables
    app = App(Settings(log=variables["TIDELOG_LOG"], postgres=variables["TIDELOG_POSTGRES"]))
    async with app.client() as client:
        new_jobs = OF_THE_NEW_SHOP.values()
        await client.enqueue_many([*new_jobs, *OF_ANY_SHOP, *OF_THE_BLOG], timeout=SECONDS)
        # Both workers may claim these jobs, and neither can run them.
        await _until(client, new_jobs, lambda job: job.returned > 0)
        # Chance decides which of two workers gets a job. So each application finishes its jobs alone.
        with installation.start("worker", "new_shop:app") as new:
            await asyncio.gather(asyncio.to_thread(_stop, old), asyncio.to_thread(_stop, blog))
            ended = [await client.wait(job.job_id, 2 * SECONDS) for job in new_jobs]
            await _until(client, OF_ANY_SHOP, lambda job: job.state.is_terminal)
            await asyncio.to_thread(_stop, new)
        with installation.start("worker", "blog:app"):
            await _until(client, OF_THE_BLOG, lambda job: job.state.is_terminal)
        others = [await client.wait(job.job_id) for job in (*OF_ANY_SHOP, *OF_THE_BLOG)]
    assert [job.output_value for job in ended] == [*OF_THE_NEW_SHOP]
    for job in (*ended, *others):
        assert (job.state, job.attempt - job.returned) == (JobState.SUCCEEDED, 1), job


async def _until(client: Client, jobs: Iterable[NewJob], condition: Callable[[JobRecord], bool]) -> None:
    """Wait until a condition holds for each of the jobs."""
    async with asyncio.timeout(2 * SECONDS):
        for job in jobs:
            while True:
                record = await client.get(job.job_id, timeout=SECONDS)
                if record is not None and condition(record):
                    break
                await asyncio.sleep(0.05)


def _stop(worker: Process) -> None:
    worker.signal(signal.SIGTERM)
    assert worker.end() == 0
