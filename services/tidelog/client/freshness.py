"""Lets the tables catch up with the log, so that a read shows what other processes have done.

A catch-up looks up where a partition of `transitions` ends, and waits until the projector has come that far.
The tables then show everything that had happened when the lookup began. So one catch-up serves all attempts
that began before it, and a backlog needs one for each round of claims.

An enqueue may return before an engine has written its event. So a read that must find such jobs first waits
for the engines.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidelog.client.errors import EngineBehind, ProjectionBehind
from tidelog.log.port import LogUnavailable
from tidelog.util.clock import cancel_and_wait, gather
from tidelog_events.identity import JobId, Partition, QueueName
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

_REPLY_SECONDS: Final = 0.5
"""If the reply to an enqueue takes longer, it may be lost."""


class _DatedEnd(NamedTuple):
    """The offset after all events that a partition had at the time `as_of`."""

    offset: int
    as_of: float


class _Lookup(NamedTuple):
    began: float
    task: asyncio.Task[int]


class LogEnds:
    """Looks up the ends of partitions. Callers share the lookups, and each partition has one at a time."""

    def __init__(self, look_up: Callable[[Partition], Coroutine[Any, Any, int]]) -> None:
        self._look_up = look_up
        self._latest: dict[Partition, _Lookup] = {}

    async def end(self, partition: Partition, since: float, deadline: float = inf) -> _DatedEnd:
        """The end of a partition at the time `since` or later.

        Raises:
            LogError: the lookup has failed, or is still running at the deadline. It then continues.
        """
        while True:
            lookup = self._latest.get(partition)
            if lookup is None or (lookup.task.done() and (lookup.began < since or _has_failed(lookup.task))):
                lookup = self._latest[partition] = self._start(partition)
            if not lookup.task.done():
                await asyncio.wait([lookup.task], timeout=deadline - time.monotonic())
            if not lookup.task.done() or lookup.task.cancelled():
                raise LogUnavailable("The log has not told in time where it ends. Run `tidelog doctor`.")
            if lookup.began >= since:
                return _DatedEnd(lookup.task.result(), lookup.began)

    async def close(self) -> None:
        """Cancel the lookups."""
        await cancel_and_wait(*(lookup.task for lookup in self._latest.values()))

    def _start(self, partition: Partition) -> _Lookup:
        began = time.monotonic()
        task = asyncio.create_task(self._look_up(partition))
        task.add_done_callback(_has_failed)  # its callers may have left, and asyncio would log the error
        return _Lookup(began, task)


def _has_failed(task: asyncio.Task[int]) -> bool:
    return task.cancelled() or task.exception() is not None


def _one_or_all(partition: Partition | None, count: Callable[[], int]) -> list[Partition]:
    return list(map(Partition, range(count()))) if partition is None else [partition]


_shown_as_of: Final[defaultdict[tuple[str, str, Partition], float]] = defaultdict(lambda: -inf)
"""By the address of the tables, the topic and the partition: the latest time whose events the tables show.

All clients share it, since each attempt may open its own. It needs no lock: a lost update costs one more
catch-up.
"""


class LogCatchUp:
    """The catch-ups of one client. Where a `partition` is None, they cover all partitions.

    Its methods raise `ProjectionBehind` after their timeout, and the errors of the log and of Postgres.

    Args:
        open_tables: returns the connection to Postgres.
        ends: finds the ends of `topic`.
        topic: the topic of the events.
        partitions: returns their number, or raises `LogUnavailable`.
    """

    def __init__(
        self,
        open_tables: Callable[[], Awaitable[Projection]],
        ends: LogEnds,
        topic: str,
        partitions: Callable[[], int],
    ) -> None:
        self._open_tables = open_tables
        self._ends = ends
        self._topic = topic
        self._partitions = partitions
        self._reached: dict[Partition, int] = {}
        """The offsets that this client has seen the tables reach. Others may have had earlier tables."""

    async def job(
        self, partition: Partition, job_id: JobId, since: float, timeout: float
    ) -> JobRecord | None:
        """A job as it was at the time `since` or later. A success is final, so it needs no catch-up.

        The handlers of a backlog share these queries, which makes up for the cost of their catch-up. So do
        extra jobs, which start when their claim has caught up already.
        """
        projection = await self._open_tables()
        has_caught_up = since <= _shown_as_of[projection.address, self._topic, partition]
        reached = self._reached.get(partition)
        job = await projection.job_as_is(job_id)
        if job is not None and job.state is JobState.SUCCEEDED:
            return job
        if has_caught_up:
            if job is not None and not job.state.is_terminal:
                await projection.wake()  # the handler may be polling
        elif await self._wait_for(projection, partition, since, timeout) != reached:
            job = await projection.job_as_is(job_id)
        return job or await projection.job(job_id, timeout=0)

    async def wait(self, partition: Partition | None, since: float, timeout: float) -> None:
        """Wait until the tables show what the log had at the time `since`."""
        projection = await self._open_tables()
        waits = [
            self._wait_for(projection, each, since, timeout)
            for each in _one_or_all(partition, self._partitions)
            if _shown_as_of[projection.address, self._topic, each] < since
        ]
        await (waits[0] if len(waits) == 1 else gather(waits))  # a task would cost more

    async def _wait_for(
        self, projection: Projection, partition: Partition, since: float, timeout: float
    ) -> int:
        """Catch up in one partition. Returns the offset that the tables have reached."""
        deadline = time.monotonic() + timeout
        end = await self._ends.end(partition, since, deadline)
        if end.offset != self._reached.get(partition):
            left = max(0.0, deadline - time.monotonic())
            if not await projection.wait_for_offset(partition, end.offset, timeout=left):
                raise ProjectionBehind(partition, timeout)
            self._reached[partition] = end.offset
        key = projection.address, self._topic, partition
        _shown_as_of[key] = max(_shown_as_of[key], end.as_of)
        return end.offset


class EnqueueCatchUp:
    """Waits until the engines have decided enqueues that have returned. `Exchange.written` then has them.

    Its methods raise `EngineBehind` after their timeout.

    Args:
        await_replies: `Exchange.await_enqueues`, which knows the client's own enqueues.
        pings: shares the calls of `Exchange.ping`.
        partitions: as in `LogCatchUp`.
    """

    def __init__(
        self,
        await_replies: Callable[[JobId | QueueName | None, float], Awaitable[set[Partition]]],
        pings: LogEnds,
        partitions: Callable[[], int],
    ) -> None:
        self._await_replies = await_replies
        self._pings = pings
        self._partitions = partitions

    async def own(self, subject: JobId | QueueName | None, timeout: float) -> None:
        """Wait for the client's enqueue of one job, for those in a queue, or for all."""
        began = time.monotonic()
        for each in await self._await_replies(subject, min(timeout, _REPLY_SECONDS)):
            await self._ping(each, began, began, timeout)

    async def of_all_clients(self, partition: Partition | None, since: float, timeout: float) -> None:
        """Wait for the enqueues that had returned to any client at the time `since`."""
        wanted = _one_or_all(partition, self._partitions)
        began = time.monotonic()
        await gather(self._ping(each, since, began, timeout) for each in wanted)

    async def _ping(self, partition: Partition, since: float, began: float, timeout: float) -> None:
        try:
            async with asyncio.timeout(began + timeout - time.monotonic()):
                await self._pings.end(partition, since)
        except TimeoutError as error:
            raise EngineBehind(partition, timeout) from error
