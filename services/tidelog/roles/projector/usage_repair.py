"""Counts the usage that the other tables are ahead of, and confirms that quiet partitions are complete.

Usage is behind after an earlier release has projected or rebuilt, and after a backup of it was restored. This
task then reads the log beside the projector, whose batches count again as soon as usage has reached them.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, TypeVar

from tidelog.inspection.lag import end_of_events
from tidelog.inspection.spans import offsets_at
from tidelog.log.port import TopicPartition
from tidelog.log.scan import event_in, scan
from tidelog.roles.projector.records import entry_of
from tidelog.util.clock import Clock, pause, unless_stopped
from tidelog_events.errors import TidelogError
from tidelog_events.transitions import JobTransition
from tidelog_events.usage import has_usage_facts
from tidelog_postgres.connection import SCHEMA
from tidelog_postgres.errors import ProjectionRefused
from tidelog_projections.apply import begin
from tidelog_projections.read.usage import progress
from tidelog_projections.tables import usage
from tidelog_projections.tables.position import ProjectionPosition
from tidelog_projections.tables.usage import UsageChanges, UsagePosition, hour_of

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_events.identity import Partition
    from tidelog_postgres.connection import Connection
    from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog.projector.projector")

T = TypeVar("T")

_CHECK_SECONDS: Final = 60.0
"""Frequent checks would keep further connections open. A new assignment is checked at once."""
_FIRST_STEP_BACK: Final = 1_000


class UsageRepair:
    """Keeps the usage of a projector's partitions up with the other tables."""

    def __init__(self, log: Log, topics: Topics, projection: Projection, clock: Clock) -> None:
        self._log = log
        self._topic = topics.transitions
        self._projection = projection
        self._clock = clock
        self._is_due = asyncio.Event()

    async def begin(self) -> None:
        """Give all partitions a position, before the projector writes a batch. A check follows at once."""
        known = {each.counted.partition for each in await self._projection.read(progress)}
        if missing := set(range(await self._log.partitions(self._topic))) - known:
            await self._in_tables(lambda connection: usage.begin_partitions(connection, sorted(missing)))
        self._is_due.set()

    async def run(self, stop: asyncio.Event, partitions: Callable[[], Collection[Partition]]) -> None:
        """Check the partitions that the projector has at each time, until `stop` is set."""
        while not stop.is_set():
            await unless_stopped(stop, pause(self._is_due, _CHECK_SECONDS))
            self._is_due.clear()
            try:
                await unless_stopped(stop, self.check(partitions))
            except TidelogError as error:  # the projector meets the same outage, and logs it
                level = logging.WARNING if isinstance(error, ProjectionRefused) else logging.DEBUG
                _logger.log(level, "The projector cannot count the usage that is missing: %s", error)

    async def check(self, partitions: Callable[[], Collection[Partition]]) -> None:
        """Repair or confirm each partition. Raises the errors of the log and of Postgres."""
        if not partitions():
            return
        found = await self._projection.read(progress)
        if not {each.counted.partition for each in found}.issuperset(partitions()):
            await self.begin()  # a restored backup may lack the rows
        for each in found:
            if each.counted.partition not in partitions():
                continue
            if each.is_level:
                await self._confirm_quiet(each.counted, each.projected)
            else:
                await self._catch_up(each.counted, each.projected, partitions)

    async def _confirm_quiet(self, position: UsagePosition, projected: ProjectionPosition) -> None:
        """Move `complete_until` on to the present hour, if the tables have the whole partition."""
        until = hour_of(self._clock() - usage.LATEST_COMMIT)
        if position.complete_until >= until:
            return
        if projected.next_offset >= await end_of_events(self._log, self._topic, position.partition):
            await self._in_tables(
                lambda connection: usage.confirm_quiet(connection, position.partition, until)
            )

    async def _catch_up(
        self,
        position: UsagePosition,
        target: ProjectionPosition,
        partitions: Callable[[], Collection[Partition]],
    ) -> None:
        """Count up to the end of the log, unless somebody else moves the position meanwhile."""
        partition = position.partition
        source = TopicPartition(self._topic, partition)
        _logger.debug("Counting the usage of partition %d from the log.", partition)
        end = await end_of_events(self._log, self._topic, partition)
        if position.last_event_at is None:
            begin_at = await self._start_of_facts(source, end)
        else:
            [begin_at] = await offsets_at(self._log, source, [position.last_event_at])
        async with aclosing(scan(self._log, source, end, begin=begin_at)) as parts:
            async for records, _ in parts:
                changes = UsageChanges(position)
                changes.add(map(entry_of, records))
                if partition not in partitions() or not await self._in_tables(changes.write):
                    return
                position = changes.position
        if not position.has_reached(target) and partition in partitions():
            changes = UsageChanges(position)
            changes.skip_to(target, self._clock())
            await self._in_tables(changes.write)
        self._is_due.set()  # the projector may have gone on, so that its batches do not count yet

    async def _start_of_facts(self, source: TopicPartition, end: int) -> int:
        """An offset before the latest events that have the facts. Years of earlier ones would add nothing."""
        start, distance = await self._log.start_offset(source), _FIRST_STEP_BACK
        while (offset := end - distance) > start:
            async with aclosing(scan(self._log, source, end, begin=offset)) as parts:
                records, _ = await anext(parts, ([], end))
            events = map(event_in, records)
            if any(isinstance(event, JobTransition) and not has_usage_facts(event) for event in events):
                return offset
            distance *= 2
        return start

    async def _in_tables(self, work: Callable[[Connection], Awaitable[T]]) -> T:
        async def in_transaction(connection: Connection) -> T:
            async with connection.transaction():
                await begin(connection, SCHEMA)
                return await work(connection)

        return await self._projection.postgres.run(in_transaction)
