"""A sink: writes the output of each success to a topic, exactly once.

The records and the offsets of `transitions` are committed in one transaction. A process opens the sink's
transactional id, which fences all others, and only then reads the offsets. Nothing else may commit them: a
commit as a member has no such fence, and could move them back.

The member that has partition 0 reads all partitions, and the others stand by. One process is enough, since a
queue has one partition.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final, TypeAlias

from tidelog.handler.topics import Sink
from tidelog.log.port import (
    Committed,
    Fenced,
    LogError,
    Member,
    NewRecord,
    Record,
    TopicPartition,
    UnknownTopic,
    Writer,
)
from tidelog.log.topics import TopicReplaced, TopicWatch
from tidelog.observer.topic_groups import SINK, Halt, group_id
from tidelog.observer.topic_records import SinkRecord, record_of
from tidelog.roles.observer.job_lookup import PartitionJobs
from tidelog.roles.observer.topic_consumer import (
    COMMIT_SECONDS,
    READ_RECORDS,
    READ_SECONDS,
    REQUEST_SECONDS,
    JobTopics,
    TopicConsumer,
)
from tidelog_events.codec import decode_transition
from tidelog_events.identity import partition_of_key
from tidelog_events.jsontext import dumps
from tidelog_events.transitions import JobEvent, Purged, Succeeded

_PURGED: Final[bytes] = dumps(Purged.TYPE)
_Wait: TypeAlias = Callable[[str], Awaitable[None]]
"""Logs a cause, and waits before a retry. Raises `_Released`."""


class _Released(Exception):
    """This process gives up its batch, because it stops or no longer has the sink."""


class SinkConsumer(TopicConsumer):
    """Runs one sink. After a failure it keeps its batch, and notes the cause on its offsets."""

    def __init__(self, using: JobTopics, sink: Sink) -> None:
        super().__init__(using, group_id(SINK, using.job.wire_name), using.topics.transitions, sink.start)
        self._sink = sink
        self._writer: Writer | None = None
        self._committed: dict[TopicPartition, int] = {}
        self._progress: dict[TopicPartition, int] = {}
        self._outputs: list[tuple[SinkRecord, tuple[tuple[str, bytes], ...]]] = []
        """The records for the events between `_committed` and `_progress`, with their headers."""

    async def _consume(self, member: Member, topic_id: str, stop: asyncio.Event) -> None:
        if 0 not in member.assignment:
            return

        async def wait(cause: str) -> None:
            await self._back_off(cause, stop)
            await member.changed(timeout=0)
            if stop.is_set() or 0 not in member.assignment:
                raise _Released

        async with AsyncExitStack() as stack:
            stack.enter_context(suppress(_Released))
            stack.push_async_callback(self._close_writer)
            self._committed = await self._take_over()
            self._progress, self._outputs = dict(self._committed), []
            await self._write(wait)  # finds a missing topic, and removes an old note
            reader = await self._log.reader(self._committed)
            stack.push_async_callback(reader.close)
            jobs = {tp: PartitionJobs(self._log, self._using.topics, tp.partition) for tp in self._committed}
            for each in jobs.values():
                stack.push_async_callback(each.close)
            watch = TopicWatch(self._log, {self._topic: topic_id})
            wire_name, commit_at = bytes(dumps(self._using.job.wire_name)), 0.0
            while not stop.is_set() and 0 in member.assignment:
                records = await reader.read(max_records=READ_RECORDS, timeout=READ_SECONDS)
                await watch.check(is_idle=not records)
                for record in records:
                    tp = TopicPartition(record.topic, record.partition)
                    if (
                        wire_name in (value := record.value or b"") or _PURGED in value
                    ):  # others are not parsed
                        self._progress[tp] = record.offset
                        await self._add(record, jobs[tp], wait)
                        self._progress[tp] = record.offset + 1
                self._progress = {tp: reader.position(tp) for tp in jobs}
                if self._outputs or (time.monotonic() >= commit_at and self._progress != self._committed):
                    await self._write(wait)
                    commit_at = time.monotonic() + COMMIT_SECONDS
                    self._backoff.reset()
                await member.changed(timeout=0)

    async def _add(self, record: Record, jobs: PartitionJobs, wait: _Wait) -> None:
        """Add the output of an event. If that fails, write those before it, and retry."""
        job, subject = self._using.job, f"offset {record.offset} of {record.topic}[{record.partition}]"
        while True:
            try:
                event = decode_transition(record.value)
                if isinstance(event, Purged) or (
                    isinstance(event, JobEvent) and event.wire_name == job.wire_name
                ):
                    jobs.apply(event, record.offset)
                if isinstance(event, Succeeded) and event.wire_name == job.wire_name:
                    subject, find_job = (
                        f"the output of {event.job_id}",
                        partial(jobs.find, event, record.offset),
                    )
                    if output := await record_of(job, self._sink, event, find_job, self._using.cipher):
                        trace = [header for header in record.headers if header[0] == "traceparent"]
                        self._outputs.append((output, (("tidelog-job-id", event.job_id.encode()), *trace)))
            except Exception as error:  # noqa: BLE001  the sink's functions are the application's
                cause = f"it cannot write {subject}: {self._cause(error)}"
            else:
                return
            await self._write(wait, Halt.FAILING.note(cause))
            await wait(cause)

    async def _write(self, wait: _Wait, note: str = "") -> None:
        """Commit the outputs with their offsets. Retries until Kafka accepts them."""
        topic = self._sink.topic
        while True:
            try:
                count = await self._log.partitions(topic)
                records = [
                    NewRecord(
                        topic,
                        partition_of_key(job_id.encode() if key is None else key, count),
                        key,
                        value,
                        headers,
                    )
                    for (key, value, job_id), headers in self._outputs
                ]
                await self._commit(records, self._progress, note)
            except Fenced:
                raise
            except LogError as error:
                # A new writer ends the transaction. Only the offsets then tell whether it was committed.
                if await self._take_over() != self._committed:
                    raise
                problem = "there is no such topic" if isinstance(error, UnknownTopic) else error
                cause = f"it cannot write to {topic}: {problem}"
            else:
                self._committed, self._outputs = dict(self._progress), []
                return
            await self._commit([], self._committed, Halt.FAILING.note(cause))
            await wait(cause)

    async def _commit(self, records: list[NewRecord], offsets: dict[TopicPartition, int], note: str) -> None:
        assert self._writer is not None  # noqa: S101  `_take_over` comes first
        noted = {tp: Committed(offset, note) for tp, offset in offsets.items()}
        await self._writer.append_and_commit(records, self._group, noted, timeout=REQUEST_SECONDS)

    async def _take_over(self) -> dict[TopicPartition, int]:
        """Fence all other writers, and return the offsets that the last one has committed."""
        await self._close_writer()
        self._writer = await self._log.writer(self._group)
        if not (committed := await self._read_committed()):
            raise TopicReplaced(f"The offsets of {self._topic} were deleted.")
        return {tp: each.offset for tp, each in committed.items()}

    async def _close_writer(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            await writer.close()
