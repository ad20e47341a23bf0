"""Creates and updates the schedules that a worker's application declares.

An equal definition changes nothing, so any number of workers can put it. The worker announces their ids, so
that engines remove the schedules that no worker declares.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Final

from tidelog.client.building.schedule import Schedule
from tidelog.client.client import Client
from tidelog.client.errors import DEFAULT_TIMEOUT, CommandRefused
from tidelog.util.clock import Backoff, unless_stopped
from tidelog.util.threads import CallQueue
from tidelog_events.errors import TidelogError
from tidelog_events.identity import ScheduleId, actor_of

_logger: Final = logging.getLogger("tidelog.scheduling.declared")

_LAST_DELAY: Final = 60.0


class ScheduleSync:
    """The declared schedules of one worker. It has a client only while it puts them.

    Args:
        schedules: the declared schedules.
        open_client: called for each attempt.
        name: the name of the application.
        timeout: seconds to wait for each reply.
        first_delay: seconds before the first retry. Delays double up to a minute.

    Attributes:
        is_in_place: whether all of them have been put.
    """

    def __init__(
        self,
        schedules: Iterable[Schedule],
        open_client: Callable[[], AbstractAsyncContextManager[Client]],
        *,
        name: str | None = None,
        timeout: float = DEFAULT_TIMEOUT,
        first_delay: float = 1.0,
    ) -> None:
        self.declared = {schedule.schedule_id: schedule for schedule in schedules}
        self.actor = actor_of(name)
        self.is_in_place = False
        self._missing = dict(self.declared)
        self._open_client = open_client
        self._timeout = timeout
        self._backoff = Backoff(first_delay, _LAST_DELAY)
        self._wake = asyncio.Event()
        self._calls: CallQueue | None = None

    async def run(self, stop: asyncio.Event) -> None:
        """Work until `stop` is set. A schedule that an engine rejects is logged, and not retried."""
        self._calls = CallQueue(asyncio.get_running_loop())
        await unless_stopped(stop, self._keep_putting(stop))

    def put_again(self, schedule_ids: Iterable[ScheduleId]) -> None:
        """Put schedules again, as an engine has asked. Any thread may call this."""

        def add() -> None:
            self._missing |= {each: self.declared[each] for each in schedule_ids}
            self._wake.set()

        if self._calls is not None:
            self._calls.call_soon(add)

    async def _keep_putting(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            self._wake.clear()
            try:
                async with self._open_client() as client:
                    await self._put(client)
            except TidelogError as error:
                message = "Could not create or update all declared schedules. Retrying in %g s: %s"
                _logger.log(self._backoff.log_level, message, self._backoff.seconds, error)
                await self._backoff.pause(stop)
            else:
                await self._wake.wait()

    async def _put(self, client: Client) -> None:
        """Put the missing schedules. Raises the first error, after trying all of them."""
        results = await asyncio.gather(
            *(self._put_one(client, schedule) for schedule in self._missing.values()), return_exceptions=True
        )
        failures = [result for result in results if isinstance(result, BaseException)]
        if failures:
            raise failures[0]
        if not self.is_in_place:
            self.is_in_place = True
            _logger.info("Declared schedules in place: %d", len(self.declared))

    async def _put_one(self, client: Client, schedule: Schedule) -> None:
        try:
            await client.put_schedule(schedule, actor=self.actor, timeout=self._timeout)
        except CommandRefused as error:
            # It was valid here, so the engine has another release or other time zone data.
            _logger.error("An engine rejected the schedule %s: %s", schedule.schedule_id, error)  # noqa: TRY400
        self._missing.pop(schedule.schedule_id, None)
