"""Keeps the schedules of an installation in step with those that a worker's application declares.

A worker puts its schedules when it starts. An equal definition changes nothing, so any number of workers can
do that. It then tells the engines at intervals what it declares, and they remove what no worker declares.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from itertools import count
from typing import Final

from tidelog.client.building.schedule import Schedule
from tidelog.client.client import Client
from tidelog.client.errors import DEFAULT_TIMEOUT, CommandRefused
from tidelog.handler.schedules import actor_of
from tidelog.util.clock import Backoff, pause, unless_stopped
from tidelog_events.commands import DeclareSchedules
from tidelog_events.errors import TidelogError
from tidelog_events.identity import Partition, QueueName, ScheduleId, WorkerId, partition_of, queue_of
from tidelog_events.replies import DeclarationReply

_logger: Final = logging.getLogger("tidelog.scheduling.declared")

_INTERVAL: Final = 10.0
_LAST_DELAY: Final = 60.0
_LEAVING_SECONDS: Final = 1.0
"""How long a stopping worker waits for replies. The log keeps its commands for an engine that is away."""


class ScheduleSync:
    """The declared schedules of one worker.

    Args:
        schedules: the declared schedules.
        open_client: called again after a failure.
        partitions: how many the installation has. Any of them may have a schedule of earlier code.
        name: the name of the application.
        job_types: the queue and the wire name of each of its handlers.
        timeout: seconds to wait for the reply to each put.
        first_delay: seconds before the first retry. Delays double up to a minute.
        interval: seconds between two declarations.
    """

    def __init__(
        self,
        schedules: Iterable[Schedule],
        open_client: Callable[[], AbstractAsyncContextManager[Client]],
        *,
        worker_id: WorkerId,
        partitions: int,
        name: str | None = None,
        job_types: Iterable[tuple[QueueName, str]] = (),
        timeout: float = DEFAULT_TIMEOUT,
        first_delay: float = 1.0,
        interval: float = _INTERVAL,
    ) -> None:
        self._declared = {schedule.schedule_id: schedule for schedule in schedules}
        self._missing = dict(self._declared)
        self._open_client = open_client
        self._worker_id = worker_id
        self._partitions = partitions
        self._actor = actor_of(name)
        self._job_types = None if name is not None else sorted(job_types)
        self._timeout = timeout
        self._interval = interval
        self._backoff = Backoff(first_delay, _LAST_DELAY)
        self._watched = [Partition(number) for number in range(partitions)]
        """The partitions that may have schedules of the application."""
        self._has_declared = False

    async def run(self, stop: asyncio.Event) -> None:
        """Work until `stop` is set, or until the application is known to have no schedules.

        A schedule that an engine rejects is logged as an error, and not retried.
        """
        while self._watched and not stop.is_set():
            try:
                await self._work(stop)
            except TidelogError as error:
                message = "Could not create or update all declared schedules. Retrying in %g s: %s"
                level = self._backoff.log_level if self._missing else logging.DEBUG
                _logger.log(level, message, self._backoff.seconds, error)
                await self._backoff.pause(stop)

    async def _work(self, stop: asyncio.Event) -> None:
        async with AsyncExitStack() as stack:
            client = await unless_stopped(stop, stack.enter_async_context(self._open_client()))
            if client is None:
                return
            await unless_stopped(stop, self._keep_in_step(client, stop))
            if self._has_declared:
                own = [each for each in self._watched if self._ids_in(each)]
                await asyncio.gather(*(self._leave(client, each) for each in own))

    async def _keep_in_step(self, client: Client, stop: asyncio.Event) -> None:
        while self._watched and not client.is_closed:
            if self._missing:
                await self._put(client)
            self._has_declared = True
            await asyncio.gather(*(self._declare(client, each) for each in list(self._watched)))
            if self._watched and not self._missing:
                await pause(stop, self._interval)

    async def _put(self, client: Client) -> None:
        """Put the missing schedules. Raises the first error, after trying all of them."""
        results = await asyncio.gather(
            *(self._put_one(client, schedule) for schedule in self._missing.values()), return_exceptions=True
        )
        failures = [result for result in results if isinstance(result, BaseException)]
        if failures:
            raise failures[0]
        _logger.info("Declared schedules in place: %d", len(self._declared))

    async def _put_one(self, client: Client, schedule: Schedule) -> None:
        try:
            await client.put_schedule(schedule, actor=self._actor, timeout=self._timeout)
        except CommandRefused as error:
            # It was valid here, so the engine has another release or other time zone data.
            _logger.error("An engine rejected the schedule %s: %s", schedule.schedule_id, error)  # noqa: TRY400
        self._missing.pop(schedule.schedule_id, None)

    async def _declare(self, client: Client, partition: Partition) -> None:
        """A failure only delays a removal, so the next interval makes up for it."""
        try:
            reply = await client.execute(self._command(partition), timeout=_INTERVAL)
        except TidelogError as error:
            _logger.debug("The schedules of partition %d were not declared: %s", partition, error)
            return
        if not isinstance(reply, DeclarationReply):  # an engine of the last release does not know the command
            return
        for schedule_id in reply.removed:
            _logger.info("Removed the schedule %s, which is no longer declared.", schedule_id)
        self._missing |= {each: self._declared[each] for each in reply.missing}
        if not reply.others and not self._ids_in(partition):
            self._watched.remove(partition)

    async def _leave(self, client: Client, partition: Partition) -> None:
        with suppress(TidelogError):  # the engine then waits for this worker's silence
            await client.execute(self._command(partition, leaves=True), timeout=_LEAVING_SECONDS)

    def _command(self, partition: Partition, *, leaves: bool = False) -> DeclareSchedules:
        job_types = None
        if self._job_types is not None:
            job_types = tuple(
                f"{queue}/{name}" for queue, name in self._job_types if self._has(partition, queue)
            )
        queues = (QueueName(f"schedules-{number}") for number in count())
        return DeclareSchedules(
            queue=next(queue for queue in queues if self._has(partition, queue)),
            worker_id=self._worker_id,
            application=self._actor,
            schedules=self._ids_in(partition),
            job_types=job_types,
            leaves=leaves,
        )

    def _ids_in(self, partition: Partition) -> tuple[ScheduleId, ...]:
        return tuple(each for each in self._declared if self._has(partition, queue_of(each)))

    def _has(self, partition: Partition, queue: QueueName) -> bool:
        return partition_of(queue, self._partitions) == partition
