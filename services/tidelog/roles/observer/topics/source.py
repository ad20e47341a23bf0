"""A source: makes one job of each record of a topic.

A record always gets the same job id, and its offset is committed after the engine's reply. So a record that
is read again is a `Duplicate`. Each process sends the records of a partition in order and without a gap, so
the jobs are created in that order, even if a process that has lost the partition still sends some.
"""

import asyncio
import math
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from typing import Final, TypeAlias

from msgspec.structs import replace

from tidelog.client.errors import unexpected_reply
from tidelog.client.lazy_projection import LazyProjection
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.client.sending.encoding import stored_command
from tidelog.handler.topics import Source
from tidelog.log.port import (
    Isolation,
    LogUnavailable,
    Member,
    NewRecord,
    OffsetOutOfRange,
    Reader,
    Record,
    TopicPartition,
)
from tidelog.log.topics import TopicReplaced
from tidelog.roles.observer.topics.backlog import Backlog, SourceRoom
from tidelog.roles.observer.topics.consumer import (
    COMMIT_SECONDS,
    READ_RECORDS,
    READ_SECONDS,
    REPLY_SECONDS,
    REQUEST_SECONDS,
    JobTopics,
    TopicConsumer,
    logger,
)
from tidelog.roles.observer.topics.source_jobs import SourceJobs
from tidelog.topics.groups import SOURCE, Halt, group_id
from tidelog.topics.requests import OperatorRequests, SourceReplay, request_record
from tidelog.util.clock import pause
from tidelog.util.shell import plain, suggest
from tidelog_events.commands import Enqueue
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId
from tidelog_events.replies import Reply, Result

_FULL_SECONDS: Final = 0.1
"""How often a paused source looks for room."""
_Held: TypeAlias = dict[int, list[Record]]
"""The records that were read, but not enqueued yet, by partition."""


class SourceConsumer(TopicConsumer):
    """Runs one source.

    Args:
        postgres: tells how many jobs wait.
        sinks: those of the same job type. They get their offsets first, so that they miss none of these jobs.
    """

    def __init__(
        self, using: JobTopics, source: Source, postgres: LazyProjection, sinks: Sequence[TopicConsumer]
    ) -> None:
        job = using.job
        super().__init__(using, group_id(SOURCE, job.wire_name), source.topic, source.start, job.queue)
        self._source = source
        self._sinks = sinks
        self._replays = OperatorRequests(using.log, using.topics, self.observer_id, SourceReplay)
        self.metrics.records = {"enqueued": 0, "duplicate": 0}
        self._backlog = Backlog(postgres, job, source)
        self._stored: dict[tuple[int, int, JobId | None], tuple[float, Enqueue]] = {}
        """The enqueues that have no reply yet, with the time until which a retry may use their references."""

    async def prepare(self) -> str:
        for sink in self._sinks:
            await sink.prepare()
        return await super().prepare()

    async def _lasting_records(self) -> list[NewRecord]:
        replays = [
            request_record(self._using.topics, self.observer_id, each) for each in await self._replays.read()
        ]
        return [*await super()._lasting_records(), *replays]

    async def _consume(self, member: Member, topic_id: str, stop: asyncio.Event) -> None:
        assigned = member.assignment
        offsets = await self._offsets(assigned)
        if not offsets:
            while not stop.is_set() and member.assignment == assigned:
                await member.changed(timeout=READ_SECONDS)
            return
        progress = {tp.partition: offset for tp, offset in offsets.items()}
        try:
            await self._read(member, assigned, topic_id, progress, stop)
        except Exception as error:
            # An offset that is out of range needs no note, because the status detects it.
            if not isinstance(error, OffsetOutOfRange):
                with suppress(TidelogError):
                    notes = dict.fromkeys(progress, Halt.FAILING.note(plain(self._cause(error))))
                    await self._commit(member, topic_id, progress, notes)
            raise
        finally:
            self.metrics.waiting = None

    async def _read(
        self,
        member: Member,
        assigned: frozenset[int],
        topic_id: str,
        progress: dict[int, int],
        stop: asyncio.Event,
    ) -> None:
        """Enqueue records until the assignment changes. `progress` always has the offsets to commit."""
        using, tps = self._using, [TopicPartition(self._topic, number) for number in progress]
        jobs = SourceJobs(using.job, self._source, topic_id, using.codec, await self._replays.read())
        partitions = await self._log.partitions(self._topic)
        async with AsyncExitStack() as stack:
            dispatcher = await self._open_dispatcher(stack)
            reader = await self._log.reader({tp: progress[tp.partition] for tp in tps})
            stack.push_async_callback(reader.close)
            held: _Held = {}
            notes: dict[int, str] = {}
            committed, committed_at, is_last = None, 0.0, False
            while not is_last:
                if held and not self._source.isolate_partitions:
                    await pause(stop, _FULL_SECONDS)
                elif await _read_more(reader, tps, held):
                    await self._check_topic(topic_id)
                if held:
                    rooms = await self._backlog.rooms(assigned, partitions)
                    notes |= await self._enqueue(held, rooms, jobs, dispatcher, stop)
                await member.changed(timeout=0)
                is_last = stop.is_set() or member.assignment != assigned
                progress |= {tp.partition: reader.position(tp) for tp in tps}
                progress |= {number: records[0].offset for number, records in held.items()}
                # A rebalance may drop a commit, so an unchanged one is repeated too.
                seconds = REQUEST_SECONDS if (progress, notes) == committed else COMMIT_SECONDS
                if is_last or time.monotonic() >= committed_at + seconds:
                    await self._commit(member, topic_id, progress, notes)
                    committed, committed_at, notes = (dict(progress), notes), time.monotonic(), {}
                    if using.metrics_enabled and not is_last:
                        await self._backlog.refresh()
                        self.metrics.waiting = self._backlog.waiting

    async def _commit(
        self, member: Member, topic_id: str, offsets: dict[int, int], notes: dict[int, str]
    ) -> None:
        await self._check_topic(topic_id)  # offsets are committed by the topic's name
        try:
            await member.commit(offsets, notes=notes, timeout=REQUEST_SECONDS)
        except LogUnavailable as error:
            if error.is_denied:
                raise
            logger.info("%s could not commit its offsets, and will try again: %s", self.observer_id, error)

    async def _offsets(self, assigned: frozenset[int]) -> dict[TopicPartition, int]:
        """Where to read. A partition whose next record is gone is left out, until an operator decides."""
        committed, offsets = await self._read_committed(), {}
        for tp in (TopicPartition(self._topic, number) for number in assigned):
            start = await self._log.start_offset(tp)
            offset = committed[tp].offset if tp in committed else start  # it was added later
            if start <= offset <= await self._log.end_offset(tp, Isolation.UNCOMMITTED):
                offsets[tp] = offset
            else:
                seek = suggest("observers seek", self.observer_id, "retained")
                message = (
                    "%s stops: %s[%d] no longer has the offset %d. Stop it, and go on with the rest: %s."
                )
                logger.critical(message, self.observer_id, *tp, offset, seek)
        return offsets

    async def _check_topic(self, topic_id: str) -> None:
        """Raise unless what was read so far is from the topic with this id."""
        if (await self._log.topic_ids([self._topic])).get(self._topic) != topic_id:
            raise TopicReplaced(f"The topic {self._topic} was deleted.")

    async def _enqueue(
        self,
        held: _Held,
        rooms: dict[int, SourceRoom],
        jobs: SourceJobs,
        dispatcher: Dispatcher,
        stop: asyncio.Event,
    ) -> dict[int, str]:
        """Enqueue the records that have room, and remove them. Returns notes that say why the others wait."""
        try:
            batches = {number: await self._fitting(held[number], rooms[number], jobs) for number in held}
            if commands := [command for batch in batches.values() for command in batch]:
                replies = await dispatcher.execute_all("enqueue", commands, REPLY_SECONDS)
                records = [each for number, batch in batches.items() for each in held[number][: len(batch)]]
                replies += await self._set_aside(records, commands, replies, jobs, dispatcher)
                for number, batch in batches.items():
                    self._backlog.add(replies[-1], number, batch)
                    if rest := held.pop(number)[len(batch) :]:
                        held[number] = rest
                self._stored.clear()
                self._backoff.reset()
        except TidelogError as error:
            if dispatcher.channel.is_closed:
                raise
            await self._back_off(str(error), stop)
            return dict.fromkeys(held, Halt.FAILING.note(str(error)))
        return {number: Halt.PAUSED.note(self._backlog.why_full(number, rooms[number])) for number in held}

    async def _set_aside(
        self,
        records: list[Record],
        commands: list[Enqueue],
        replies: list[Reply],
        jobs: SourceJobs,
        dispatcher: Dispatcher,
    ) -> list[Reply]:
        """Count the replies, and enqueue the refused records as unfit. Returns the replies to these."""
        unfit = []
        for record, command, reply in zip(records, commands, replies, strict=True):
            if (instead := await jobs.after_refusal(record, command, reply)) is None:
                self._count(command, reply)
            else:
                unfit.append(await self._store(record, instead))
        replies = await dispatcher.execute_all("enqueue", unfit, REPLY_SECONDS) if unfit else []
        for command, reply in zip(unfit, replies, strict=True):
            self._count(command, reply)
        return replies

    def _count(self, command: Enqueue, reply: Reply) -> None:
        """Raise unless the record has a job, or another job has its declared `key` or `unique_key`."""
        if reply.result not in (Result.OK, Result.DUPLICATE, Result.CONFLICT):
            raise unexpected_reply(reply, f"enqueue of {command.job_id}")
        self.metrics.records["enqueued" if reply.result is Result.OK else "duplicate"] += 1

    async def _fitting(self, records: list[Record], room: SourceRoom, jobs: SourceJobs) -> list[Enqueue]:
        commands: list[Enqueue] = []
        records = records[: math.ceil(room.jobs)] if room.is_free else []
        for record, command in zip(records, await jobs.enqueues_of(records), strict=True):
            if not room.is_free:
                break
            commands.append(await self._store(record, command))
            room.take(1, len(commands[-1].payload))
        return commands

    async def _store(self, record: Record, command: Enqueue) -> Enqueue:
        """Store a large payload, and reuse its reference for the retries of the enqueue.

        A new copy for each retry would fill the store, since the sweeper deletes nothing while no engine
        answers.
        """
        if (values := self._using.codec.large) is None:
            return command
        origin = record.partition, record.offset, command.job_id  # records may share a declared key
        until, stored = self._stored.get(origin, (0.0, command))
        if (now := time.monotonic()) >= until:
            stored = await stored_command(self._using.codec, command)
            self._stored[origin] = now + values.settings.large_values_grace / 2, stored
        return replace(command, payload=stored.payload)


async def _read_more(reader: Reader, tps: list[TopicPartition], held: _Held) -> bool:
    """Add the next records of the partitions that hold none. Returns whether there were any."""
    for tp in tps:
        (reader.pause if tp.partition in held else reader.resume)(tp)
    records = await reader.read(max_records=READ_RECORDS, timeout=_FULL_SECONDS if held else READ_SECONDS)
    for record in records:
        held.setdefault(record.partition, []).append(record)
    return bool(records)
