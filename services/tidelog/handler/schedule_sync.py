"""Creates and updates the schedules that a worker's application declares.

An equal definition changes nothing, so any number of workers can put it. The worker announces their ids, so
that engines remove the schedules that no worker declares. It puts a schedule only after that, since an engine
would otherwise ask an older worker to undo the new definition.
"""

import asyncio
import logging
from collections import deque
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
        self._asked = deque[ScheduleId]()
        self._never_put = set(self.declared)
        self._open_client = open_client
        self._timeout = timeout
        self._backoff = Backoff(first_delay, _LAST_DELAY)
        self._wake = asyncio.Event()
        self._calls: CallQueue | None = None

    async def run(self, stop: asyncio.Event) -> None:
        """Work until `stop` is set. A schedule that an engine rejects is logged, and not retried."""
        self._calls = CallQueue(asyncio.get_running_loop())
        await unless_stopped(stop, self._keep_putting(stop))

    def put(self, schedule_ids: Iterable[ScheduleId]) -> None:
        """Put these schedules soon, even if an earlier put is still unanswered. Any thread may call this."""
        self._asked.extend(schedule_ids)
        if self._calls is not None:
            self._calls.call_soon(self._wake.set)

    async def _keep_putting(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            while not self._asked:
                await self._wake.wait()
                self._wake.clear()
            try:
                async with self._open_client() as client:
                    await self._put(client)
            except TidelogError as error:
                message = "Could not create or update all declared schedules. Retrying in %g s: %s"
                _logger.log(self._backoff.log_level, message, self._backoff.seconds, error)
                await self._backoff.pause(stop)

    async def _put(self, client: Client) -> None:
        """Put the schedules that were asked for. Raises the first error, after trying all of them."""
        asked = dict.fromkeys(self._asked.popleft() for _ in range(len(self._asked)))
        results = await asyncio.gather(
            *(self._put_one(client, self.declared[each]) for each in asked), return_exceptions=True
        )
        failures = [result for result in results if isinstance(result, BaseException)]
        if failures:
            raise failures[0]

    async def _put_one(self, client: Client, schedule: Schedule) -> None:
        try:
            await client.put_schedule(schedule, actor=self.actor, timeout=self._timeout)
        except CommandRefused as error:
            # It was valid here, so the engine has another release or other time zone data.
            _logger.error("An engine rejected the schedule %s: %s", schedule.schedule_id, error)  # noqa: TRY400
        except TidelogError:
            self._asked.append(schedule.schedule_id)
            raise
        if self._never_put == {schedule.schedule_id}:
            _logger.info("Declared schedules in place: %d", len(self.declared))
        self._never_put.discard(schedule.schedule_id)
