"""Keeps recent copies of the partitions that an engine may have to take over (docs/adr/0016).

The consumer group says which partitions these are (`log/standbys.py`). Copies give way to the engine's own
partitions: `cpu_share.py` shares the CPU with them, and `reserve.py` the disk.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

from tidelog.inspection.origin import current_origin
from tidelog.log.port import Copies, Duties, Log
from tidelog.log.topics import Topics
from tidelog.roles.engine.cpu_share import CpuShare
from tidelog.roles.engine.replica import RECENT_SECONDS, Replica, in_thread
from tidelog.roles.engine.reserve import DiskReserve
from tidelog.roles.engine.store import StoreFailed, checkpoint_at_end
from tidelog.util.clock import Backoff, Reminder
from tidelog_events.errors import TidelogError

logger = logging.getLogger("tidelog.engine")

_LARGE_BYTES: Final = 32 * 1024 * 1024
"""A store of this size has at least 100,000 jobs, which take seconds to read."""
_BACKLOG_JOBS: Final = 50_000
"""So many waiting jobs make a takeover noticeably slower."""
_LONGEST_PAUSE_SECONDS: Final = 3_600.0


@dataclass(slots=True)
class _Held:
    """A partition of which the engine has, or is to have, a store.

    Attributes:
        task: keeps the copy recent.
        complete_at: the monotonic time up to which the store is known to have all entries.
        warm_at: the last monotonic time at which the store was not cold.
        backlog_at: the last monotonic time at which the partition had a backlog.
        has_given_way: whether the copy was deleted, because the disk is short or has failed.
    """

    replica: Replica
    task: asyncio.Task[None] | None = None
    complete_at: float = -inf
    warm_at: float = -inf
    backlog_at: float = -inf
    has_given_way: bool = False


class CopyKeeper:
    """Updates an engine's copies, says which are ready, and lends them to its takeovers.

    Args:
        interval: the seconds between two updates of a copy.
        patience: for how many seconds an owner counts as ready although its store is cold.
        on_change: called when `describe` may have another result.
    """

    def __init__(
        self,
        log: Log,
        topics: Topics,
        partitions: int,
        folder: Path | None,
        *,
        interval: float,
        patience: float,
        on_change: Callable[[], object],
    ) -> None:
        self._log, self._topics = log, topics
        self._interval, self._patience, self._on_change = interval, patience, on_change
        self._tidy_seconds = 4 * interval
        self._cpu = CpuShare()
        self.reserve = DiskReserve(folder, topics.prefix, self._spared, self._tidy_seconds)
        self._held = [_Held(Replica(log, topics, one, folder, self._cpu)) for one in range(partitions)]
        self._owned: Collection[int] = ()
        self._serving: Collection[int] = ()
        self._duties = Duties()
        self._tidying: asyncio.Task[None] | None = None
        self._tidy_at = -inf
        self._owned_nothing_at = time.monotonic()
        self._reminder = Reminder()

    def describe(self, assignment: frozenset[int], *, is_warming: bool) -> Copies:
        """What the consumer group has to know.

        The engine counts as ready for an assigned partition unless its store stays cold.
        With a time limit instead, a partition whose backlog takes long to restore would move back and forth.
        """
        since = time.monotonic() - self._patience
        cold = {one for one, held in enumerate(self._held) if held.replica.is_cold and held.warm_at <= since}
        ready = (assignment - cold) | self._ready()
        large = {one for one in assignment if self.reserve.sizes[one] >= _LARGE_BYTES}
        stored = (self.reserve.sizes.keys() | self._open_copies()) - ready
        since = time.monotonic() - RECENT_SECONDS  # each change is a rebalance on Kafka
        backlogs = ready & {one for one, held in enumerate(self._held) if held.backlog_at > since}
        return Copies(frozenset(ready), frozenset(stored), frozenset(large), is_warming, frozenset(backlogs))

    @property
    def lacks_copies(self) -> bool:
        """Whether a copy that the engine should have is not ready yet. One that has given way is left out."""
        wanted = (self._duties.incoming | self._duties.standby) - self._ready()
        return any(one in wanted and not held.has_given_way for one, held in enumerate(self._held))

    def follow(self, duties: Duties, owned: Collection[int], serving: Mapping[int, int]) -> None:
        """Start and stop copies.

        `owned` are the partitions whose stores a takeover or a term may use. `serving` has the number of jobs
        in memory for each partition whose takeover is complete.
        """
        self._duties, self._owned, self._serving = duties, owned, serving
        if not owned:
            self._owned_nothing_at = time.monotonic()
        for partition, held in enumerate(self._held):
            if not held.replica.is_cold:
                held.warm_at = time.monotonic()
            if partition in serving:
                held.complete_at, held.replica.backlog = time.monotonic(), serving[partition]
            if held.replica.backlog >= _BACKLOG_JOBS:
                held.backlog_at = time.monotonic()
            if held.task is not None and held.task.done():
                held.task = None
            is_wanted = partition not in owned and partition in duties.incoming | duties.standby
            if is_wanted and held.task is None:
                held.task = asyncio.create_task(self._keep(partition, held))
            elif not is_wanted and held.task is not None and not held.task.cancelling():
                held.task.cancel()
        if time.monotonic() >= self._tidy_at and (self._tidying is None or self._tidying.done()):
            self._tidy_at = time.monotonic() + self._tidy_seconds
            self._tidying = asyncio.create_task(self.reserve.tidy())

    @asynccontextmanager
    async def lend(self, partition: int) -> AsyncIterator[Replica | None]:
        """The store for the takeovers of a partition, once its copy has stopped.

        `follow` must have named the partition as owned, and must do so until the block has ended.
        """
        if partition >= len(self._held):
            yield None  # it was added to the topics, which the takeover reports
            return
        held = self._held[partition]
        self._cpu.note_takeover()
        try:
            if held.task is not None:
                await asyncio.wait([held.task])
            yield held.replica
        finally:
            await held.replica.close()

    async def close(self) -> None:
        """Stop all copies, and close their stores."""
        tasks = [task for task in (self._tidying, *(held.task for held in self._held)) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.gather(*(held.replica.close() for held in self._held))

    def _spared(self) -> set[int] | None:
        """The partitions whose stores may be opened next. RocksDB itself does not delete an open store."""
        needed = {*self._owned, *self._duties.incoming, *self._duties.standby}
        # While a broker starts, a group may assign nothing at all.
        return needed - {*self._serving, *self._open_copies()} if needed else None

    def _open_copies(self) -> set[int]:
        return {one for one, held in enumerate(self._held) if held.replica.store is not None}

    def _ready(self) -> set[int]:
        since = time.monotonic() - RECENT_SECONDS
        return {
            one
            for one, held in enumerate(self._held)
            if held.complete_at > since and not held.replica.is_cold
        }

    async def _keep(self, partition: int, held: _Held) -> None:
        """Keep a copy recent. If the partition is taken over, the store stays open for that."""
        failures, lost_bytes = Backoff(self._interval, _LONGEST_PAUSE_SECONDS), 0
        try:
            while True:
                next_at = (began := time.monotonic()) + self._interval
                try:
                    if not held.has_given_way:
                        await held.replica.open()  # so that a store from an earlier use gives way too
                    # More than the size of a deleted copy, or it would be read and deleted again and again.
                    await self._check_room(partition, 1.2 * lost_bytes)
                    await self._update(partition, held)
                    held.complete_at, held.has_given_way, lost_bytes = began, False, 0
                    failures.reset()
                except StoreFailed as error:
                    if held.replica.store is not None:
                        lost_bytes, next_at = (
                            self.reserve.sizes[partition],
                            time.monotonic() + failures.take(),
                        )
                    held.complete_at, held.has_given_way = -inf, True
                    await held.replica.close(delete=True)
                    self._log_failure(partition, error)
                except TidelogError as error:
                    self._log_failure(partition, error)
                except Exception:  # a bug in a copy must not stop the engine
                    logger.exception("The copy of partition %d failed. Trying again.", partition)
                self._on_change()
                await asyncio.sleep(next_at - time.monotonic())
        finally:
            if partition not in self._owned:
                await held.replica.close()

    async def _update(self, partition: int, held: _Held) -> None:
        replica = held.replica
        store = await replica.open()
        end = await checkpoint_at_end(self._log, replica.reader.state)
        if held.complete_at > -inf and store.checkpoint is not None and store.checkpoint.offset == end.offset:
            await in_thread(store.write, {}, end)  # an idle partition needs no reader
        else:
            origin = await current_origin(self._log, self._topics, len(self._held))
            await replica.update(end, origin, partial(self._turn, partition))
            # Otherwise the next update would begin again, without a word or a pause.
            await replica.check_age(store.checkpoint or end)

    @asynccontextmanager
    async def _turn(self, partition: int) -> AsyncIterator[None]:
        async with self._cpu.to_copy():
            await self._check_room(partition)
            yield

    async def _check_room(self, partition: int, more: float = 0) -> None:
        """Raise `StoreFailed` if a copy has to give way.

        A complete copy stays until the engine has had partitions of its own for a while. Just after a crash,
        it may be the only store of a partition that the group still counts to the dead process.
        """
        held = self._held[partition]
        is_owner = time.monotonic() - self._owned_nothing_at >= self._tidy_seconds
        if (is_owner and self._owned) or held.replica.is_cold or held.has_given_way:
            await self.reserve.check(more, is_incoming=partition in self._duties.incoming)

    def _log_failure(self, partition: int, error: TidelogError) -> None:
        message = "This engine has no recent copy of partition %d, so it would take it over slowly: %s"
        logger.log(self._reminder.log_level, message, partition, error)
