"""Runs the commands of the release that runs this module, and waits for their effects."""

import asyncio
import os
import subprocess
import sys
from contextlib import contextmanager

TIDELOG = [sys.executable, "-m", "tests.releases.recording.anonymous"]
SECONDS = 120


def run(*arguments, check=True):
    return subprocess.run([*TIDELOG, *arguments], stdout=subprocess.PIPE, text=True, check=check).stdout


@contextmanager
def running(*arguments, **variables):
    process = subprocess.Popen([*TIDELOG, *arguments], env=os.environ | variables)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(SECONDS)


async def until(condition):
    async with asyncio.timeout(SECONDS):
        while not await condition():  # noqa: ASYNC110  other processes make it true
            await asyncio.sleep(0.05)


async def until_attempted(client, job_id, state):
    async def is_there():
        job = await client.get(job_id)
        return job is not None and job.attempt == 1 and job.state == state

    await until(is_there)


async def until_jobs_wait(client, *job_ids):
    async def all_wait():
        jobs = [await client.get(job_id) for job_id in job_ids]
        return all(job and job.wait and job.state == "Scheduled" for job in jobs)

    await until(all_wait)
