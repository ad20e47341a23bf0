"""Reads and caches timelines. One can take seconds of CPU time, in a process that `up` shares with jobs.

Requests for a job share a reading and its result. One reading runs at a time, and is followed by a rest. So a
job that has not ended takes at most 5 % of the process's time, and all jobs together half.
"""

import asyncio
import time
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final

from tidelog.explain.why import Timeline, ask_timeline
from tidelog.monitor.problems import Problem
from tidelog.util.clock import shared_result
from tidelog_events.identity import JobId

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_projections.projection import Projection

_KEEP_FACTOR: Final = 20
"""A timeline that took t seconds of CPU time is kept for 20 t."""
_TURN_SECONDS: Final = 30.0
"""How long a reading waits for its turn."""


@dataclass(slots=True)
class _Reading:
    task: asyncio.Task[Timeline | None] = field(init=False)
    kept_until: float = inf


class Timelines:
    """The timelines that are being read, or were a short while ago. Belongs to one event loop."""

    def __init__(self, topics: Topics) -> None:
        self._topics = topics
        self._readings: dict[object, _Reading] = {}
        self._turn = asyncio.Lock()
        self._rests_until = 0.0

    async def get(self, log: Log, projection: Projection, job_id: JobId) -> Timeline | None:
        """The timeline of a job. It may lack the newest attempts, unless the job has ended.

        Raises what `ask_timeline` raises, and `Problem` if too many others are being read.
        """
        job = await projection.job(job_id)
        key = job_id, job and (job.sequence if job.state.is_terminal else job.enqueue_sequence)
        now = time.monotonic()
        self._readings = {each: kept for each, kept in self._readings.items() if kept.kept_until > now}
        reading = self._readings.get(key)
        if reading is None:
            reading = self._readings[key] = _Reading()
            reading.task = asyncio.create_task(self._read(log, projection, job_id, reading))
            reading.task.add_done_callback(lambda task: task.cancelled() or task.exception())
        # Other requests may still wait for the timeline if this request is cancelled.
        return await shared_result(reading.task)

    async def _read(
        self, log: Log, projection: Projection, job_id: JobId, reading: _Reading
    ) -> Timeline | None:
        try:
            async with asyncio.timeout(_TURN_SECONDS):
                await self._turn.acquire()
        except TimeoutError:
            reading.kept_until = 0.0
            detail = "The monitor is reading the timelines of other jobs. Try again in a moment."
            raise Problem(503, detail, headers={"Retry-After": "5"}) from None
        found, began = None, time.process_time()
        try:
            await asyncio.sleep(self._rests_until - time.monotonic())
            began = time.process_time()
            found = await ask_timeline(log, self._topics, projection, job_id)
            return found
        finally:
            cost, now = time.process_time() - began, time.monotonic()
            reading.kept_until = now if found is None else now + _KEEP_FACTOR * cost
            self._rests_until = now + cost
            self._turn.release()

    async def close(self) -> None:
        """Stop reading."""
        tasks = [reading.task for reading in self._readings.values() if reading.task.cancel()]
        if tasks:
            await asyncio.wait(tasks)
        self._readings, self._turn = {}, asyncio.Lock()  # the next use may be on another event loop
