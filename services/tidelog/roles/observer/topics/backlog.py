"""How many more jobs a source may enqueue, since engines keep waiting jobs in memory."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from tidelog.client.lazy_projection import LazyProjection
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.topics import Source
from tidelog.roles.observer.topics.source_jobs import job_id_prefix
from tidelog.util.formatting import plural
from tidelog_events.commands import Enqueue
from tidelog_events.errors import TidelogError
from tidelog_events.replies import Reply
from tidelog_projections.read.order import JobsInMemory, jobs_by_source_partition, jobs_in_memory

_COUNT_SECONDS: Final = 0.1
"""How long a count is used."""
_REST: Final = 4
"""After a count that reads every job, the next count waits this many times as long as that count took."""
_TIMEOUT: Final = 5.0


@dataclass(slots=True)
class SourceRoom:
    """How many jobs and payload bytes may still be added."""

    jobs: float
    size: float

    @property
    def is_free(self) -> bool:
        """Whether another job may be added. Its size is ignored, so that even the largest record fits."""
        return self.jobs > 0 and self.size > 0

    def take(self, jobs: float, size: float) -> None:
        """Use a part of the room."""
        self.jobs -= jobs
        self.size -= size


class Backlog:
    """The jobs of one type in its queue: those that Postgres counts, and those that it does not have yet.

    So the bound also holds while Postgres or the projector is down: the source fills it, and pauses.
    """

    def __init__(self, postgres: LazyProjection, job: AnyJobDefinition, source: Source) -> None:
        self._postgres = postgres
        self._job = job
        self._source = source
        self._bound = source.max_waiting
        self._by_partition: dict[str, tuple[int, int]] = {}
        self._rest = 0.0
        self._counted: JobsInMemory | None = None
        self._count_at = 0.0
        self._failure: str | None = None
        self._uncounted: deque[tuple[Reply, int, int, int]] = deque()
        """The last reply, the source's partition, the jobs and the bytes of each batch."""

    def add(self, last: Reply, partition: int, commands: Sequence[Enqueue]) -> None:
        """Count a batch of this process."""
        self._uncounted.append((last, partition, len(commands), sum(len(each.payload) for each in commands)))

    async def rooms(self, assigned: Collection[int], partitions: int) -> dict[int, SourceRoom]:
        """The room of each partition of this process. Without `isolate_partitions`, they share one object."""
        await self.refresh()
        if self._counted is None:
            return dict.fromkeys(assigned, SourceRoom(0, 0))
        whole = SourceRoom(self._bound, self._source.max_waiting_bytes or math.inf)
        if self._source.isolate_partitions:
            whole.take(*self._by_partition.get("", (0, 0)))
            rooms = {
                number: SourceRoom(whole.jobs / partitions, whole.size / partitions) for number in assigned
            }
            for number, room in rooms.items():
                room.take(*self._by_partition.get(str(number), (0, 0)))
            elsewhere = SourceRoom(0, 0)
        else:
            whole.take(self._counted.total, sum(size for _, size in self._by_partition.values()))
            share = len(assigned) / partitions
            rooms = dict.fromkeys(assigned, elsewhere := SourceRoom(whole.jobs * share, whole.size * share))
        for _, number, jobs, size in self._uncounted:
            rooms.get(number, elsewhere).take(jobs, size)
        return rooms

    async def refresh(self) -> None:
        """Count the jobs, unless that was done a moment ago."""
        if time.monotonic() >= self._count_at:
            try:
                async with asyncio.timeout(_TIMEOUT):
                    await self._count()
                self._failure = None
            except (TidelogError, TimeoutError) as error:
                self._failure = str(error) or "Postgres does not respond"
            seconds = max(_COUNT_SECONDS, self._rest) if self._failure is None else _TIMEOUT
            self._count_at = time.monotonic() + seconds

    @property
    def waiting(self) -> int | None:
        """The jobs at the last count. None if it has failed."""
        return None if self._counted is None or self._failure else self._counted.total + self._unseen

    def why_full(self, partition: int, room: SourceRoom) -> str:
        """Why there is no room, and what to do."""
        counted = self._counted
        if counted is None or self._failure is not None:
            return f"it cannot count its jobs. {self._failure}"
        if self._unseen > counted.total:
            return (
                f"Postgres does not have its last {plural(self._unseen, 'job')}. Check that a projector runs"
            )
        source = self._source
        bound = (
            f"max_waiting_bytes={source.max_waiting_bytes}" if room.jobs > 0 else f"max_waiting={self._bound}"
        )
        reached = f"partition {partition} has its share of" if source.isolate_partitions else "it has reached"
        cause = (
            f"{reached} {bound} in the queue {self._job.queue}. Jobs that are due, "
            f"delayed or running: {counted.active:,}. Behind another job of their key: {counted.in_line:,}"
        )
        if counted.stopping:
            cause += f". Failed jobs that stop their key until you requeue or skip them: {counted.stopping:,}"
        if counted.in_line > counted.active and not source.isolate_partitions:
            cause += ". With isolate_partitions=True, a key pauses only its own partition"
        return cause

    @property
    def _unseen(self) -> int:
        return sum(jobs for _, _, jobs, _ in self._uncounted)

    async def _count(self) -> None:
        projection = await self._postgres.open()
        job, source = self._job, self._source
        counted = await projection.read(jobs_in_memory, job.queue, job.wire_name)
        has_bytes = source.max_waiting_bytes is not None
        if has_bytes or source.isolate_partitions:
            # This query runs after the positions were read, so it misses no job that they cover.
            began, prefix = time.monotonic(), job_id_prefix(job, source)
            self._by_partition = await projection.read(
                jobs_by_source_partition, job.queue, job.wire_name, prefix, has_bytes
            )
            self._rest = _REST * (time.monotonic() - began)
        self._counted = counted
        while self._uncounted:
            reply, *_ = self._uncounted[0]
            if reply.sequence > counted.sequences.get(reply.partition, -1):
                break
            self._uncounted.popleft()
        is_tight = self._unseen and (has_bytes or source.isolate_partitions)
        if is_tight or 2 * self._unseen >= self._bound - counted.total:
            await projection.wake()  # projectors hold events back for a moment
