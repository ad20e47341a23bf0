"""Asks engines to write their rosters again, after an earlier release has skipped such events."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final

from tidelog.inspection.roster import with_rosters
from tidelog.log.port import LogError, NewRecord
from tidelog.util.clock import pause, unless_stopped
from tidelog_events.codec import encode_command
from tidelog_events.errors import TidelogError
from tidelog_events.roster_commands import PublishRoster
from tidelog_projections.read.roster import incomplete_partitions

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_events.identity import Partition
    from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog.projector.projector")

_CHECK_SECONDS: Final = 5.0
_REPEAT_SECONDS: Final = 300.0
"""The answer may be large, and a projector that is behind reads it late. So a request is rarely repeated."""
_APPEND_SECONDS: Final = 10.0


class RosterRepair:
    """Sends `publish_roster` for those partitions of a projector whose roster in the tables is not whole."""

    def __init__(self, log: Log, topics: Topics, projection: Projection) -> None:
        self._log = log
        self._topics = topics
        self._projection = projection
        self._asked_at: dict[Partition, float] = {}

    async def run(self, stop: asyncio.Event, partitions: Callable[[], Collection[Partition]]) -> None:
        """Check the partitions that the projector has at each time, until `stop` is set."""
        while not stop.is_set():
            await pause(stop, _CHECK_SECONDS)
            try:
                await unless_stopped(stop, self.check(partitions()))
            except TidelogError as error:  # the projector meets the same outage, and logs it
                level = logging.WARNING if isinstance(error, LogError) and error.is_denied else logging.DEBUG
                _logger.log(level, "The projector cannot ask for the workers and job types: %s", error)

    async def check(self, partitions: Collection[Partition]) -> None:
        """Send the requests that are due. Raises the errors of the log and of Postgres."""
        if not partitions:
            return
        incomplete = (await self._projection.read(incomplete_partitions)).intersection(partitions)
        now = time.monotonic()
        self._asked_at = {
            partition: at
            for partition, at in self._asked_at.items()
            if partition in incomplete and now - at < _REPEAT_SECONDS
        }
        # An earlier engine would reject the command. Its successor writes the roster without being asked.
        if due := await with_rosters(self._log, self._topics, incomplete - self._asked_at.keys()):
            value = encode_command(PublishRoster())
            records = [NewRecord(self._topics.commands, partition, b"", value) for partition in due]
            producer = await self._log.producer()
            try:
                await producer.append(records, timeout=_APPEND_SECONDS)
            finally:
                await producer.close()
            self._asked_at |= dict.fromkeys(due, now)
