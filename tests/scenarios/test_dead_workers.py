"""Handlers that kill their worker process do not stop other jobs."""

import asyncio
import signal

import pytest
from tests.cli.running import SECONDS, Installation

from tidelog import App, JobRecord, JobState, NewJob, Retry
from tidelog.settings import Settings

DEADLY = """\
import os
import signal

from tidelog import App, JobContext

app = App()


@app.job("kill-worker", queue="pool")
def kill_worker() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@app.job("harmless", queue="pool")
def harmless() -> None: ...


@app.job("kill-worker-once", queue="limited")
def kill_worker_once(ctx: JobContext) -> None:
    if ctx.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.long
def test_jobs_that_kill_their_worker_do_not_stop_others(own_postgres) -> None:
    retry = Retry(max_attempts=10, delays=[0])
    jobs = [
        NewJob("kill-worker", queue="pool", retry=Retry(max_attempts=3, delays=[0])),
        *(NewJob("harmless", queue="pool", retry=retry) for _ in range(5)),
        # Each of these dies with the only slot of its queue.
        *(NewJob("kill-worker-once", queue="limited", retry=retry) for _ in range(2)),
    ]

    async def run_jobs() -> list[JobRecord]:
        async with app.client() as client:
            ids = await client.enqueue_many(jobs)
            return [await client.wait(job_id, timeout=SECONDS) for job_id in ids]

    with own_postgres() as folder:
        (folder / "deadly.py").write_text(DEADLY, encoding="utf-8")
        installation = Installation.at(folder)
        variables = installation.variables
        app = App(Settings(log=variables["TIDELOG_LOG"], postgres=variables["TIDELOG_POSTGRES"]))
        assert installation.run("init").exit_code == 0
        with (
            installation.start("engine"),
            installation.start("projector"),
            installation.start("worker", "deadly:app", "--processes", "2", "--lease-seconds", "1") as workers,
        ):
            assert installation.run("limit", "limited", "1").exit_code == 0
            dead, *others = asyncio.run(run_jobs())
            workers.signal(signal.SIGTERM)
            assert workers.end() == 0
    # A busy worker may release the suspect unstarted, which does not count as an attempt.
    assert (dead.state, dead.attempt - dead.returned) == (JobState.DEAD_LETTERED, 3), dead
    assert dead.terminal_cause == f"Lease expired on attempt {dead.attempt} (attempt ceiling reached)."
    assert {job.state for job in others} == {JobState.SUCCEEDED}
    assert all(job.attempt > 1 for job in others[-2:])
