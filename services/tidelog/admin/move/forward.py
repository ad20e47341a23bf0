"""Connects the clients and workers that still use the old log with the engines on the new one.

Their commands go to the new log, and the replies come back. So jobs that were running during the move are
reported, and processes can be restarted one after the other.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from tidelog.admin.move.copying import APPEND_SECONDS, chunks, copy_of
from tidelog.log.port import (
    MAX_RECORD_BYTES,
    Isolation,
    Log,
    LogUnavailable,
    NewRecord,
    OutcomeUnknown,
    Record,
    TopicPartition,
    record_size,
)
from tidelog.log.scan import scan
from tidelog.util.clock import Backoff, cancel_and_wait, pause
from tidelog_events.codec import values_in
from tidelog_events.jsontext import NotJson, loads

if TYPE_CHECKING:
    from tidelog.log.port import Writer
    from tidelog.log.postgres.moving import Forwarded, MovingLog
    from tidelog.log.topics import Topics

logger = logging.getLogger("tidelog.move")

_POLL_SECONDS: Final = 0.05
_ACCEPT_SECONDS: Final = 10.0
"""If this process dies, the old log refuses commands after this time."""
_REFUSE: Final = -1.0
_SAVE_SECONDS: Final = 2.0
_WARN_SECONDS: Final = 30.0
_EARLIER_REPLIES_SECONDS: Final = 60.0
"""After a crash, the replies of this many seconds are sent again. Clients ignore duplicates."""
_HEADER: Final = "forwarded-from"


async def forward_commands(
    source: MovingLog,
    target: Log,
    topics: Topics,
    stop: asyncio.Event,
    *,
    quiet_seconds: float,
    progress: Callable[[set[str]], None] = lambda _: None,
) -> None:
    """Forward commands until `stop` is set, or until none came for `quiet_seconds`. Then refuse them.

    The replies topic of the new log is created first: engines, workers and clients wait for it.

    Args:
        source: the old log, after the move.
        target: the new log.
        topics: the names of the installation's topics.
        stop: ends the forwarding early.
        quiet_seconds: how long to wait for more commands. It must exceed the longest silence of a worker.
        progress: called with the clients and workers that have sent commands to the old log in this time.

    Raises:
        Fenced: another process forwards them now.
        LogError: a log failed, and a retry would not help.
    """
    if await source.moved_to(topics.commands) is None:
        return  # all of them are forwarded, and the topic is closed
    forwarder = _Forwarder(source, target, topics, quiet_seconds)
    backoff = Backoff()
    while True:
        try:
            await forwarder.run(stop, progress)
        except (LogUnavailable, OutcomeUnknown) as error:
            if stop.is_set():
                raise
            logger.warning("Commands of the old log wait; retrying in %.1f s: %s", backoff.seconds, error)
            await backoff.pause(stop)
        else:
            return


class _Forwarder:
    def __init__(self, source: MovingLog, target: Log, topics: Topics, quiet_seconds: float) -> None:
        self._source = source
        self._target = target
        self._topics = topics
        self._quiet_seconds = quiet_seconds
        self._senders: dict[str, float] = {}
        self._forwarded: dict[int, Forwarded] = {}
        self._received_at = time.monotonic()

    async def run(self, stop: asyncio.Event, progress: Callable[[set[str]], None]) -> None:
        writer = await self._target.writer(self._topics.client_transactional_id("move"))
        returning: asyncio.Task[None] | None = None
        try:
            self._forwarded = await self._find_forwarded()
            await self._forward(writer)
            await self._open_new_log()
            returning = asyncio.create_task(self._return_replies(), name="tidelog move replies")
            saved_at = warned_at = 0.0
            while not stop.is_set() and time.monotonic() - self._received_at < self._quiet_seconds:
                now = time.monotonic()
                await self._forward(writer)
                if now - saved_at > _SAVE_SECONDS:
                    await self._save(writer)
                    saved_at = now
                    progress(self._active_senders())
                if now - warned_at > _WARN_SECONDS:
                    names = (self._topics.commands, self._topics.replies, self._topics.transitions)
                    await self._source.warn_readers(names, self._target.address)
                    warned_at = now
                if returning.done():
                    returning.result()
                await pause(stop, _POLL_SECONDS)
            await self._source.refuse_commands(self._topics.commands, self._forwarded)
            while await self._forward(writer):
                pass
            await self._source.save_forwarded(self._topics.commands, self._forwarded, seconds=_REFUSE)
            await self._source.close_commands(self._topics.commands)
        finally:
            await cancel_and_wait(returning)
            await writer.close()

    async def _open_new_log(self) -> None:
        partitions = await self._source.partitions(self._topics.commands)
        reply_partitions = await self._source.partitions(self._topics.replies)
        await self._target.create_topics(self._topics.specs(partitions, reply_partitions))

    async def _find_forwarded(self) -> dict[int, Forwarded]:
        """How far commands are forwarded. The last ones may not have been saved before a crash."""
        found = await self._source.forwarded(self._topics.commands)
        for partition, at in found.items():
            tp = TopicPartition(self._topics.commands, partition)
            end = await self._target.end_offset(tp, Isolation.UNCOMMITTED)
            next_offset = at.next_offset
            async with aclosing(scan(self._target, tp, end, begin=at.target_offset)) as batches:
                async for records, _ in batches:
                    for record in records:
                        origin = dict(record.headers).get(_HEADER)
                        if origin is not None:
                            next_offset = max(next_offset, int(origin) + 1)
            found[partition] = at._replace(next_offset=next_offset)
        return found

    async def _forward(self, writer: Writer) -> bool:
        """Forward what has arrived. Returns whether there was anything.

        It is one transaction unless it is large. So no engine sees a job before its parents.
        """
        ends = await self._source.ends(self._topics.commands)
        records: list[NewRecord] = []
        for partition, at in self._forwarded.items():
            if at.next_offset < ends[partition]:
                tp = TopicPartition(self._topics.commands, partition)
                async with aclosing(scan(self._source, tp, ends[partition], begin=at.next_offset)) as batches:
                    async for found, _ in batches:
                        records += map(_with_origin, found)
                        self._note_senders(found)
        if not records:
            return False
        self._received_at = time.monotonic()
        for chunk in chunks(records):
            await writer.append(chunk, timeout=APPEND_SECONDS)
        for partition, at in self._forwarded.items():
            self._forwarded[partition] = at._replace(next_offset=ends[partition])
        return True

    async def _save(self, writer: Writer) -> None:
        ends = {
            partition: await self._target.end_offset(TopicPartition(self._topics.commands, partition))
            for partition in self._forwarded
        }
        # This raises `Fenced` if another process took over the forwarding before `ends` was read.
        await self._forward(writer)
        for partition, at in self._forwarded.items():
            self._forwarded[partition] = at._replace(target_offset=ends[partition])
        await self._source.save_forwarded(self._topics.commands, self._forwarded, seconds=_ACCEPT_SECONDS)

    async def _return_replies(self) -> None:
        """Copy all replies to the old log. Its clients pick theirs."""
        since = time.time() - _EARLIER_REPLIES_SECONDS
        tps = [
            TopicPartition(self._topics.replies, partition)
            for partition in range(await self._target.partitions(self._topics.replies))
        ]
        reader = await self._target.reader({tp: await self._target.offset_at(tp, since) for tp in tps})
        producer = await self._source.producer()
        try:
            while True:
                records = await reader.read(max_records=1_000, timeout=1.0)
                await producer.append([copy_of(record) for record in records], timeout=APPEND_SECONDS)
        finally:
            await producer.close()
            await reader.close()

    def _note_senders(self, records: list[Record]) -> None:
        for value in (value for record in records for value in values_in(record.value)):
            try:
                match loads(value or b""):
                    case {"reply_to": str(sender)}:
                        self._senders[sender] = time.monotonic()
            except NotJson:
                continue

    def _active_senders(self) -> set[str]:
        oldest = time.monotonic() - self._quiet_seconds
        self._senders = {sender: at for sender, at in self._senders.items() if at >= oldest}
        return set(self._senders)


def _with_origin(record: Record) -> NewRecord:
    """The command with its old offset, unless that makes it too large."""
    headers = (*record.headers, (_HEADER, b"%d" % record.offset))
    if record_size(record.key, record.value, headers) > MAX_RECORD_BYTES:
        headers = record.headers
    return NewRecord(record.topic, record.partition, record.key, record.value, headers)
