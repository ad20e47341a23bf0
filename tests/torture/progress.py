"""Measures progress: in each queue, one job after the other goes through the whole installation.

These jobs have the highest priority, so that a backlog does not look like an outage.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count, pairwise
from typing import Final

from tests.torture.audit import Audit
from tests.torture.jobs import QUEUES, RETRY, Kind
from tests.torture.run import Deployment

from tidelog import App, Client, NewJob
from tidelog.util.clock import pause
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId

_CALL_SECONDS: Final = 3.0
_BETWEEN_SECONDS: Final = 0.5
_LOOK_SECONDS: Final = 0.1


class Progress:
    """The times at which such a job had been enqueued, run, stored in the tables, and observed."""

    def __init__(self) -> None:
        self._finished_at = {queue: [time.monotonic()] for queue in QUEUES}

    def longest_pause(self, since: float) -> float:
        """The most seconds in which one of the queues finished no job, from `since` until now."""
        return max(
            later - earlier
            for times in self._finished_at.values()
            for earlier, later in pairwise([since, *(at for at in times if at > since), time.monotonic()])
        )

    async def until_next(self, timeout: float) -> None:
        """Wait until each queue has finished another job, or for `timeout` seconds."""
        now = time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while any(times[-1] < now for times in self._finished_at.values()):  # noqa: ASYNC110
                    await asyncio.sleep(_LOOK_SECONDS)

    async def run_jobs(self, queue: str, client: Client, audit: Audit, stop: asyncio.Event) -> None:
        for number in count():
            key = f"{Kind.ASYNC}.progress-{number}"
            job = NewJob(
                Kind.ASYNC.value, {"seconds": 0}, queue=queue, key=key, retry=RETRY, priority="critical"
            )
            audit.sent([JobId(job.job_id)])
            while not await _finish(job, client, audit):  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_SECONDS)
            while not audit.is_observed(JobId(job.job_id)):  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_SECONDS)
            self._finished_at[queue].append(time.monotonic())
            await pause(stop, _BETWEEN_SECONDS)
            if stop.is_set():
                return


async def _finish(job: NewJob, client: Client, audit: Audit) -> bool:
    """Enqueue the job, which may be repeated, and wait for its end. False if either fails."""
    try:
        await client.enqueue(job, timeout=_CALL_SECONDS)
        audit.acknowledged([JobId(job.job_id)])
        await client.wait(job.job_id, timeout=_CALL_SECONDS)
    except TidelogError:
        return False
    return True


@asynccontextmanager
async def measuring_progress(deployment: Deployment, settle_seconds: float) -> AsyncIterator[Progress]:
    """Measure during the block, with one client that is never replaced."""
    progress, stop = Progress(), asyncio.Event()
    async with App(deployment.settings).client() as client, asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(progress.run_jobs(queue, client, deployment.audit, stop)) for queue in QUEUES
        ]
        yield progress
        stop.set()
        await asyncio.wait(tasks, timeout=settle_seconds)
        for task in tasks:
            task.cancel()
