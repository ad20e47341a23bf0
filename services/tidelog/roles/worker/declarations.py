"""Tells the engines at intervals which schedules a worker declares, so that they can remove the others.

It uses the worker's own connection to the log. A command that is lost only delays a removal until the next
round, so nothing is repeated.
"""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from typing import Final

from tidelog.handler.schedule_sync import ScheduleSync
from tidelog.log.port import LogError, NewRecord, Producer
from tidelog_events.codec import encode_command
from tidelog_events.commands import DeclareSchedules
from tidelog_events.identity import (
    ClientId,
    CommandId,
    QueueName,
    ScheduleId,
    WorkerId,
    partition_of,
    queue_in,
    queue_of,
)
from tidelog_events.replies import AnyReply, DeclarationReply

_logger: Final = logging.getLogger("tidelog.scheduling.declared")

_INTERVAL: Final = 10.0
_QUIET_ROUNDS: Final = 30
"""A partition without schedules of the application is asked this seldom. Another version may add one."""
_POLL_SECONDS: Final = 0.05
_LEAVING_SECONDS: Final = 1.0
_PREFIX: Final = "declare-"


class Declarations:
    """The declarations of one worker. Its methods run on the pump's event loop.

    Args:
        sync: puts the application's schedules.
        partitions: how many the installation has. Any of them may have a schedule of other code.
        job_types: if the application has no name, the queue and the wire name of each of its handlers.
    """

    def __init__(
        self, sync: ScheduleSync, partitions: int, job_types: Iterable[tuple[QueueName, str]] | None
    ) -> None:
        self._sync = sync
        self._partitions = partitions
        self._job_types = None if job_types is None else sorted(job_types)
        self._quiet: set[int] = set()

    async def keep_declaring(self, producer: Producer, topic: str, worker: WorkerId) -> None:
        """Run until it is cancelled."""
        while not self._sync.in_place.is_set():  # noqa: ASYNC110  another thread sets it
            await asyncio.sleep(_POLL_SECONDS)
        for number in count(1):
            asked = [
                each
                for each in range(self._partitions)
                if each not in self._quiet or not number % _QUIET_ROUNDS
            ]
            await _send(producer, [self._record(topic, each, worker) for each in asked], _INTERVAL)
            await asyncio.sleep(_INTERVAL)

    async def leave(self, producer: Producer, topic: str, worker: WorkerId) -> None:
        """Spare the engines the wait for this worker's silence."""
        own = filter(self._ids_in, range(self._partitions))
        await _send(
            producer, [self._record(topic, each, worker, leaves=True) for each in own], _LEAVING_SECONDS
        )

    def takes(self, reply: AnyReply) -> bool:
        """Act on a reply if it is one to a declaration. Returns whether it is."""
        command_id = getattr(reply, "command_id", None) or ""
        if not command_id.startswith(_PREFIX):
            return False
        partition = int(command_id.removeprefix(_PREFIX))
        self._quiet.add(partition)
        if isinstance(reply, DeclarationReply):  # an engine of the last release does not know the command
            if reply.others or self._ids_in(partition):
                self._quiet.remove(partition)
            for schedule_id in reply.removed:
                _logger.info("Removed the schedule %s, which is no longer declared.", schedule_id)
            if reply.missing:
                self._sync.put_again(reply.missing)
        return True

    def _record(self, topic: str, partition: int, worker: WorkerId, *, leaves: bool = False) -> NewRecord:
        job_types = None
        if self._job_types is not None:
            own = [each for each in self._job_types if self._has(partition, each[0])]
            job_types = tuple(f"{queue}/{name}" for queue, name in own)
        command = DeclareSchedules(
            command_id=CommandId(f"{_PREFIX}{partition}"),
            reply_to=None if leaves else ClientId(worker),
            queue=queue_in(partition, self._partitions),
            worker_id=worker,
            application=self._sync.actor,
            schedules=self._ids_in(partition),
            job_types=job_types,
            leaves=leaves,
        )
        return NewRecord(topic, partition, command.queue.encode(), encode_command(command))

    def _ids_in(self, partition: int) -> tuple[ScheduleId, ...]:
        return tuple(each for each in self._sync.declared if self._has(partition, queue_of(each)))

    def _has(self, partition: int, queue: QueueName) -> bool:
        return partition_of(queue, self._partitions) == partition


async def _send(producer: Producer, records: list[NewRecord], timeout: float) -> None:
    if records:
        with suppress(LogError):  # the pump reports an outage
            await producer.append(records, timeout=timeout, is_durable=False)
