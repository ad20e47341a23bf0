"""Runs one observer: joins its consumer group, reads its partitions, and commits what is resolved.

An event is resolved when it was delivered or became a dead letter, or if the filter does not match it. Only
the owner of a partition commits an offset, when all events before it are resolved. So each event is delivered
at least once, whenever a process crashes.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, Final

from tidelog.log.port import Log, LogUnavailable, Member, OffsetOutOfRange, Reader, Record, TopicPartition
from tidelog.log.topics import TopicReplaced, Topics, TopicWatch
from tidelog.observer.bookmarks import Bookmarks, followed_topic
from tidelog.observer.definition import ObserverDefinition
from tidelog.observer.errors import OffsetNotInLog
from tidelog.roles.observer.bookmarking import Bookmarker
from tidelog.roles.observer.delivery import Deliveries, ObserverCounters
from tidelog.roles.observer.handlers import Handlers, SharedLoop
from tidelog.roles.observer.partition import PartitionConsumer
from tidelog.roles.observer.redrive import Redriver
from tidelog.topics.groups import Halt
from tidelog.util.clock import Backoff, Clock, wall_clock
from tidelog.util.formatting import listed
from tidelog.util.restarts import keep_running
from tidelog.util.shell import suggest
from tidelog.values.codec import PLAIN, ValueCodec
from tidelog_events.errors import TidelogError
from tidelog_events.instants import Instant

_logger: Final = logging.getLogger("tidelog.observer")

_COMMIT_TIMEOUT: Final = 10.0
_REJOIN_SECONDS: Final = 30.0
_RESTART_SECONDS: Final = 5.0


@dataclass(frozen=True, slots=True)
class ObserverSettings:
    """Times and limits of an observer.

    Attributes:
        grace_seconds: how long a running delivery may continue after a stop.
        commit_seconds: the time between commits. After a crash, the events since the last commit are
            delivered again.
        read_records: the most records in one read.
        read_seconds: the longest wait for records.
        paused_read_seconds: the longest wait while a partition is paused, since it may resume at any time.
        cancel_seconds: how long a cancelled handler may take to end before it is abandoned.
        redrive_seconds: the longest wait for redrive requests.
        alarm_seconds: how often it logs that a partition is still stopped.
    """

    grace_seconds: float = 30.0
    commit_seconds: float = 1.0
    read_records: int = 500
    read_seconds: float = 0.25
    paused_read_seconds: float = 0.02
    cancel_seconds: float = 1.0
    redrive_seconds: float = 0.5
    alarm_seconds: float = 60.0


async def run_observer(
    observer_id: str,
    create: Callable[[], Observer],
    stop: asyncio.Event,
    *,
    restart_seconds: float = _RESTART_SECONDS,
) -> None:
    """Run an observer until `stop` is set. After an unexpected exception, run a new one.

    So a bug in Tidelog stops neither the process nor other observers. Uncommitted events are delivered again.
    """

    def report(error: Exception, seconds: float) -> None:
        message = "Observer %s failed unexpectedly. It restarts in %.0f s."
        _logger.error(message, observer_id, seconds, exc_info=error)

    await keep_running(lambda: create().run(stop), stop, report, pauses=(restart_seconds, restart_seconds))


class Observer:
    """Runs one observer on this event loop. Its handlers run elsewhere.

    Args:
        log: the connection, which other observers on this loop may use too.
        topics: the names of the installation's topics.
        definition: the declared observer.
        starts: by partition, the offset at which it starts if it has neither a committed one nor a bookmark.
        shared: see `Handlers`.
        application: the name of its application.
    """

    def __init__(
        self,
        log: Log,
        topics: Topics,
        definition: ObserverDefinition,
        *,
        starts: Mapping[int, int],
        settings: ObserverSettings | None = None,
        clock: Clock = wall_clock,
        codec: ValueCodec = PLAIN,
        shared: SharedLoop | None = None,
        application: str | None = None,
    ) -> None:
        self._log = log
        self._topics = topics
        self._starts = starts
        self._observer_id = definition.observer_id
        self._settings = settings or ObserverSettings()
        self._handlers = Handlers(definition, cancel_seconds=self._settings.cancel_seconds, shared=shared)
        self._deliveries = Deliveries(log, topics, definition, self._handlers, clock, codec)
        self._consumers: dict[int, PartitionConsumer] = {}
        self._revoked: dict[int, PartitionConsumer] = {}
        """The consumers of revoked partitions whose last try is still running."""
        self._redriving: asyncio.Task[None] | None = None
        self._reader: Reader | None = None
        self._reading: set[int] = set()
        self._watch: TopicWatch | None = None
        self._bookmarks = Bookmarks(log, topics)
        self._bookmarker = Bookmarker(log, topics, self._observer_id, application)
        self._backoff = Backoff()
        self._commit_due = 0.0
        self._alarm_due = 0.0
        self.has_joined = False
        """Whether its group has told it which partitions it has, if any."""

    @property
    def counters(self) -> ObserverCounters:
        """What it has done since it was created."""
        return self._deliveries.counters

    @property
    def stopped(self) -> Mapping[int, TidelogError]:
        """The partitions that need an operator, and why. The others continue."""
        return {
            consumer.partition: consumer.stopped
            for consumer in self._consumers.values()
            if consumer.stopped is not None
        }

    @property
    def oldest_waiting(self) -> Instant | None:
        """The time of the oldest event that was read and is not resolved. Thread-safe."""
        waiting = [consumer.oldest_waiting for consumer in tuple(self._consumers.values())]
        return min(filter(None, waiting), default=None)

    @property
    def assignment(self) -> frozenset[int]:
        """The partitions of this process."""
        return frozenset(self._consumers)

    async def run(self, stop: asyncio.Event) -> None:
        """Deliver events until `stop` is set. Running deliveries may then finish within the grace time.

        Unresolved events are delivered again after the next start. While the log is unavailable, it retries
        and logs a warning each time. If it is cancelled, there is no grace time.
        """
        redriver = Redriver(self._deliveries, read_seconds=self._settings.redrive_seconds)
        redriving = self._redriving = asyncio.create_task(redriver.run(stop), name="tidelog redrive")
        try:
            await self._run(stop)
        finally:
            redriving.cancel()
            await asyncio.wait([redriving])
            self._handlers.close()
            await self._deliveries.close()

    async def _run(self, stop: asyncio.Event) -> None:
        group = self._topics.observer_group(self._observer_id)
        while not stop.is_set():
            try:
                member = await self._log.join(group, self._topics.transitions)
                _logger.info("Observer %s has joined the consumer group %s.", self._observer_id, group)
                try:
                    await self._consume(member, stop)
                finally:
                    await self._leave(member, grace=stop.is_set())
            except LogUnavailable as error:
                await self._back_off(stop, error)

    async def _consume(self, member: Member, stop: asyncio.Event) -> None:
        succeeded_at = time.monotonic()
        while not stop.is_set():
            try:
                await self._follow_assignment(member)
                await self._read_once(member)
                self._backoff.reset()
                succeeded_at = time.monotonic()
            except OffsetOutOfRange as error:
                await self._close_reader()
                if not await self._halt_out_of_range():
                    await self._back_off(stop, error)
            except LogUnavailable as error:
                await self._close_reader()
                # Deliveries continue meanwhile. If this membership does not recover, join again.
                if time.monotonic() - succeeded_at > _REJOIN_SECONDS:
                    raise
                await self._back_off(stop, error)

    async def _back_off(self, stop: asyncio.Event, error: TidelogError) -> None:
        self.counters.retries += 1
        _logger.log(
            self._backoff.log_level, "Observer %s cannot read the log; retrying: %s", self._observer_id, error
        )
        await self._backoff.pause(stop)

    async def _follow_assignment(self, member: Member) -> None:
        """Stop the consumers of revoked partitions, and start those of new ones."""
        await member.changed(timeout=0)
        assigned, self.has_joined = member.assignment, member.has_joined
        for partition in sorted(self._consumers.keys() - assigned):
            # A running try may finish, but this process no longer commits it.
            revoked = self._revoked[partition] = self._consumers.pop(partition)
            revoked.request_stop()
            await self._close_reader()
        for partition in [partition for partition, revoked in self._revoked.items() if revoked.is_done]:
            del self._revoked[partition]
        first_starts: dict[int, list[int]] = {}  # partitions by offset
        # To keep the order of events, a revoked partition that comes back waits until its last try has ended.
        new = sorted(assigned - self._consumers.keys() - self._revoked.keys())
        committed = {partition: await member.committed(partition) for partition in new}
        for partition in new:
            if (offset := committed[partition]) is None:
                offset = await self._start_of(partition)
                first_starts.setdefault(offset, []).append(partition)
            await self._close_reader()
            consumer = self._consumers[partition] = PartitionConsumer(self._deliveries, partition, offset)
            self._commit_due = 0.0  # a start of "now" would move with each restart until it is committed
            await self._check_range(consumer)
        if first_starts:
            where = "; ".join(f"{listed(each)} at offset {offset}" for offset, each in first_starts.items())
            _logger.info("Observer %s starts %s.", self._observer_id, where)

    async def _start_of(self, partition: int) -> int:
        """Where to begin in a partition without a committed offset."""
        bookmark = await self._bookmarks.checked(self._observer_id)
        if partition in bookmark.offsets:
            return bookmark.offsets[partition]
        declared = self._starts.get(partition, 0)  # the partition may have been added meanwhile
        return min(declared, bookmark.next_offsets.get(partition, declared))

    async def _check_range(self, consumer: PartitionConsumer) -> None:
        """Stop the partition if its next offset is not in the log."""
        tp = self._source(consumer.partition)
        start, end = await self._log.start_offset(tp), await self._log.end_offset(tp)
        if not start <= consumer.read_to <= end:
            consumer.halt(
                OffsetNotInLog(
                    f"its next event is at offset {consumer.read_to} of {tp.topic}[{tp.partition}], but the "
                    f"log has {start} to {end}. Retention deleted undelivered events, or this is another "
                    "log. Stop the observer, and set where it resumes with "
                    f"{suggest('observers seek', self._observer_id, 'now')}; or `beginning`, or a time"
                )
            )

    async def _halt_if_replaced(self, *, is_idle: bool = False) -> bool:
        """Stop all partitions if the topic of their offsets was replaced. Returns whether it was."""
        if self._watch is None:
            known, present = await followed_topic(self._log, self._topics, self._observer_id)
            followed = known or present
            self._watch = TopicWatch(self._log, {self._topics.transitions: followed} if followed else {})
        try:
            await self._watch.check(is_idle=is_idle)
        except TopicReplaced as replaced:
            error = OffsetNotInLog(
                f"{replaced} Events that were not delivered by then are lost. Stop the observer, and let it"
                f" read the new topic with {suggest('observers seek', self._observer_id, 'beginning')}"
            )
            for consumer in self._consumers.values():
                if consumer.stopped is None:
                    consumer.halt(error, Halt.EXPIRED)
            return True
        return False

    async def _halt_out_of_range(self) -> bool:
        """Stop the partitions whose next offset is not in the log. False if there are none."""
        before = len(self.stopped)
        await self._halt_if_replaced()
        for consumer in self._consumers.values():
            if consumer.stopped is None:
                await self._check_range(consumer)
        return len(self.stopped) > before

    async def _read_once(self, member: Member) -> None:
        """Read once, pass the records to their consumers, and commit if it is time."""
        self._repeat_alarms()
        self._raise_failures()
        await self._halt_if_replaced(is_idle=True)
        active = [consumer for consumer in self._consumers.values() if consumer.stopped is None]
        if time.monotonic() >= self._commit_due:
            await self._commit(member)
            await self._bookmarker.mark_if_due(self._committed())
        if {consumer.partition for consumer in active} != self._reading:
            await self._close_reader()
        if not active:
            await member.changed(timeout=self._settings.read_seconds)
            return
        reader = self._reader = self._reader or await self._open(active)
        for consumer in active:
            self._pause_or_resume(reader, consumer)
        is_paused = any(consumer.is_paused for consumer in active)
        records = await reader.read(
            max_records=self._settings.read_records,
            timeout=self._settings.paused_read_seconds if is_paused else self._settings.read_seconds,
        )
        if await self._halt_if_replaced(is_idle=not records):
            return
        by_partition: dict[int, list[Record]] = {}
        for record in records:
            by_partition.setdefault(record.partition, []).append(record)
        for consumer in active:
            position = reader.position(self._source(consumer.partition))
            consumer.put(by_partition.get(consumer.partition, []), position)

    def _raise_failures(self) -> None:
        """Raise the exception that ended a task. Otherwise the observer would seem to have nothing to do."""
        for consumer in (*self._consumers.values(), *self._revoked.values()):
            failure = consumer.failure()
            if failure is not None:
                raise failure
        if self._redriving is not None and self._redriving.done():
            self._redriving.result()

    async def _open(self, consumers: list[PartitionConsumer]) -> Reader:
        for consumer in consumers:
            consumer.is_paused = False
        self._reading = {consumer.partition for consumer in consumers}
        return await self._log.reader(
            {self._source(consumer.partition): consumer.read_to for consumer in consumers}
        )

    def _source(self, partition: int) -> TopicPartition:
        return TopicPartition(self._topics.transitions, partition)

    def _pause_or_resume(self, reader: Reader, consumer: PartitionConsumer) -> None:
        if consumer.is_full and not consumer.is_paused:
            reader.pause(self._source(consumer.partition))
            consumer.is_paused = True
        elif consumer.is_paused and consumer.has_room:
            reader.resume(self._source(consumer.partition))
            consumer.is_paused = False

    async def _commit(self, member: Member) -> None:
        self._commit_due = time.monotonic() + self._settings.commit_seconds
        moved = [
            (consumer, consumer.progress)
            for consumer in self._consumers.values()
            if consumer.progress != consumer.committed
        ]
        if not moved:
            return
        await member.commit(
            {consumer.partition: progress.offset for consumer, progress in moved},
            notes={consumer.partition: progress.error for consumer, progress in moved if progress.error},
            timeout=_COMMIT_TIMEOUT,
        )
        for consumer, progress in moved:
            # A commit silently skips partitions that this member has lost. The first commit of a partition
            # fixes where the observer starts, so check it.
            is_first = consumer.committed is None
            if not is_first or await member.committed(consumer.partition) == progress.offset:
                consumer.committed = progress

    def _committed(self) -> dict[int, int]:
        return {number: each.committed.offset for number, each in self._consumers.items() if each.committed}

    async def _leave(self, member: Member, *, grace: bool) -> None:
        """Finish running deliveries, commit, and leave the group, so that other members take over at once."""
        seconds = self._settings.grace_seconds if grace else 0.0
        ending: list[Coroutine[Any, Any, object]] = [
            consumer.end(timeout=seconds) for consumer in (*self._consumers.values(), *self._revoked.values())
        ]
        if self._redriving is not None:
            ending.append(asyncio.wait([self._redriving], timeout=seconds))
        try:
            await asyncio.gather(*ending)
            await self._close_reader()
            await self._commit(member)
            await self._bookmarker.mark(self._committed())
        except LogUnavailable as error:
            _logger.warning(
                "Observer %s stopped without its last commit, so some events will be delivered again: %s",
                self._observer_id,
                error,
            )
        finally:
            self._consumers.clear()
            self._revoked.clear()
            await member.close()

    async def _close_reader(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            await reader.close()

    def _repeat_alarms(self) -> None:
        if self.stopped and time.monotonic() >= self._alarm_due:
            self._alarm_due = time.monotonic() + self._settings.alarm_seconds
            for partition, error in self.stopped.items():
                _logger.critical(
                    "Observer %s is still stopped at partition %d: %s", self._observer_id, partition, error
                )
