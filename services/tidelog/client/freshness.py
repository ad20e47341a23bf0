"""Whose writes a read must show, and the waits that let the tables show them.

A write only moves forwards, and `Freshness` has one wait for each of its moves:

    an outbox --projector--> `commands` or `links` --engine--> `transitions` --projector--> the tables
                             *accepted*                        *decided*

Each wait looks up how far its source reaches now, and waits until the next process has come that far. So it
covers all that had happened when it began, and serves all callers that came before it. A backlog of handlers
needs one for each round of claims.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, suppress
from enum import Enum, auto
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from tidelog.client.errors import DEFAULT_TIMEOUT, EngineBehind, OutboxBehind, ProjectionBehind
from tidelog.client.waiting import keep_on
from tidelog.inspection.lag import end_of_events
from tidelog.inspection.undecided import UndecidedWrites, outlast_pending
from tidelog.log.port import Log, LogError, LogUnavailable
from tidelog.log.topics import Topics
from tidelog.util.clock import Backoff, cancel_and_wait, gather
from tidelog_events import identity
from tidelog_events.identity import JobId, Partition, QueueName, partition_of
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_postgres.address import shown
from tidelog_postgres.errors import ProjectionUnavailable
from tidelog_projections.read.outbox import has_readable_outbox, newest_waiting

if TYPE_CHECKING:
    from tidelog.client.sending.exchange import Exchange
    from tidelog_projections.projection import Projection

_REPLY_SECONDS: Final = 0.5
"""If a reply takes longer, it may be lost, or its engine may be away."""

Subject: TypeAlias = JobId | QueueName | None
"""What a read is about: one job, one queue, or all queues."""
LastEvents: TypeAlias = dict[Partition, identity.Sequence]
"""Writes that are known by the last event that they have caused in each partition, as replies name it."""


class Writes(Enum):
    """Whose writes a read must show.

    A write is *accepted* once the log has its command, and *decided* once the log has its events. Most calls
    return only after that. But an enqueue and a step may return earlier (docs/adr/0024-the-log-confirms.md),
    and so does each enqueue by `send` or in SQL. Only accepted writes can make a read wait for an engine.

    In a handler or an observer, the *own* writes also include those of everybody else before it began.
    """

    NONE = auto()
    """The tables as they are: for a live page, or to continue a read that has waited already."""
    OWN_DECIDED = auto()
    OWN_ACCEPTED = auto()
    ALL_DECIDED = auto()
    ALL_ACCEPTED = auto()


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


_shown_as_of: Final[defaultdict[tuple[str, str, Partition], float]] = defaultdict(lambda: -inf)
"""By the address of the tables, the topic and the partition: the latest time whose events the tables show.

All clients share it, since each attempt may open its own. It needs no lock: a lost update costs one more
catch-up.
"""


class Freshness:
    """The waits of one reader. Only `Reads` calls them. Times are those of the monotonic clock.

    Its methods raise `ProjectionBehind` after their timeout, and the errors of the log and of Postgres.

    Args:
        open_tables, open_log: return the connections to Postgres and to the log.
        topics: the topic names of the installation.
        outboxes: the databases from which enqueues are forwarded to the log.
        exchange: sends the reader's commands, if it has any.
        partitions: returns their number, or raises `LogUnavailable`. Without it, the log is asked.
        loop: the event loop that keeps the connections, if other event loops may use them too.

    Attributes:
        written: the reader's own decided writes.
    """

    def __init__(
        self,
        open_tables: Callable[[], Awaitable[Projection]],
        open_log: Callable[[], Awaitable[Log]],
        topics: Topics,
        outboxes: Sequence[str],
        *,
        exchange: Exchange | None = None,
        partitions: Callable[[], int] | None = None,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        def shared(look_up: Callable[[Partition], Coroutine[Any, Any, int]]) -> LogEnds:
            return LogEnds(look_up) if loop is None else keep_on(loop, LogEnds(look_up))

        self.written: LastEvents = {} if exchange is None else exchange.written
        self._open_tables = open_tables
        self._open_log = open_log
        self._topics = topics
        self._topic = topics.transitions
        self._outboxes = outboxes
        self._exchange = exchange
        self._count = partitions
        self._undecided = UndecidedWrites(topics)
        self._may_read_state = True
        self._forwardings = shared(self._await_forwarding)
        self._decisions = shared(self._await_decisions)
        self._pings = shared(self._ping)
        self._ends = shared(self._look_up_end)
        self._reached: dict[Partition, int] = {}
        """The offsets that this reader has seen the tables reach. Others may have had earlier tables."""

    async def close(self) -> None:
        """Cancel the waits that their callers have left."""
        for each in (self._forwardings, self._decisions, self._pings, self._ends):
            await each.close()

    async def partitions(self, about: Subject) -> list[Partition]:
        """The partitions that a read concerns."""
        count = self._count() if self._count else await (await self._open_log()).partitions(self._topic)
        if about is None:
            return list(map(Partition, range(count)))
        return [partition_of(about.partition("/")[0], count)]

    # --- From the outboxes to the log

    async def forwarded(self, since: float, timeout: float) -> bool:
        """Wait until the log has the enqueues that were committed to the outboxes at the time `since`.

        It skips an outbox that does not exist, or that this role may not read, and then returns False.
        """
        if not self._outboxes:
            return True
        try:
            async with asyncio.timeout(timeout):
                skipped = await _outlast(self._forwardings, Partition(0), since)
        except TimeoutError as error:
            raise OutboxBehind(list(map(shown, self._outboxes)), timeout) from error
        return skipped == 0

    async def _await_forwarding(self, _: Partition) -> int:
        """Returns the number of skipped outboxes."""
        async with asyncio.timeout(DEFAULT_TIMEOUT):
            are_read = await gather(map(self._await_outbox, self._outboxes))
        return are_read.count(False)

    async def _await_outbox(self, address: str) -> bool:
        async with AsyncExitStack() as stack:
            database = await self._open_tables()
            if database.address != shown(address):  # web processes would multiply a lasting connection
                database = await stack.enter_async_context(await _connect_to_outbox(address))
            if not await database.read(has_readable_outbox):
                return False
            pauses = Backoff(0.005, _REPLY_SECONDS)
            newest = await database.read(newest_waiting, self._topics.commands)
            while newest is not None:
                await asyncio.sleep(pauses.take())
                newest = await database.read(newest_waiting, self._topics.commands, newest)
        return True

    # --- From accepted to decided

    async def own_decided(self, about: Subject, timeout: float) -> None:
        """Wait for the replies to the reader's enqueues that went ahead. `written` then includes them."""
        if self._exchange is not None:
            began = time.monotonic()
            if silent := await self._exchange.await_enqueues(about, min(timeout, _REPLY_SECONDS)):
                await _await_engines(self._pings, list(silent), began, began, timeout)

    async def pinged(self, about: Subject, since: float, timeout: float) -> None:
        """Wait for the commands that were accepted at the time `since`. `written` then includes them.

        This is the quickest way in a busy partition, but it needs an engine, and the right to send commands.
        """
        await _await_engines(self._pings, await self.partitions(about), since, time.monotonic(), timeout)

    async def all_decided(self, about: Subject, since: float, timeout: float) -> None:
        """Wait until all writes are decided that were accepted at the time `since`."""
        await _await_engines(self._decisions, await self.partitions(about), since, time.monotonic(), timeout)

    async def _await_decisions(self, partition: Partition) -> int:
        """Read the proof from the log, which writes nothing, or else ask the engine for it.

        A reader of Kafka needs connections of its own, so there a client that sends anyway asks first.
        """
        log = await self._open_log()
        async with asyncio.timeout(DEFAULT_TIMEOUT):
            if self._may_read_state and log.is_shared and self.written:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_REPLY_SECONDS):
                        return await self._ping(partition)
            if self._may_read_state:
                try:
                    await self._undecided.wait(log, partition)
                except LogError as error:
                    if not error.is_denied or self._exchange is None:
                        raise
                    self._may_read_state = False
                else:
                    return 0
            return await self._ping(partition)

    async def _ping(self, partition: Partition) -> int:
        if self._exchange is None:
            raise RuntimeError("This reader sends no commands.")
        ping = partial(self._exchange.ping, partition)
        await outlast_pending(await ping(), ping)
        return 0

    # --- From decided to the tables

    async def projected(self, events: LastEvents, timeout: float) -> None:
        """Wait until the tables have these events."""
        projection = await self._open_tables()

        async def reach(partition: Partition, sequence: identity.Sequence) -> None:
            if not await projection.wait_for(partition, sequence, timeout=timeout):
                raise ProjectionBehind(partition, timeout)

        await _all([reach(*each) for each in events.items() if each[1] != identity.NO_SEQUENCE])

    async def all_projected(self, about: Subject, since: float, timeout: float) -> None:
        """Wait until the tables show all that was decided at the time `since`."""
        projection = await self._open_tables()
        await _all(
            [
                self._wait_for(projection, each, since, timeout)
                for each in await self.partitions(about)
                if _shown_as_of[projection.address, self._topic, each] < since
            ]
        )

    async def job(self, job_id: JobId, since: float, timeout: float) -> JobRecord | None:
        """A job as it was at the time `since` or later. A success is final, so it needs no catch-up.

        The handlers of a backlog share these queries, which makes up for the cost of their catch-up. So do
        extra jobs, which start when their claim has caught up already.
        """
        projection = await self._open_tables()
        [partition] = await self.partitions(job_id)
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
        return job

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

    async def _look_up_end(self, partition: Partition) -> int:
        return await end_of_events(await self._open_log(), self._topic, partition)


async def _connect_to_outbox(address: str) -> Projection:
    from tidelog_projections.projection import Projection

    try:
        return await Projection.connect(address, max_connections=1)
    except ProjectionUnavailable as error:  # its message would blame TIDELOG_POSTGRES
        message = (
            f"The job may wait in the outbox {shown(address)}, which this process cannot read "
            f"({error.__cause__ or error}). Check that this database runs, and check TIDELOG_OUTBOX."
        )
        error.args = (message,)
        raise


async def _await_engines(
    waits: LogEnds, partitions: list[Partition], since: float, began: float, timeout: float
) -> None:
    async def wait(partition: Partition) -> None:
        try:
            async with asyncio.timeout(began + timeout - time.monotonic()):
                await _outlast(waits, partition, since)
        except TimeoutError as error:
            raise EngineBehind(partition, timeout) from error

    await _all(list(map(wait, partitions)))


async def _outlast(waits: LogEnds, partition: Partition, since: float) -> int:
    """Join a shared wait. It gives up in time, since its callers may have left, so start it again then."""
    while True:
        with suppress(TimeoutError, EngineBehind):
            return (await waits.end(partition, since)).offset


async def _all(waits: Sequence[Coroutine[Any, Any, object]]) -> None:
    if waits:
        await (waits[0] if len(waits) == 1 else gather(waits))  # a task would cost more
