"""Takes over a partition: fences the previous owner and restores the state (architecture: the engine).

The store on the local disk has what this host has served or copied. Only later entries are read from the log.
"""

import ctypes
import gc
import logging
from dataclasses import dataclass, replace
from itertools import chain
from threading import Lock
from uuid import uuid4

from tidelog.core.changelog import (
    InputMarks,
    InputPositions,
    Origin,
    Restored,
    misplaced_queue,
    origin_in,
    restore,
    term_name,
)
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog.inspection.lost_ends import InputNotes, LostInput, check_ends, lost_from
from tidelog.inspection.origin import (
    check_origin,
    current_origin,
    ids_by_topic,
    is_replaced,
    partitions_added,
    state_lost,
)
from tidelog.inspection.state_reader import StateReader
from tidelog.inspection.transactions import check_abort_has_ended
from tidelog.log.port import Isolation, Log, TopicPartition, Writer
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics, TopicWatch, is_another
from tidelog.roles.engine.replica import Replica, in_thread
from tidelog.roles.engine.store import Store, checkpoint_at_end
from tidelog.util.clock import wall_clock
from tidelog.util.shell import suggest
from tidelog_events.identity import Partition
from tidelog_events.transitions import JobEvent

logger = logging.getLogger("tidelog.engine")

_EXPIRED_INPUT = "%s[%d]: retention deleted offsets %d to %d before an engine read them. Up to %d %s are lost"
_RAISE_RETENTION = "If engines may be down for so long, raise the topic's retention.ms."
_AFTER_LINKS = (
    "Jobs may wait forever for a parent in another partition. Look through `tidelog jobs --state"
    " AwaitingParent`, cancel jobs whose parents have ended, and enqueue them again."
)
_LOST_EVENTS = "%s[%d]: %d events are missing that an engine wrote before it was killed"
_AFTER_EVENTS = (
    "Jobs that were enqueued then may be lost: enqueue them again. If retention has deleted these events"
    " while no engine was running, raise the topic's retention.ms."
)
_REPLACED_INPUT = (
    "%s[%d] was deleted and created again, so the engine reads it from its start. What the old topic had from"
    " offset %d on is lost"
)
_LOST_END = (
    "%s[%d] has lost its end, from offset %d on. The records before offset %d had taken effect. Later ones"
    " that no engine had read are lost"
)
_ORPHANS = (
    "Partition %d has jobs or settings of the queue %s, which belongs to another partition since partitions"
    " were added. These jobs never run, and other queues may be affected too. Enqueue them again (%s), and"
    " set pauses, limits and schedules again."
)
_AFTER_COMMANDS = "Enqueue missing jobs again."
_REPLACED_EVENTS = "%s[%d] was deleted and created again. Jobs continue, but their history is lost"
_AFTER_HISTORY = "Run `tidelog rebuild`, and `tidelog observers seek NAME beginning` for each observer."

_KNOWN_TERMS = 6
"""How many earlier terms a position names. A store from an even earlier term is not used. A standby's copy
must outlast the failed terms after which an owner declines its partition."""
_SEARCH_SECONDS = 10.0

_LIBC = ctypes.CDLL(None)


class _PausedCollection:
    """Disables garbage collection, which all threads share, until the last thread has left its block."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._was_enabled: list[bool] = []

    def __enter__(self) -> None:
        with self._lock:
            self._was_enabled.append(gc.isenabled())
            gc.disable()

    def __exit__(self, *_: object) -> None:
        with self._lock:
            if self._was_enabled.pop():
                gc.enable()


_paused_collection = _PausedCollection()


@dataclass(slots=True)
class Term:
    """An ownership term: the writer, state and input positions of a partition since its last takeover."""

    writer: Writer
    store: Store
    state: PartitionState
    positions: InputPositions
    watch: TopicWatch
    notes: InputNotes
    command_marks: InputMarks
    link_marks: InputMarks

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
    replica: Replica | None = None,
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
        replica: the engine's store of the partition; None for a temporary one.

    Raises:
        LogError: the log failed, or the state could not be read to its end.
        ForeignState: the state was written for other topics or was deleted, or a topic has lost its end.
        StoreFailed: the store on the local disk failed.
        UnreadableState, UnknownVersion: a later release wrote the state or an event.
    """
    if partition >= partitions:
        raise partitions_added(topics, partitions, await log.partitions(topics.commands))
    writer = await log.writer(topics.transactional_id(partition))
    replica = replica or Replica(log, topics, partition, None)
    try:
        # Before any offset is read: if a topic is replaced after this, the watch notices.
        origin = await current_origin(log, topics, partitions)
        reader = replica.reader
        end = await checkpoint_at_end(log, reader.state)
        await replica.update(end, origin)
        store = await replica.open()
        position = store.position()
        notes = InputNotes()
        if origin is not None:
            await _check_state(log, topics, reader, position, origin)
            notes = (await check_ends(log, topics, [partition]))[partition]
            await check_abort_has_ended(log, topics, partition)
            saved = None if position is None else origin_in(position)
            if saved is not None and is_another(saved.transitions, origin.transitions):
                _report_loss(notes, _REPLACED_EVENTS % reader.transitions, _AFTER_HISTORY)
        events, lost = await reader.deferred_events(position)
        if lost:
            _report_loss(notes, _LOST_EVENTS % (*reader.transitions, lost), _AFTER_EVENTS)
        # In a thread, because it takes seconds for 100,000 jobs, and this event loop serves other partitions.
        async with replica.cpu.to_restore(replica.backlog + len(events)):
            restored = await in_thread(_restore, store, events, partition, partitions, retention)
        positions = await _next_positions(log, topics, restored, origin, notes)
        watch = TopicWatch(log, ids_by_topic(origin, topics) | await log.topic_ids([topics.replies]))
    except BaseException:
        try:
            await writer.close()
        finally:
            await replica.close()
        raise
    replica.hand_over()
    state = restored.state
    state.terms = (*state.terms[-_KNOWN_TERMS:], (term_name(uuid4().hex[:8], end.offset), state.sequence))
    if origin is not None and restored.positions is not None and restored.positions.origin is None:
        _report_orphans(state, partitions)
    marks = InputMarks(positions.last_command), InputMarks(positions.last_link)
    return Term(writer, store, state, positions, watch, notes, *marks)


def _report_loss(notes: InputNotes, what: str, advice: str) -> None:
    """Log a loss of records, and note it for `tidelog doctor`."""
    logger.error("%s. %s", what, advice)
    notes.add_loss(LostInput(int(wall_clock()), what, advice))


def _report_orphans(state: PartitionState, partitions: int) -> None:
    """Log an error if the state has a queue of another partition.

    Engines before 0.4 kept running after partitions were added. No partition count fits such a state, so it
    is served anyway.
    """
    keys = chain(state.jobs, state.settings, state.schedules)
    if (queue := misplaced_queue(keys, state.partition, partitions)) is not None:
        logger.error(_ORPHANS, state.partition, queue, suggest("jobs", queue=queue))


def _restore(
    store: Store, events: list[JobEvent], partition: Partition, partitions: int, retention: Retention
) -> Restored:
    """Restore the state without garbage collection.

    A collection would visit all jobs, free nothing, and stop every thread while it runs.
    """
    try:
        with _paused_collection:
            return restore(store.entries(), partition, partitions, retention, archive=store, events=events)
    finally:
        release_free_memory()


def release_free_memory() -> None:
    """Return freed memory to the system. Otherwise glibc keeps 20 to 60 MB after a takeover or an import."""
    if trim := getattr(_LIBC, "malloc_trim", None):
        trim(0)


async def _check_state(
    log: Log, topics: Topics, reader: StateReader, position: bytes | None, origin: Origin
) -> None:
    """Raise `ForeignState` unless the partition is new, or its state was written for these topics."""
    if position is None:
        if await newest_records(log, [reader.transitions], timeout=_SEARCH_SECONDS):
            raise state_lost(topics, reader.state.partition)
        return
    check_origin(origin_in(position), origin, topics)


async def _next_positions(
    log: Log, topics: Topics, restored: Restored, origin: Origin | None, notes: InputNotes
) -> InputPositions:
    """Where to continue: at the saved offsets, or at the first new record before them. Updates `notes`."""
    state, saved = restored.state, restored.positions
    commands, links = (TopicPartition(topic, state.partition) for topic in (topics.commands, topics.links))
    if saved is None:
        return InputPositions(await log.start_offset(commands), await log.start_offset(links), origin=origin)
    known, found = ids_by_topic(saved.origin, topics), ids_by_topic(origin, topics)

    async def new_from(source: TopicPartition, offset: int, advice: str) -> int | None:
        """The offset from which an input has other records than those that were read, if there is one."""
        if origin is None:
            return None
        if await is_replaced(log, source, offset, known=known.get(source.topic), found=found[source.topic]):
            _report_loss(notes, _REPLACED_INPUT % (*source, offset), advice)
            notes.epochs.pop(source.topic, None)
            return 0
        if (first := await lost_from(log, topics, source, saved, notes)) is not None:
            _report_loss(notes, _LOST_END % (*source, first, offset), advice)
        return first

    positions = replace(saved, origin=origin)
    if (first := await new_from(commands, saved.commands, _AFTER_COMMANDS)) is not None:
        if first <= saved.commands:
            positions.commands, positions.decided, positions.last_command = first, 0, None
            positions.overtaken = None
        else:  # the waiting command is still there, but some that have overtaken it are not
            positions.overtaken = first, 0
        end = await log.end_offset(commands, Isolation.UNCOMMITTED)
        for key, dependent in state.deferred.items():  # they wait for an offset that is gone
            dependent.until = end
            state.remote_dependents.changed[key] = None
    if (first := await new_from(links, saved.links, _AFTER_LINKS)) is not None:
        positions.links, positions.last_link = first, None
    next_command = await _next_offset(log, commands, positions.commands, notes, "commands", _AFTER_COMMANDS)
    if next_command != positions.commands:
        positions.commands, positions.decided = next_command, 0
    positions.links = await _next_offset(log, links, positions.links, notes, "messages", _AFTER_LINKS)
    return positions


async def _next_offset(
    log: Log, source: TopicPartition, saved: int, notes: InputNotes, noun: str, advice: str
) -> int:
    """The offset to continue at: the saved one, or the start of the log if that is higher.

    If it is higher, retention has deleted records that no engine has read. Some may belong to aborted
    transactions, so the error says "up to".
    """
    start = await log.start_offset(source)
    if saved < start:
        what = _EXPIRED_INPUT % (*source, saved, start - 1, start - saved, noun)
        _report_loss(notes, what, f"{advice} {_RAISE_RETENTION}")
    return max(saved, start)
