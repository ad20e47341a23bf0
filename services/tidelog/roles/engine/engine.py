"""An engine: serves the partitions that its consumer group assigns to it."""

import asyncio
import logging
import time
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from math import inf
from pathlib import Path

from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog.inspection.origin import ForeignState, check_origins
from tidelog.log.port import (
    Duties,
    Fenced,
    Log,
    LogError,
    LogMoved,
    LogUnavailable,
    Member,
    OutcomeUnknown,
    TimestampRefused,
    TopicPartition,
)
from tidelog.log.topics import PARTITIONS_ADVICE, Topics
from tidelog.roles.engine.capacity import Capacity
from tidelog.roles.engine.copies import CopyKeeper
from tidelog.roles.engine.metrics import EngineCounters, EngineMetrics
from tidelog.roles.engine.processor import Processor, ProcessorSettings
from tidelog.roles.engine.replica import Replica
from tidelog.roles.engine.store import StoreFailed
from tidelog.util.clock import Backoff, Clock, Reminder, cancel_and_wait, pause, unless_stopped, wall_clock
from tidelog.util.formatting import listed
from tidelog_events.errors import TidelogError
from tidelog_events.identity import Partition

logger = logging.getLogger("tidelog.engine")


_FAILURES_TO_DECLINE = 5
_TRIM_SECONDS = 1.0, 3_600.0
"""The first and the longest wait before the inputs are trimmed. Some engines run only for seconds."""


class EngineError(TidelogError):
    """An engine cannot start."""


@dataclass(frozen=True, slots=True)
class EngineSettings:
    """The waits of an engine, in seconds.

    Attributes:
        poll: the time between two checks of the partitions, while some are taken over or given up.
        stalled: a partition without progress for this long is taken over again. It is longer than all
            timeouts of a partition, so that only a real hang counts.
        first_pause, longest_pause: the pause before a partition is taken over again after a failure. The
            pause doubles each time.
        declined: how long it leaves a partition to other engines, after it has failed to serve it.
        copy_interval: the time between two updates of a copy. On Kafka, each opens new connections.
        cold: how long it keeps a partition while it reads the state anew, although another engine is ready.
            Giving way costs two more moves.
    """

    poll: float = 0.25
    stalled: float = 60.0
    first_pause: float = 0.1
    longest_pause: float = 5.0
    declined: float = 600.0
    copy_interval: float = 15.0
    cold: float = 15.0


@dataclass(slots=True)
class _Served:
    """A partition that this engine serves, or takes over, in a task."""

    task: asyncio.Task[None] = field(init=False)
    processor: Processor | None = None
    replica: Replica | None = None
    stopping: bool = False

    def stop(self) -> None:
        """Stop after the transaction in flight, or at once while the store is being filled."""
        self.stopping = True
        if self.replica is not None and self.replica.is_cold:
            self.task.cancel()
        elif self.processor is not None:
            self.processor.stop()


@dataclass(slots=True)
class Engine:
    """Serves the partitions that its consumer group assigns to it.

    Run as many engines as you like: they share the partitions, and one without any is a standby. Two may have
    the same partition for a moment. Then the fence ensures that only the newer one can write.

    `store` is a folder on the local disk for the state of its partitions. Without one, each takeover reads
    the whole state from the log. With `keeps_copies`, it also holds copies of other engines' partitions.
    """

    log: Log
    topics: Topics
    retention: Retention = field(default_factory=Retention)
    store: Path | None = None
    clock: Clock = wall_clock
    settings: EngineSettings = field(default_factory=EngineSettings)
    processor_settings: ProcessorSettings = field(default_factory=ProcessorSettings)
    counters: EngineCounters = field(default_factory=EngineCounters)
    metrics: EngineMetrics | None = None
    keeps_copies: bool = True
    _member: Member | None = None
    _keeper: CopyKeeper = field(init=False)
    _capacity: Capacity = field(init=False)
    _is_warming: bool = True
    _has_had_share: bool = False
    _partitions: int = 0
    _reply_partitions: int = 0
    _served: dict[int, _Served] = field(default_factory=dict)
    _stop: asyncio.Event = field(default_factory=asyncio.Event)
    _wake: asyncio.Event = field(default_factory=asyncio.Event)
    _logged: frozenset[int] | None = None
    _failures: set[str] = field(default_factory=set)
    _declined_until: dict[int, float] = field(default_factory=dict)
    _reminder: Reminder = field(default_factory=Reminder)
    _group_reminder: Reminder = field(default_factory=Reminder)

    @property
    def serving(self) -> frozenset[int]:
        """The partitions whose takeover is complete."""
        return frozenset(
            partition
            for partition, served in self._served.items()
            if served.processor is not None and served.processor.serving
        )

    @property
    def is_ready(self) -> bool:
        """Whether it is at work, and has got the share that it had to copy at its start."""
        return self._has_had_share and self.is_at_work

    @property
    def is_at_work(self) -> bool:
        """Whether it serves all that its group has assigned to it, which for a standby is nothing.

        An engine that has no partition because it failed at them is no standby.
        """
        if self._member is None or not self._member.has_joined or self._stop.is_set():
            return False
        has_declined = any(until > time.monotonic() for until in self._declined_until.values())
        return self.serving >= self._member.assignment and (bool(self.serving) or not has_declined)

    @property
    def is_warming(self) -> bool:
        """Whether it has not yet had all the copies that it should keep."""
        return self._is_warming

    @property
    def exposed(self) -> frozenset[int]:
        """Its large partitions for which no other engine is ready, although there are others."""
        duties = self._member and self._member.duties
        return duties.exposed if duties else frozenset()

    @property
    def states(self) -> list[PartitionState]:
        """The states of the partitions that it serves. They are read-only, and may change at any time."""
        processors = [served.processor for served in tuple(self._served.values())]
        states = [processor.state for processor in processors if processor is not None]
        return [state for state in states if state is not None]

    @property
    def next_offsets(self) -> dict[TopicPartition, int]:
        """The next command and the next message of each partition that it serves."""
        processors = [served.processor for served in self._served.values()]
        offsets = [processor.next_offsets for processor in processors if processor is not None]
        return dict(chain.from_iterable(each.items() for each in offsets))

    def _offsets_to_report(self) -> dict[TopicPartition, int]:
        """Kafka's tools show a lag by these offsets. In Postgres they bound the retention instead."""
        if self.log.is_shared:
            return self.next_offsets
        processors = [served.processor for served in self._served.values() if served.processor is not None]
        return {tp: offset for each in processors for tp, offset in each.needed_offsets.items()}

    @property
    def partitions(self) -> int:
        """How many partitions the installation has; 0 until the engine runs."""
        return self._partitions

    async def run(self, stop: asyncio.Event) -> None:
        """Serve until `stop` is set. Then finish the transactions in flight and leave the group.

        Raises:
            EngineError: the topics have different partition counts.
            ForeignState: the state was written for other topics, partitions were added, or a topic has lost
                its end.
            LogMoved: the log has moved to another address.
            LogError: the log cannot be reached at the start.

        A cancellation stops immediately. Commands whose transaction is not committed are decided again by the
        next engine.
        """
        self._stop, self._capacity = stop, Capacity(lambda: self.states)
        await self._check_topics()
        keeper = self._keeper = CopyKeeper(
            self.log,
            self.topics,
            self._partitions,
            self.store,
            interval=self.settings.copy_interval,
            patience=self.settings.cold,
            on_change=self._wake.set,
        )
        member = self._member = await self._join()
        trimming = asyncio.create_task(self._keep_trimming())
        try:
            member.report_offsets(self._offsets_to_report)
            while not stop.is_set():
                await self._poll(member)
                now = time.monotonic()
                member.decline(frozenset(one for one, until in self._declined_until.items() if until > now))
                self._follow_assignment(member)
                self._follow_duties(member)
                self._restart_stalled()
                self._capacity.check(self.store, self.topics.prefix)
                self._log_assignment(member.assignment)
        finally:
            try:
                await cancel_and_wait(trimming)
                await self._stop_serving(is_graceful=stop.is_set())
                await member.close()
            finally:
                await keeper.close()

    async def _keep_trimming(self) -> None:
        """Kafka cannot tell decided input from accepted work, so the owner of a partition deletes it."""
        waits = Backoff(*_TRIM_SECONDS)
        while self.log.is_shared:
            await asyncio.sleep(waits.take())
            try:
                for processor in [each.processor for each in self._served.values() if each.processor]:
                    await processor.trim_inputs()
            except LogError as error:
                logger.log(waits.log_level, "Decided commands stay in the log for now: %s", error)
            except Exception:  # nothing awaits this task, so it would end unnoticed
                logger.exception("Deleting decided commands failed. The engine will try again.")

    async def _join(self) -> Member:
        group = self.topics.engine_group, self.topics.commands
        self.keeps_copies &= self.store is not None
        if not self.keeps_copies:
            return await self.log.join(*group)
        await self._keeper.reserve.measure()
        return await self.log.join_with_copies(*group, self._keeper.describe(frozenset(), is_warming=True))

    async def _check_topics(self) -> None:
        counts = {name: await self.log.partitions(name) for name in self.topics.partitioned}
        if len(set(counts.values())) > 1:
            found = ", ".join(f"{name} has {count}" for name, count in counts.items())
            raise EngineError(
                f"These topics must have the same number of partitions: {found}. {PARTITIONS_ADVICE}"
                " For a new installation, set another TIDELOG_PREFIX and run `tidelog init`."
            )
        await check_origins(self.log, self.topics)
        self._partitions = counts[self.topics.commands]
        self._reply_partitions = await self.log.partitions(self.topics.replies)

    async def _poll(self, member: Member) -> None:
        """Wait for a stop, a new assignment, the end of a term, news of a copy, or the next check."""
        try:
            changed = member.changed(timeout=self._seconds_until_check(member.assignment))
            await unless_stopped(self._stop, unless_stopped(self._wake, changed))
        except LogError as error:
            logger.log(self._reminder.log_level, "Cannot read the partition assignment, retrying: %s", error)
            await pause(self._stop, self.settings.poll)
        self._wake.clear()

    def _seconds_until_check(self, assignment: frozenset[int]) -> float:
        """When to check next. While it serves exactly its assignment, only a stall needs a check."""
        if not self.serving == assignment == self._served.keys():
            return self.settings.poll
        progress = [each.processor.last_progress for each in self._served.values() if each.processor]
        stalled_in = min(progress, default=inf) + self.settings.stalled - time.monotonic()
        return max(min(stalled_in, self.processor_settings.idle_seconds), self.settings.poll)

    def _follow_assignment(self, member: Member) -> None:
        assignment = member.assignment
        for partition in sorted(assignment - self._served.keys()):
            served = self._served[partition] = _Served()
            served.task = asyncio.create_task(self._own(member, Partition(partition), served))
        for partition, served in list(self._served.items()):
            if partition not in assignment and not served.stopping:
                served.stop()
            if served.task.done():
                del self._served[partition]
                if not served.task.cancelled():
                    served.task.result()

    def _follow_duties(self, member: Member) -> None:
        """Keep the copies that the group asks for, and tell it which ones are ready."""
        if not member.has_joined:
            return
        # A group without duties may give this engine any partition at any time.
        others = frozenset(range(self._partitions) if self.keeps_copies else ()) - member.assignment
        duties = member.duties or Duties(standby=others)
        jobs = {int(state.partition): len(state.jobs) for state in self.states}
        self._keeper.follow(duties, self._served.keys(), {one: jobs[one] for one in self.serving})
        self._is_warming &= self._keeper.lacks_copies
        self._has_had_share |= not (duties.incoming if member.duties else self._is_warming)
        if self.keeps_copies:
            member.announce(self._keeper.describe(member.assignment, is_warming=self._is_warming))

    def _restart_stalled(self) -> None:
        """Cancel each partition that makes no progress. It is then taken over again from the log."""
        for partition, served in self._served.items():
            processor = served.processor
            if processor is None or not processor.serving or served.task.cancelling():
                continue  # a cancelled one may need a few seconds to close its connections
            if self.log.traffic.seconds_left(self.settings.stalled, processor.last_progress) < 0:
                self.counters.stalled += 1
                logger.error(
                    "Partition %d made no progress for %.0f s. Taking it over again.",
                    partition,
                    self.settings.stalled,
                )
                served.task.cancel()

    def _log_assignment(self, assignment: frozenset[int]) -> None:
        """Log the partitions in one line, once all that are assigned are taken over."""
        serving = self.serving
        if serving >= assignment and (serving != self._logged or self._failures):
            self._logged = serving
            self._failures.clear()
            if serving:
                logger.info("Serving %s.", listed(serving))
            else:
                logger.info(
                    "Serving no partition: this engine is a standby, or the consumer group is still forming."
                )

    async def _own(self, member: Member, partition: Partition, served: _Served) -> None:
        """Serve a partition with the engine's copy of it."""
        async with self._keeper.lend(partition) as served.replica:
            await self._keep_serving(member, partition, served)

    async def _keep_serving(self, member: Member, partition: Partition, served: _Served) -> None:
        """Serve a partition, and take it over again after each failure."""
        backoff = Backoff(self.settings.first_pause, self.settings.longest_pause)
        failures = 0
        while not self._stop.is_set() and not served.stopping:
            if not (member.is_in_contact and partition in member.assignment):
                await self._wait_for_group(member, served)
                continue
            processor = Processor(
                self.log,
                self.topics,
                partition,
                partitions=self._partitions,
                reply_partitions=self._reply_partitions,
                retention=self.retention,
                replica=served.replica,
                clock=self.clock,
                settings=self.processor_settings,
                metrics=self.metrics,
                capacity=self._capacity,
            )
            served.processor = processor
            self.counters.takeovers += 1
            began = time.monotonic()
            cause: Exception | None = None
            try:
                await processor.serve()
            except Fenced:
                self.counters.fenced += 1
                if not served.stopping:  # otherwise, it has been assigned to that engine
                    # Not a warning: it happens when several engines start at the same time.
                    logger.info("Partition %d was taken over by another engine", partition)
            except OutcomeUnknown as error:
                self.counters.outcome_unknown += 1
                cause = error
                self._log_failure(partition, error)
            except LogMoved, ForeignState:
                raise
            except TidelogError as error:
                self.counters.failures += 1
                cause = error
                self._log_failure(partition, error)
            except Exception as error:
                # A bug in one partition must not stop the others.
                self.counters.failures += 1
                cause = error
                logger.exception("Partition %d failed. Taking it over again.", partition)
            else:
                return
            finally:
                self._wake.set()
            has_served = processor.last_progress - began > self.settings.longest_pause
            failures = 0 if has_served or cause is None or _is_outage(cause) else failures + 1
            if failures >= _FAILURES_TO_DECLINE:
                self._decline(partition, str(cause))
            cause = None  # its traceback holds the jobs of the partition
            if time.monotonic() - began > self.settings.longest_pause:
                backoff.reset()
            await backoff.pause(self._stop)

    async def _wait_for_group(self, member: Member, served: _Served) -> None:
        """The partition may have another owner by now, which a takeover would fence."""
        if not member.is_in_contact:
            message = "This engine takes over no partition until it reaches its consumer group again."
            logger.log(self._group_reminder.log_level, message)
        if served.replica is not None:
            with suppress(StoreFailed):  # the takeover reports it
                await served.replica.open()  # or an engine that shares the folder would take it for unused
        await pause(self._stop, self.settings.poll)

    def _decline(self, partition: Partition, reason: str) -> None:
        """Offer a partition to the other engines. This one keeps trying for as long as it is assigned."""
        now = time.monotonic()
        if self._declined_until.get(partition, now) <= now:
            self._declined_until[partition] = now + self.settings.declined
            logger.error(
                "This engine cannot serve partition %d, and leaves it to any other engine for %.0f s: %s",
                partition,
                self.settings.declined,
                reason,
            )

    def _log_failure(self, partition: Partition, error: TidelogError) -> None:
        """Log an outage once a minute, not for each partition and each retry."""
        level = self._reminder.log_level
        if str(error) not in self._failures:
            self._failures.add(str(error))
            level = logging.WARNING
        logger.log(level, "Taking over partition %d again: %s", partition, error)

    async def _stop_serving(self, *, is_graceful: bool) -> None:
        """Stop all partitions. A graceful stop first waits for their transactions in flight."""
        for served in self._served.values():
            served.stop()
        tasks = {served.task for served in self._served.values()}
        if tasks and is_graceful:
            timeout = self.processor_settings.commit_seconds + self.settings.poll
            _, tasks = await asyncio.wait(tasks, timeout=timeout)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._served.clear()


def _is_outage(error: Exception) -> bool:
    """Whether the log is unavailable. Other engines would fare no better, so the partition stays."""
    if isinstance(error, TimestampRefused):
        return False
    return isinstance(error, LogUnavailable | OutcomeUnknown) and not error.is_denied
