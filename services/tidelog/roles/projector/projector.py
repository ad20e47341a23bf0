"""Writes the events in the log to Postgres.

The consumer group only distributes the partitions. The offset to continue from is in Postgres, written in the
same transaction as the rows. So a projector may be killed at any time, and two may work on one partition.

A batch that meets a lock continues in the background while its partition is paused. Only the oldest such
batch waits for its lock. The others try again and again, so that they do not occupy all connections.
"""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from typing import TYPE_CHECKING, Final

from tidelog.inspection.mismatches import Mismatch, find_mismatches
from tidelog.log.port import LogUnavailable, OffsetOutOfRange, TopicPartition
from tidelog.log.topics import TopicWatch
from tidelog.log.traffic import BatchLimit
from tidelog.roles.projector.batching import READ_SECONDS, Batcher
from tidelog.roles.projector.records import entry_of, store
from tidelog.roles.projector.roster_repair import RosterRepair
from tidelog.roles.projector.usage_repair import UsageRepair
from tidelog.util.clock import Backoff, Clock, pause, unless_stopped, wall_clock
from tidelog.util.formatting import listed
from tidelog_events.codec import UnknownVersion
from tidelog_events.errors import TidelogError
from tidelog_events.identity import Partition
from tidelog_postgres.address import PostgresAddress
from tidelog_postgres.connection import SCHEMA
from tidelog_postgres.errors import ProjectionError, ProjectionUnavailable
from tidelog_projections.apply import begin
from tidelog_projections.errors import MISMATCH_ADVICE, BatchesLost, RowsLocked, SequenceGap
from tidelog_projections.tables.position import EventBatch, LogEntry, ProjectionPosition
from tidelog_projections.wakeups import Listener

if TYPE_CHECKING:
    from tidelog.log.port import Log, Member, Reader, Record
    from tidelog.log.topics import Topics
    from tidelog_events.instants import Instant
    from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog.projector.projector")

BATCH_RECORDS: Final = 5_000
"""The most records in a batch. It takes some tenths of a second, so a stop is quick."""
_SMALL_BATCH: Final = 500
"""After fewer records, the projector pauses for as long as it took to write them, so that more can come.

A batch takes 3 ms of CPU time, however small it is. The projector does not pause while a reader catches up
with the log. That reader may be a handler, and the next events then come only after it.
"""
_PAUSE_SECONDS: Final = 0.25
_WRITE_SECONDS: Final = 10.0
"""After a write that fails later than this, batches get fewer records. Otherwise it would time out again."""
_FIND_SECONDS: Final = 20.0
_DELETE_OLD_SECONDS: Final = 3_600.0
_RETRY_DELETING_SECONDS: Final = 60.0
_CHECK_SECONDS: Final = 2.0
_FINISH_SECONDS: Final = 5.0
_RETRY_BLOCKED_SECONDS: Final = 2.0


class PositionNotInLog(TidelogError):
    """The next record is not in the log: it was deleted too early, or this is another log."""


class AnotherLog(TidelogError):
    """The last record that was read is not in the log: the rows in Postgres come from another log."""


@dataclass(slots=True)
class ProjectorCounters:
    """What a projector has done since it was created.

    Attributes:
        records: records that were written.
        rejected: how many of them went to `projection_rejects`.
        retries: retries after errors of the log or Postgres.
    """

    records: int = 0
    rejected: int = 0
    retries: int = 0


class _PositionChanged(Exception):
    """A rebuild, a crash or another projector changed the position in Postgres."""


class Projector:
    """Writes the events of its partitions to Postgres.

    Args:
        log: the log with the events.
        topics: the names of the installation's topics.
        projection: the database.
        delay: how long to collect events before writing them, in seconds. A waiting reader ends the delay.
        log_address: the DSN of a log in Postgres. If the tables are behind a pooler, the projector listens
            for waiting readers there.
        batch_records: the most records read at once.
        clock: the wall clock.

    Attributes:
        stopped: the partitions that need an operator, and why. The others continue. After a rebuild, the
            stopped ones continue too.
        counters: what was done so far.
        complete_until: Postgres shows everything that happened up to this time. None until that is known, and
            while this projector has no partitions.
    """

    def __init__(
        self,
        log: Log,
        topics: Topics,
        projection: Projection,
        *,
        delay: float = 0.0,
        log_address: str | None = None,
        batch_records: int = BATCH_RECORDS,
        clock: Clock = wall_clock,
    ) -> None:
        self._log = log
        self._topics = topics
        self._projection = projection
        self._delay = delay
        self._others = [] if log_address is None else [PostgresAddress.resolve(log_address)]
        self._batch_records = batch_records
        self._limit = BatchLimit(batch_records, least=1, seconds=_WRITE_SECONDS)
        self._clock = clock
        self._assigned: frozenset[Partition] = frozenset()
        self._verified: frozenset[Partition] = frozenset()
        """The assigned partitions, once `_open` has compared their positions with the log."""
        self._usage = UsageRepair(log, topics, projection, clock)
        self._member: Member | None = None
        self._positions: dict[Partition, ProjectionPosition] = {}
        self._blocked: dict[Partition, asyncio.Task[None]] = {}
        self._watch = TopicWatch(log, {})
        self._backoff = Backoff()
        self._checked_at = -inf
        self.stopped: dict[Partition, TidelogError] = {}
        self.counters = ProjectorCounters()
        self.complete_until: Instant | None = None

    @property
    def has_joined(self) -> bool:
        """Whether its group has told it which partitions it has, if any."""
        return self._member is not None and self._member.has_joined

    @property
    def next_offsets(self) -> dict[TopicPartition, int]:
        """The next offset of each assigned partition whose position has been read."""
        return {
            self._source(partition): self._positions[partition].next_offset
            for partition in self._assigned & self._positions.keys()
        }

    async def run(self, stop: asyncio.Event) -> None:
        """Run until `stop` is set, then read what is in the log, for up to 5 s, and leave the consumer group.

        If the log or Postgres is unavailable, it logs a warning and retries.

        Raises:
            SequenceGap, PositionNotInLog, AnotherLog, UnknownVersion: all partitions of this process need an
                operator. If only some do, the reasons are in `stopped` and in the log file.
            ProjectionRefused: Postgres rejects the writes.
            LogMoved: the log has moved to another address.
        """
        has_ended = asyncio.Event()
        housekeeping = asyncio.create_task(self._keep_house(has_ended), name="tidelog housekeeping")
        repair = RosterRepair(self._log, self._topics, self._projection)
        repairing = asyncio.create_task(
            repair.run(has_ended, lambda: self._assigned - self.stopped.keys()), name="tidelog roster repair"
        )
        counting = asyncio.create_task(
            self._usage.run(has_ended, lambda: self._verified - self.stopped.keys()),
            name="tidelog usage repair",
        )
        try:
            await self._take_part(stop)
        finally:
            has_ended.set()
            await asyncio.gather(housekeeping, repairing, counting)

    async def _take_part(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            try:
                member = self._member = await self._log.join(
                    self._topics.projector_group, self._topics.transitions
                )
                try:
                    member.report_offsets(lambda: self.next_offsets)
                    await self._project(member, stop)
                finally:
                    await member.close()
            except LogUnavailable as error:
                await self._back_off(stop, error)

    async def _project(self, member: Member, stop: asyncio.Event) -> None:
        while not stop.is_set():
            try:
                await self._project_assigned(member, stop)
            # After `OffsetOutOfRange`, `_open` finds the partition and stops it.
            except (ProjectionUnavailable, OffsetOutOfRange) as error:
                await self._back_off(stop, error)
            except _PositionChanged, BatchesLost:
                _logger.info(
                    "A rebuild, a crash or another projector changed the position in Postgres. Continuing"
                    " from there."
                )

    async def _back_off(self, stop: asyncio.Event, error: TidelogError) -> None:
        self.counters.retries += 1
        _logger.log(self._backoff.log_level, "The projector cannot continue; retrying: %s", error)
        await self._backoff.pause(stop)

    async def _project_assigned(self, member: Member, stop: asyncio.Event) -> None:
        """Read the assigned partitions from their positions in Postgres, until the assignment changes."""
        assigned = frozenset(map(Partition, member.assignment))
        if assigned != self._assigned:
            self.complete_until = None
        self._assigned = assigned
        complete: dict[Partition, Instant] = {}
        reader = await self._open(assigned)
        listener = Listener(self._projection.postgres, self._others)
        batcher = Batcher(listener, self._delay, self._batch_records)
        try:
            while not stop.is_set() and member.assignment == assigned:
                self._raise_if_all_stopped(assigned)
                if time.monotonic() - self._checked_at >= _CHECK_SECONDS:
                    await unless_stopped(stop, self._check_positions(assigned))
                if reader is None:  # this projector has no partition to read
                    await listener.release()
                    await unless_stopped(stop, member.changed(timeout=READ_SECONDS))
                    continue
                self._resume_unblocked(reader)
                batcher.max_records = min(self._limit.size, self._batch_records)
                records = await batcher.read(reader, stop)
                read_at = self._clock()
                began = time.monotonic()
                has_stopped = await self._limit.measure(self._write(reader, records, assigned), len(records))
                if has_stopped:  # the new reader leaves out the partition that has stopped
                    await self._cancel_blocked()
                    await reader.close()
                    reader = await self._open(assigned)
                else:
                    self._advance_complete_until(complete, records, read_at, was_full=batcher.was_full)
                await member.changed(timeout=_rest_seconds(records, began, listener))
            if reader is not None and member.assignment == assigned:
                await self._finish(reader, assigned)
        finally:
            await self._cancel_blocked()
            await listener.close()
            if reader is not None:
                await reader.close()

    def _advance_complete_until(
        self, complete: dict[Partition, Instant], records: list[Record], read_at: Instant, *, was_full: bool
    ) -> None:
        """Note in `complete` up to when each partition is written. The earliest of these times counts."""
        if self._blocked or not self.stopped.keys().isdisjoint(self._assigned):
            return
        if not (was_full or self._log.traffic.is_slow):
            complete.update(dict.fromkeys(self._assigned, read_at))  # the other partitions had no more
        for partition in {Partition(record.partition) for record in records}:
            complete[partition] = self._positions[partition].last_event_at or read_at
        if complete.keys() == self._assigned:
            self.complete_until = min(complete.values())

    async def _finish(self, reader: Reader, assigned: frozenset[Partition]) -> None:
        """Read to the end of the log as it is now.

        If the engines have stopped too, Postgres would otherwise show their last jobs as running until the
        next start.
        """
        deadline = time.monotonic() + _FINISH_SECONDS
        sources = map(self._source, assigned - self.stopped.keys())
        ends = {source: await self._log.end_offset(source) for source in sources}
        while any(reader.position(source) < end for source, end in ends.items()):
            self._resume_unblocked(reader)
            records = await reader.read(max_records=self._batch_records, timeout=_PAUSE_SECONDS)
            if await self._write(reader, records, assigned) or time.monotonic() > deadline:
                return

    async def _keep_house(self, stop: asyncio.Event) -> None:
        """Once an hour, delete the rows that are too old to keep. No event waits for this."""
        while not stop.is_set():
            try:
                await unless_stopped(stop, self._projection.delete_old(self._clock()))
            except ProjectionError as error:
                _logger.warning("The projector could not delete old rows; retrying in a minute: %s", error)
                await pause(stop, _RETRY_DELETING_SECONDS)
            else:
                await pause(stop, _DELETE_OLD_SECONDS)

    def _raise_if_all_stopped(self, assigned: frozenset[Partition]) -> None:
        if assigned and self.stopped.keys() >= assigned:
            # The first reason: other partitions may have stopped because of it.
            raise next(error for partition, error in self.stopped.items() if partition in assigned)

    async def _check_positions(self, assigned: frozenset[Partition]) -> None:
        """Raise `_PositionChanged` if Postgres has lost batches, or a stopped partition was rebuilt.

        Postgres loses its newest commits in a crash. On a quiet partition, no later batch would reveal that.
        """
        self._checked_at = time.monotonic()
        await self._projection.read(begin, SCHEMA)  # `tidelog restore` notices projectors by this lock
        stored = await self._projection.positions()
        for partition in assigned - self.stopped.keys():
            position = stored.get(partition, ProjectionPosition(partition))
            if position.is_before(self._positions[partition].last):
                raise _PositionChanged
        for partition in sorted(self.stopped.keys() & assigned):
            if await self._has_position_changed(partition):
                del self.stopped[partition]
                raise _PositionChanged

    async def _open(self, assigned: frozenset[Partition]) -> Reader | None:
        """A reader of the partitions that have not stopped, from their positions in Postgres."""
        self._verified = frozenset()
        positions = await self._projection.positions()
        await self._log.check_not_moved()  # otherwise the positions may be those of the new log
        self._watch = TopicWatch(self._log, await self._log.topic_ids([self._topics.transitions]))
        marks = {self._source(one): each.last for one, each in positions.items() if each.last is not None}
        gone: dict[TopicPartition, Mismatch] = {}
        if all(self._source(partition) in marks for partition in assigned):
            marks = {source: mark for source, mark in marks.items() if source.partition in assigned}
        elif marks:  # only the partitions of other projectors may show that an unread one is of another log
            count = await self._log.partitions(self._topics.transitions)
            gone = {source: Mismatch.NO_RECORD for source in marks if source.partition >= count}
        existing = {source: mark for source, mark in marks.items() if source not in gone}
        mismatches = gone | await find_mismatches(self._log, existing, timeout=_FIND_SECONDS)
        offsets: dict[TopicPartition, int] = {}
        for partition in sorted(assigned - self.stopped.keys()):
            source = self._source(partition)
            start, end = await self._log.start_offset(source), await self._log.end_offset(source)
            position = positions.get(partition, ProjectionPosition(partition, next_offset=start))
            self._positions[partition] = position
            if not start <= position.next_offset <= end:
                self._stop(partition, _position_not_in_log(source, position.next_offset, start, end))
            elif source in mismatches:
                self._stop(partition, _another_log(source, marks[source].offset, mismatches[source]))
            else:
                offsets[source] = position.next_offset
        if mismatches and mismatches.keys() == marks.keys():
            # None of the records that were read is in this log. So the unread partitions must stop too.
            self._stop_unread([source for source in offsets if source not in marks])
            offsets = {source: offset for source, offset in offsets.items() if source in marks}
        if offsets:
            await self._usage.begin()
        self._verified = assigned
        return await self._log.reader(offsets) if offsets else None

    async def _write(self, reader: Reader, records: list[Record], assigned: frozenset[Partition]) -> bool:
        """Write records, all partitions at the same time. Returns whether a partition was stopped."""
        if records:
            # Once a record of a new topic is written, `_open` takes that topic for the right one.
            await self._watch.check_now()
        else:
            await self._watch.check(is_idle=True)
        by_partition: defaultdict[Partition, list[Record]] = defaultdict(list)
        for record in records:
            by_partition[Partition(record.partition)].append(record)
        for partition in assigned - self.stopped.keys() - self._blocked.keys():
            # Store the position after aborted transactions, too, although they have no records. Otherwise it
            # looks as if unread events were lost, once retention has deleted them.
            if reader.position(self._source(partition)) > self._positions[partition].next_offset:
                by_partition.setdefault(partition, [])
        if not by_partition:
            return False
        results = await asyncio.gather(
            *(self._write_or_pause(reader, partition, part) for partition, part in by_partition.items()),
            return_exceptions=True,
        )
        for result in results:
            if isinstance(result, BaseException):
                raise result
        self._backoff.reset()
        return not self.stopped.keys().isdisjoint(by_partition)

    async def _write_or_pause(self, reader: Reader, partition: Partition, records: list[Record]) -> None:
        next_offset = reader.position(self._source(partition))

        async def keep_trying() -> None:
            while True:
                with suppress(RowsLocked):
                    return await self._write_partition(partition, records, next_offset)
                await asyncio.sleep(_RETRY_BLOCKED_SECONDS)

        try:
            await self._write_partition(partition, records, next_offset)
        except RowsLocked as error:
            _logger.warning("Partition %d waits, because %s. `tidelog doctor` names it.", partition, error)
            reader.pause(self._source(partition))
            self._blocked[partition] = asyncio.create_task(keep_trying(), name="tidelog blocked batch")

    def _resume_unblocked(self, reader: Reader) -> None:
        for partition in [partition for partition, task in self._blocked.items() if task.done()]:
            self._blocked.pop(partition).result()
            if partition not in self.stopped:
                reader.resume(self._source(partition))

    async def _cancel_blocked(self) -> None:
        tasks, self._blocked = self._blocked.values(), {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _write_partition(self, partition: Partition, records: list[Record], next_offset: int) -> None:
        source = self._source(partition)
        entries: list[LogEntry] = []
        unreadable: UnknownVersion | None = None
        for record in records:
            try:
                entries.append(entry_of(record))
            except UnknownVersion as error:
                next_offset = record.offset
                unreadable = UnknownVersion(f"{source.topic}[{partition}], offset {next_offset}: {error}")
                break
        try:
            _, rejected = await store(self._apply, partition, records[: len(entries)], entries, next_offset)
        except SequenceGap as error:
            if await self._has_position_changed(partition):
                raise _PositionChanged from error
            self._stop(partition, error)
            return
        self.counters.records += len(entries)
        self.counters.rejected += len(rejected)
        for entry in rejected:
            _logger.error(
                "%s[%d], offset %d: the record was not applied, see tidelog.projection_rejects: %s",
                source.topic,
                partition,
                entry.offset,
                entry.reason,
            )
        if unreadable is not None:
            self._stop(partition, unreadable)

    async def _apply(self, batch: EventBatch) -> ProjectionPosition:
        gives_way = batch.partition != next(iter(self._blocked), None)
        batch = replace(batch, previous=self._positions[batch.partition].last, gives_way=gives_way)
        position = self._positions[batch.partition] = await self._projection.apply(batch, now=self._clock())
        return position

    async def _has_position_changed(self, partition: Partition) -> bool:
        position = (await self._projection.positions()).get(partition)
        if position is None:
            start = await self._log.start_offset(self._source(partition))
            position = ProjectionPosition(partition, next_offset=start)
        # Compare the whole position: after a rebuild from another log the offset may be the same.
        return position != self._positions[partition]

    def _source(self, partition: Partition) -> TopicPartition:
        return TopicPartition(self._topics.transitions, partition)

    def _stop(self, partition: Partition, error: TidelogError) -> None:
        self.stopped[partition] = error
        _logger.critical("The projector has stopped partition %d: %s", partition, error)

    def _stop_unread(self, sources: Sequence[TopicPartition]) -> None:
        if not sources:
            return
        partitions = [Partition(source.partition) for source in sources]
        error = AnotherLog(
            f"{listed(partitions)} of {sources[0].topic}: nothing was read yet, and the rows of the other "
            f"partitions come from another log. {MISMATCH_ADVICE}"
        )
        self.stopped |= dict.fromkeys(partitions, error)
        _logger.critical("The projector does not start with some partitions: %s", error)


def _rest_seconds(records: list[Record], began: float, listener: Listener) -> float:
    """How long to pause after a batch whose write began at `began`. `_SMALL_BATCH` gives the reason."""
    if 0 < len(records) < _SMALL_BATCH and not listener.is_hurried:
        return min(time.monotonic() - began, _PAUSE_SECONDS)
    return 0


def _position_not_in_log(source: TopicPartition, offset: int, start: int, end: int) -> PositionNotInLog:
    return PositionNotInLog(
        f"the projector must continue at offset {offset} of {source.topic}[{source.partition}], but the log "
        f"has offsets {start} to {end}: it lost unread records, or it is another log. {MISMATCH_ADVICE}"
    )


def _another_log(source: TopicPartition, offset: int, mismatch: Mismatch) -> AnotherLog:
    return AnotherLog(
        f"at offset {offset}, {source.topic}[{source.partition}] holds {mismatch.value}: the rows in "
        f"Postgres come from another log than this one. {MISMATCH_ADVICE}"
    )
