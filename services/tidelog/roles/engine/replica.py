"""Brings the store of a partition up to date from `tidelog.state`, for a takeover or for a standby's copy.

A store is continued only if the log still has the history that the store was read from, and the tombstones
since its checkpoint. Otherwise it is read again from the start. Every part is written with a checkpoint, so
an interrupted read continues where it was. A long read asks the log to keep the tombstones meanwhile.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext, suppress
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

from msgspec.structs import replace

from tidelog.core.changelog import Origin, continues, origin_in
from tidelog.core.entries import POSITION_KEY
from tidelog.inspection.state_reader import StateReader
from tidelog.log.port import Log, LogError
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics, is_another
from tidelog.roles.engine.cpu_share import CpuShare
from tidelog.roles.engine.store import Store, StoreCheckpoint, StoreFailed

RECENT_SECONDS: Final = 45.0
"""A store that is at most this far behind is ready for a takeover."""
_COLD_SECONDS: Final = 4 * RECENT_SECONDS
"""Much longer, or a store that was just ready could turn cold in its takeover, and lose the partition."""
_POSITION_SECONDS: Final = 25.0
"""Longer than `TRANSACTION_SECONDS`, after which the log aborts the transaction of a crashed owner."""
_SCANNED_BYTES: Final = 4 * 1024 * 1024
"""Entries are written to the store in parts of about this size."""
_ASSUMED_SECONDS: Final = 3_600.0
"""How long Postgres keeps tombstones. It is also assumed of a topic whose setting cannot be read."""
_READ_SECONDS: Final = 1_800.0
"""This much of the tombstones' time, but at most half, is left for reading them."""
_KEEP_SECONDS: Final = _READ_SECONDS / 2
"""A long read asks the log this often to keep the tombstones. Short reads must not, or none would ever go."""
_YOUNG_SECONDS: Final = 60.0
"""A younger store is always used. Otherwise a topic with a tiny `delete.retention.ms` would allow no copy."""

P = ParamSpec("P")
T = TypeVar("T")


class Replica:
    """An engine's store of one partition. A copy stays open until the takeover that uses it.

    Attributes:
        store: the store, from `open` until `close` or `hand_over`.
        is_cold: whether it has begun to read all entries, or many old ones, and has not finished.
        backlog: about how many waiting jobs the partition had when that was last known.
        cpu: shared with the other partitions of the engine.
    """

    def __init__(
        self, log: Log, topics: Topics, partition: int, folder: Path | None, cpu: CpuShare | None = None
    ) -> None:
        self.store: Store | None = None
        self.is_cold = False
        self.backlog = 0
        self.cpu = cpu or CpuShare()
        self.reader = StateReader(log, topics, partition)
        self._log = log
        self._folder = None if folder is None else folder / f"{topics.prefix}-{partition}"

    async def open(self) -> Store:
        """The store, which is opened if necessary. Raises `StoreFailed`."""

        def open_store() -> Store:
            self.store = Store.open(self._folder)  # so that it can be closed even after a cancellation
            return self.store

        return self.store or await in_thread(open_store)

    def hand_over(self) -> None:
        """Leave it to an ownership term to close the store."""
        self.store = None

    async def close(self, *, delete: bool = False) -> None:
        """Close the store, if it is open."""
        store, self.store = self.store, None
        if store is not None:
            await store.close(delete=delete)

    async def update(
        self,
        end: StoreCheckpoint,
        origin: Origin | None,
        turn: Callable[[], AbstractAsyncContextManager[object]] = nullcontext,
    ) -> None:
        """Read the committed entries that the store lacks before `end`. Each part is written within a `turn`.

        Raises:
            LogError, StoreFailed, UnreadableState: the store keeps the parts that it has got.
        """
        store, source = await self.open(), self.reader.state
        newest = await newest_records(
            self._log, [source], timeout=_POSITION_SECONDS, key=POSITION_KEY.encode(), before=end.offset
        )
        position = newest[source].value if newest else None
        checkpoint = store.checkpoint
        if checkpoint is None or not await self._is_usable(store, checkpoint, end, position, origin):
            checkpoint, self.is_cold = None, end.offset > 0
            await in_thread(store.clear)
        # The newest position is written first, and older ones are skipped. So even a partial store names the
        # history of all its entries, although compaction has removed the positions between them.
        newest_values: dict[str, bytes | None] = {POSITION_KEY: position}
        size, read_at = 0, end.saved_at
        begin = None if checkpoint is None else checkpoint.offset
        # The store is as old as its oldest entry, whose tombstone may be still ahead.
        oldest = checkpoint or end
        async with aclosing(self.reader.parts(end.offset, begin=begin)) as parts:
            async for entries, offset in parts:
                read_at = _check_not_suspended(read_at)
                oldest = await self._keep_tombstones(oldest)
                for key, value in entries:
                    if key != POSITION_KEY:
                        newest_values.pop(key, None)  # keeps the order of the log
                        newest_values[key] = value
                        size += len(key) + len(value or b"")
                if size >= _SCANNED_BYTES:
                    self.is_cold |= abs(time.time() - oldest.saved_at) > _COLD_SECONDS
                    async with turn():
                        await in_thread(store.write, newest_values, replace(oldest, offset=offset))
                    newest_values, size = {}, 0
        async with turn():
            _check_not_suspended(read_at)
            if checkpoint is not None:
                await self.check_age(oldest, spare=0)
            await in_thread(store.write, newest_values, replace(end, kept_at=oldest.kept_at))
            self.backlog = await in_thread(store.estimate_backlog)
        self.is_cold = False

    async def check_age(self, checkpoint: StoreCheckpoint, spare: float = _READ_SECONDS) -> None:
        """Raise `StoreFailed` unless the log keeps the tombstones since a checkpoint for `spare` seconds."""
        if not await self._has_tombstones(age := _age(checkpoint), spare):
            raise StoreFailed(
                f"The store was {age / 60:.0f} minutes behind when the read ended, which is too long for the"
                f" tombstones of {self.reader.state.topic}. Give the engine more CPU time, or on Kafka"
                " raise the topic's delete.retention.ms."
            )

    async def _keep_tombstones(self, checkpoint: StoreCheckpoint) -> StoreCheckpoint:
        """Ask the log to keep the tombstones after a checkpoint, if it surely has all of them still."""
        now = time.time()
        if _KEEP_SECONDS < _age(checkpoint) < _READ_SECONDS and await self._log.keep_tombstones(
            self.reader.state
        ):
            return replace(checkpoint, kept_at=now)
        return checkpoint

    async def _is_usable(
        self,
        store: Store,
        checkpoint: StoreCheckpoint,
        end: StoreCheckpoint,
        position: bytes | None,
        origin: Origin | None,
    ) -> bool:
        """Whether the store is an earlier copy of the partition, which now has this position."""
        if (checkpoint.format, checkpoint.source) != (
            end.format,
            end.source,
        ) or checkpoint.offset > end.offset:
            return False
        saved = store.position()
        if position is None or saved is None or not continues(position, saved, checkpoint.offset):
            return False
        known = origin_in(saved)
        if known is not None and origin is not None and is_another(known.state, origin.state):
            return False
        return await self._has_tombstones(_age(checkpoint), _READ_SECONDS)

    async def _has_tombstones(self, age: float, spare: float) -> bool:
        """Whether the log has the tombstones of so many seconds. Without them, purged jobs would reappear."""
        if age < _YOUNG_SECONDS:
            return True
        topic, kept = self.reader.state.topic, None
        try:
            if (found := (await self._log.describe_topics([topic])).get(topic)) is not None:
                kept = found.tombstone_seconds
        except LogError as error:
            if not error.is_denied:
                raise
        kept = _ASSUMED_SECONDS if kept is None else kept
        return age < kept - min(spare, kept / 2)


async def in_thread(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a function in a thread. Waits for it even after a cancellation, since the store is closed next."""
    task = asyncio.create_task(asyncio.to_thread(function, *args, **kwargs))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        while not task.done():
            with suppress(asyncio.CancelledError, Exception):
                await asyncio.shield(task)
        raise


def _age(checkpoint: StoreCheckpoint) -> float:
    """For how many seconds the log has been counting down the tombstones that a store lacks."""
    return abs(time.time() - max(checkpoint.saved_at, checkpoint.kept_at))


def _check_not_suspended(read_at: float) -> float:
    """Return the time. Raises `StoreFailed` if the log may have deleted tombstones since the last read."""
    now = time.time()
    if (gap := abs(now - read_at)) > _READ_SECONDS:  # a clock that was set back may hide a suspension
        raise StoreFailed(f"The engine was suspended for {gap:.0f} s while it read the state.")
    return now
