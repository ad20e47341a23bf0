"""Lets the tables catch up with the log, so that a read shows what other processes have done.

A catch-up looks up where a partition of `transitions` ends, and waits until the projector has come that far.
The tables then show everything that had happened when the lookup began. So one catch-up serves all attempts
that began before it, and a backlog needs one for each round of claims.

A catch-up never raises. If it fails, the read continues with what the tables show.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidelog.inspection.lag import FRESH_SECONDS
from tidelog.log.port import LogError
from tidelog.util.clock import Reminder, cancel_and_wait, gather
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, Partition
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_postgres.errors import ProjectionRefused

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog.client.client")

_REFUSED_SECONDS: Final = 1.0
"""How long handlers do not catch up after Postgres has refused it, as it does if a role lacks a right."""
_BEHIND: Final = "Postgres is behind the log. Check that `tidelog projector` runs, or run `tidelog doctor`."


@dataclass(slots=True)
class ReadScope:
    """An attempt of a handler, or a delivery to an observer.

    Attributes:
        since: its reads show what the log had at this time of the monotonic clock.
        wasted: for how many seconds it has waited in vain. After `FRESH_SECONDS`, it waits no more until
            the stall is over.
    """

    since: float
    wasted: float = 0.0


read_scope: Final[ContextVar[ReadScope | None]] = ContextVar("tidelog_read_scope", default=None)


class _DatedEnd(NamedTuple):
    """The offset after all events that a partition had at the time `as_of`."""

    offset: int
    as_of: float


_NOTHING: Final = _DatedEnd(-1, -inf)


class _Lookup(NamedTuple):
    began: float
    task: asyncio.Task[int]


class LogEnds:
    """Looks up the ends of partitions. Callers share the lookups, and each partition has one at a time."""

    def __init__(self, look_up: Callable[[Partition], Coroutine[Any, Any, int]]) -> None:
        self._look_up = look_up
        self._latest: dict[Partition, _Lookup] = {}

    async def end(self, partition: Partition, since: float) -> _DatedEnd:
        """The end of a partition at the time `since` or later.

        Raises:
            TimeoutError: a lookup has been running for `FRESH_SECONDS`. It continues.
            LogError: the lookup has failed.
        """
        while True:
            lookup = self._latest.get(partition)
            if lookup is None or (lookup.task.done() and lookup.began < since):
                lookup = self._latest[partition] = self._start(partition)
            if not lookup.task.done():
                await asyncio.wait([lookup.task], timeout=lookup.began + FRESH_SECONDS - time.monotonic())
            if not lookup.task.done() or lookup.task.cancelled():
                raise TimeoutError
            if lookup.began >= since:
                return _DatedEnd(lookup.task.result(), lookup.began)

    @property
    def is_silent(self) -> bool:
        """Whether a lookup has been running for `FRESH_SECONDS`."""
        overdue = time.monotonic() - FRESH_SECONDS
        return any(not each.task.done() and each.began <= overdue for each in self._latest.values())

    async def close(self) -> None:
        """Cancel the lookups."""
        await cancel_and_wait(*(lookup.task for lookup in self._latest.values()))

    def _start(self, partition: Partition) -> _Lookup:
        began = time.monotonic()
        task = asyncio.create_task(self._look_up(partition))
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # its callers may have left
        return _Lookup(began, task)


@dataclass(slots=True)
class _KnownPartition:
    """What the handlers of a process know about one partition of the tables.

    A partition is *stalled* once `missed` is `FRESH_SECONDS` old, and until the tables have reached it.
    Handlers then only check whether they have, and do not wait.

    Attributes:
        shown: the latest end that the tables are known to have reached.
        given_up_as_of: for what the log had at this time, nobody waits any more.
        missed: the oldest end for which somebody has waited in vain, and when that wait began.
    """

    shown: _DatedEnd = _NOTHING
    given_up_as_of: float = -inf
    missed: _DatedEnd | None = None

    def end_stall(self) -> None:
        """Let all handlers wait again, even those that had given up."""
        self.missed = None
        self.given_up_as_of = -inf


@dataclass(slots=True)
class _KnownTables:
    partitions: defaultdict[Partition, _KnownPartition] = field(
        default_factory=lambda: defaultdict(_KnownPartition)
    )
    reminder: Reminder = field(default_factory=Reminder)


_known: Final[defaultdict[tuple[str, str], _KnownTables]] = defaultdict(_KnownTables)
"""By the address of the tables and the topic. All clients share it, since each attempt may open its own.

It needs no lock: a lost update costs one more catch-up.
"""


class LogCatchUp:
    """The catch-ups of one client. Where a `partition` is None, they cover all partitions.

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
        self, partition: Partition, job_id: JobId, timeout: float, scope: ReadScope
    ) -> JobRecord | None:
        """Read a job within a scope. A success is final, so it needs no catch-up.

        The handlers of a backlog share these queries, which makes up for the cost of their catch-up.
        """
        projection = await self._open_tables()
        progress = _known[projection.address, self._topic].partitions[partition]
        if scope.since <= max(progress.shown.as_of, progress.given_up_as_of):
            return await projection.job(job_id)
        reached = self._reached.get(partition)
        job = await projection.job_as_is(job_id)
        if job is not None and job.state is JobState.SUCCEEDED:
            return job
        await self.wait(partition, scope.since, timeout, scope)
        if progress.shown.offset != reached:
            job = await projection.job_as_is(job_id)
        return job or await projection.job(job_id)

    async def wait(
        self, partition: Partition | None, since: float, timeout: float, scope: ReadScope | None
    ) -> bool:
        """Wait a moment until the tables show what the log had at the time `since`. Returns whether they do.

        Within a `scope`, it does not wait for a stalled partition, and logs a warning if it fails.
        """
        projection = await self._open_tables()
        began = time.monotonic()
        tables = _KnownTables() if scope is None else _known[projection.address, self._topic]
        try:
            wanted = map(Partition, range(self._partitions())) if partition is None else [partition]
        except LogError:
            return False
        behind = [each for each in wanted if tables.partitions[each].shown.as_of < since]
        if (
            scope is not None
            and scope.wasted > FRESH_SECONDS / 2
            and await self._is_over(projection, tables, timeout)
        ):
            scope.wasted = 0.0
        wasted = 0.0 if scope is None else scope.wasted
        seconds = min(timeout, FRESH_SECONDS - wasted)
        waits = [self._wait_for(projection, each, tables.partitions[each], since, seconds) for each in behind]
        problems = [await waits[0]] if len(waits) == 1 else await gather(waits)  # a task would cost more
        problem = next(filter(None, problems), None)
        if problem is not None and scope is not None:
            scope.wasted = max(scope.wasted, wasted + time.monotonic() - began)  # reads may be concurrent
            _logger.log(
                tables.reminder.log_level, "Handlers and observers may read outdated jobs. %s", problem
            )
        return problem is None

    async def _is_over(self, projection: Projection, tables: _KnownTables, timeout: float) -> bool:
        """Whether a stall is over: the log responds, and the tables have all that was awaited in vain."""
        if self._ends.is_silent:
            return False
        for partition, progress in list(tables.partitions.items()):
            if (missed := progress.missed) is None:
                continue
            try:
                async with asyncio.timeout(min(timeout, FRESH_SECONDS)):
                    if not await projection.wait_for_offset(partition, missed.offset, timeout=0):
                        return False
            except (TidelogError, TimeoutError):
                return False
            progress.end_stall()
        return True

    async def _wait_for(
        self,
        projection: Projection,
        partition: Partition,
        progress: _KnownPartition,
        since: float,
        seconds: float,
    ) -> str | None:
        """Catch up in one partition. Returns why that has failed, or None."""
        if since <= progress.given_up_as_of or seconds <= 0:
            return _BEHIND
        began = time.monotonic()
        end: _DatedEnd | None = None
        try:
            async with asyncio.timeout(seconds):
                end = await self._ends.end(partition, since)
                if await _is_stalled(projection, partition, progress, end):
                    progress.given_up_as_of = max(progress.given_up_as_of, end.as_of)
                    return _BEHIND
                if end.offset != self._reached.get(partition):
                    await projection.wait_for_offset(partition, end.offset, timeout=inf)
                    self._reached[partition] = end.offset
        except TimeoutError:
            if end is None:
                return "The log has not responded in time. Run `tidelog doctor`."
            progress.missed = progress.missed or _DatedEnd(end.offset, began)
            return _BEHIND
        except ProjectionRefused as error:
            progress.given_up_as_of = time.monotonic() + _REFUSED_SECONDS
            return str(error)
        except TidelogError as error:  # it may concern only this client
            return str(error)
        progress.shown = max(progress.shown, end, key=lambda each: each.as_of)
        return None


async def _is_stalled(
    projection: Projection, partition: Partition, progress: _KnownPartition, end: _DatedEnd
) -> bool:
    missed = progress.missed
    if missed is None or time.monotonic() < missed.as_of + FRESH_SECONDS:
        return False
    offset = min(missed.offset, end.offset)  # a restore may have shortened the log
    if not await projection.wait_for_offset(partition, offset, timeout=0):
        return True
    progress.end_stall()
    return False
