"""Takes over a partition: fences the previous owner and restores the state (architecture: the engine).

The store on the local disk has what this host knew last. Only entries after that are read from the log.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import logging
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Lock
from typing import ParamSpec, TypeVar
from uuid import uuid4

from tidelog.core.changelog import POSITION_KEY, InputPositions, Restored, continues, restore
from tidelog.core.retention import Retention
from tidelog.core.state import PartitionState
from tidelog.engine.store import MAX_AGE, Store, StoreCheckpoint, StoreFailed, checkpoint_at_end, is_usable
from tidelog.log.port import Log, TopicPartition, Writer
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.state_reader import StateReader
from tidelog_events.identity import Partition
from tidelog_events.transitions import JobEvent

logger = logging.getLogger("tidelog.engine")

_LOST_COMMANDS = (
    "Up to %d commands are lost: enqueue missing jobs again. If engines may be down for so long, raise the"
    " topic's retention.ms."
)
_LOST_LINKS = (
    "Up to %d messages between partitions are lost: jobs may wait forever for a parent in another partition."
    " Look through `tidelog jobs --state AwaitingParent`, cancel jobs whose parents have ended, and enqueue"
    " them again."
)
_LOST_EVENTS = (
    "%s[%d]: %d events are missing that an engine wrote before it was killed. Jobs that were enqueued then"
    " may be lost: enqueue them again. If retention has deleted these events while no engine was running,"
    " raise the topic's retention.ms."
)

_KNOWN_TERMS = 4
"""How many earlier owners a position names. A store that was saved by a still earlier one is not used."""
_SEARCH_SECONDS = 10.0
_SCANNED_BYTES = 4 * 1024 * 1024
"""Entries are written to the store in parts of about this size."""

P = ParamSpec("P")
T = TypeVar("T")

_LIBC = ctypes.CDLL(None)
_restoring = Lock()
"""One state at a time is restored, because garbage collection can only be disabled for all threads."""


@dataclass(slots=True)
class Term:
    """An ownership term: the writer, state and input positions of a partition since its last takeover."""

    writer: Writer
    store: Store
    state: PartitionState
    positions: InputPositions

    async def close(self) -> None:
        """Close the writer and the store."""
        try:
            await self.writer.close()
        finally:
            await self.store.close()


async def take_over(
    log: Log,
    topics: Topics,
    partition: Partition,
    partitions: int,
    retention: Retention,
    folder: Path | None = None,
) -> Term:
    """Fence the previous owner, then restore everything that it committed.

    The order matters. Once the new writer is open, no older one can commit. So the end offset of the state is
    final if it is read after that.

    Args:
        log: the log.
        topics: the topics of the installation.
        partition: the partition to take over.
        partitions: how many there are.
        retention: how long ended jobs are kept.
        folder: holds the stores of all partitions; None for a temporary one.

    Raises:
        LogError: the log failed, or the state could not be read to its end.
        StoreFailed: the store on the local disk failed.
        UnreadableState, UnknownVersion: a later release wrote the state or an event.
    """
    writer = await log.writer(topics.transactional_id(partition))
    store: Store | None = None

    def open_store() -> Store:
        nonlocal store  # so that it is closed even if the takeover is cancelled now
        store = Store.open(None if folder is None else folder / f"{topics.prefix}-{partition}")
        return store

    try:
        reader = StateReader(log, topics, partition)
        end = await checkpoint_at_end(log, reader.state)
        store = await _in_thread(open_store)
        await _update(store, log, reader, end)
        events, lost = await reader.deferred_events(store.position())
        if lost:
            logger.error(_LOST_EVENTS, *reader.transitions, lost)
        # In a thread, because it takes seconds for 100,000 jobs, and this event loop serves other partitions.
        restored = await _in_thread(_restore, store, events, partition, partitions, retention)
        saved = restored.positions
        commands, links = (TopicPartition(topic, partition) for topic in (topics.commands, topics.links))
        positions = InputPositions(
            await _next_offset(log, commands, None if saved is None else saved.commands, _LOST_COMMANDS),
            await _next_offset(log, links, None if saved is None else saved.links, _LOST_LINKS),
        )
        if saved is not None and positions.commands == saved.commands:
            positions.decided = saved.decided
    except BaseException:
        try:
            await writer.close()
        finally:
            if store is not None:
                await store.close()
        raise
    state = restored.state
    state.terms = (*state.terms[-_KNOWN_TERMS:], (uuid4().hex[:8], state.sequence))
    return Term(writer, store, state, positions)


async def _in_thread(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a function in a thread. Waits for it even after a cancellation, since the store is closed next."""
    task = asyncio.create_task(asyncio.to_thread(function, *args, **kwargs))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        while not task.done():
            with suppress(asyncio.CancelledError, Exception):
                await asyncio.shield(task)
        raise


async def _update(store: Store, log: Log, reader: StateReader, end: StoreCheckpoint) -> None:
    """Read what the store lacks from the log: the newest entries, or all if it belongs to another log."""
    source, begin = reader.state, None
    if store.checkpoint is not None and is_usable(store.checkpoint, end):
        newest = await newest_records(log, [source], timeout=_SEARCH_SECONDS, key=POSITION_KEY.encode())
        position, saved = newest.get(source), store.position()
        if position is not None and saved is not None and continues(position.value or b"", saved):
            begin = store.checkpoint.offset
    if begin is None:
        await _in_thread(store.clear)
    newest_values: dict[str, bytes | None] = {}
    size, read_at = 0, end.saved_at
    async with aclosing(reader.entries(end.offset, begin=begin)) as parts:
        async for entries in parts:
            read_at = _check_not_suspended(read_at)
            for key, value in entries:
                newest_values.pop(key, None)  # keeps the order of the log
                newest_values[key] = value
                size += len(key) + len(value or b"")
            if size >= _SCANNED_BYTES:
                await _in_thread(store.write, newest_values)
                newest_values, size = {}, 0
    _check_not_suspended(read_at)
    await _in_thread(store.write, newest_values, end)


def _check_not_suspended(read_at: float) -> float:
    """Return the time. Raises `StoreFailed` if the log may have deleted tombstones since the last read."""
    now = time.time()
    if now - read_at > MAX_AGE:
        raise StoreFailed(f"The engine was suspended for {now - read_at:.0f} s while it read the state.")
    return now


def _restore(
    store: Store, events: list[JobEvent], partition: Partition, partitions: int, retention: Retention
) -> Restored:
    """Restore the state without garbage collection.

    A collection would visit all jobs, free nothing, and stop every thread while it runs.
    """
    with _restoring:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return restore(store.entries(), partition, partitions, retention, archive=store, events=events)
        finally:
            if was_enabled:
                gc.enable()
            release_free_memory()


def release_free_memory() -> None:
    """Return freed memory to the system. Otherwise glibc keeps 20 to 60 MB after a takeover or an import."""
    if trim := getattr(_LIBC, "malloc_trim", None):
        trim(0)


async def _next_offset(log: Log, source: TopicPartition, saved: int | None, advice: str) -> int:
    """The offset to continue at: the saved one, or the start of the log if that is higher.

    If it is higher, retention has deleted records that no engine has read. Some may be of aborted
    transactions, so the error says "up to".
    """
    start = await log.start_offset(source)
    if saved is None:
        return start
    if saved >= start:
        return saved
    logger.error(
        "%s[%d]: retention deleted offsets %d to %d before an engine read them. " + advice,
        source.topic,
        source.partition,
        saved,
        start - 1,
        start - saved,
    )
    return start
