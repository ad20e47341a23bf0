"""Tracks the enqueues that have returned before their replies (docs/adr/0024-the-log-confirms.md)."""

import asyncio
import logging
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import Final, NamedTuple

from tidelog.log.command_headers import CAN_WAIT
from tidelog.log.port import NewRecord
from tidelog_events.identity import CommandId, JobId, Partition, QueueName, queue_of
from tidelog_events.replies import EnqueueReply, Reply, Result

_logger: Final = logging.getLogger("tidelog.client.client")

_MAX_LEAD_SECONDS: Final = 1.0
"""How far a caller may be ahead of an engine. So it soon notices a dead or slow one."""
_OVERDUE_SECONDS: Final = 30.0
"""A later reply is probably lost. Reads do not rely on it, because they ping the engine instead."""
_STREAM_ENQUEUES: Final = 10
_STREAM_SECONDS: Final = 0.05


class _Enqueue(NamedTuple):
    partition: Partition
    job_id: JobId
    sent_at: float
    confirmed: asyncio.Future[None]


class UnconfirmedEnqueues:
    """The enqueues of one client that went ahead and have no reply yet. Times are monotonic."""

    def __init__(self) -> None:
        self._enqueues: dict[CommandId | None, _Enqueue] = {}
        self._answered: dict[Partition, float] = {}
        """When the newest command was sent that the engine of each partition has answered."""
        self._recent: deque[float] = deque(maxlen=_STREAM_ENQUEUES)
        self._has_met_refusal = False

    def expects_reply(self, now: float) -> bool:
        """Whether the client should keep reading its replies for these enqueues."""
        newest = next(reversed(self._enqueues.values()), None)
        return newest is not None and now - newest.sent_at < _OVERDUE_SECONDS

    def may_grow(self, partition: Partition, now: float) -> bool:
        """Whether another enqueue may go ahead."""
        return now - self._answered.get(partition, -inf) < _MAX_LEAD_SECONDS and not self._has_met_refusal

    @contextmanager
    def sending(
        self, command_id: CommandId, job_id: JobId, record: NewRecord, now: float
    ) -> Iterator[NewRecord]:
        """Yield the record to append for an enqueue, and expect its reply unless the block fails."""
        if self._is_streaming(now):
            record = record._replace(headers=(*record.headers, CAN_WAIT))
        self._recent.append(now)
        if command_id not in self._enqueues:  # the same job may be on its way already
            self._enqueues[command_id] = _Enqueue(Partition(record.partition), job_id, now, asyncio.Future())
        try:
            yield record
        except BaseException:
            self._remove(command_id)
            raise

    def _is_streaming(self, now: float) -> bool:
        """Whether enqueues follow each other so closely that they should share their transactions."""
        return len(self._recent) == _STREAM_ENQUEUES and now - self._recent[0] < _STREAM_SECONDS

    def _remove(self, command_id: CommandId | None) -> None:
        """Expect no reply to an enqueue any more."""
        if (enqueue := self._enqueues.pop(command_id, None)) is not None:
            enqueue.confirmed.set_result(None)

    def note_answer(self, partition: Partition, sent_at: float) -> None:
        """An engine has answered a command that was sent at this time."""
        self._answered[partition] = max(sent_at, self._answered.get(partition, -inf))

    def take(self, reply: Reply) -> None:
        """Take a reply, if it is for one of these enqueues."""
        if (enqueue := self._enqueues.get(reply.command_id)) is None:
            return
        self._remove(reply.command_id)
        self.note_answer(reply.partition, enqueue.sent_at)
        if reply.result not in (Result.OK, Result.DUPLICATE):
            self._has_met_refusal = True
            _logger.error(
                "An engine has refused the job %s as %s, after its enqueue had returned. The job is in the "
                "topic `rejects`: see `tidelog doctor`. From now on, this client waits for each reply.",
                enqueue.job_id,
                reply.result,
            )
        elif isinstance(reply, EnqueueReply) and reply.job_id not in (None, enqueue.job_id):
            self._has_met_refusal = True
            _logger.error(
                "The job %s has got the id %s, after its enqueue had returned, because a worker has declared "
                "its type meanwhile. From now on, this client waits for each reply.",
                enqueue.job_id,
                reply.job_id,
            )

    def forget_before(self, partition: Partition, sent_at: float) -> None:
        """A command that was sent at this time has its reply, so the earlier replies were lost."""
        for command_id, enqueue in list(self._enqueues.items()):
            if enqueue.partition == partition and enqueue.sent_at < sent_at:
                self._remove(command_id)

    async def wait(self, subject: JobId | QueueName | None, timeout: float) -> set[Partition]:
        """Wait for the reply about one job, for those about a queue, or for all.

        Returns the partitions whose replies are still missing.
        """
        awaited = [
            each for each in self._enqueues.values() if subject in (None, each.job_id, queue_of(each.job_id))
        ]
        if awaited:
            await asyncio.wait([each.confirmed for each in awaited], timeout=timeout)
        return {each.partition for each in awaited if not each.confirmed.done()}
