"""A sink: writes the output of each success to a topic, exactly once.

The records and the offsets of `transitions` are committed in one transaction. A process opens the sink's
transactional id, which fences all others, and only then reads the offsets. Nothing else may commit them: a
commit as a member has no such fence, and could move them back.

The member that has partition 0 reads all partitions, and the others stand by. One process is enough, since a
queue has one partition.
"""

import asyncio
import time
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from tidelog.handler.topics import Sink
from tidelog.log.port import (
    Committed,
    Fenced,
    LogError,
    LogUnavailable,
    Member,
    Record,
    RecordTooLarge,
    TopicPartition,
    UnknownTopic,
    Writer,
    record_size,
)
from tidelog.log.topics import TopicReplaced, TopicWatch
from tidelog.observer.context import FindJob
from tidelog.observer.definition import Start
from tidelog.roles.observer.job_lookup import PartitionJobs
from tidelog.roles.observer.topics.consumer import (
    COMMIT_SECONDS,
    READ_RECORDS,
    READ_SECONDS,
    REQUEST_SECONDS,
    JobTopics,
    TopicConsumer,
    logger,
)
from tidelog.roles.observer.topics.records import SinkOutputs
from tidelog.topics.groups import SINK, Halt, group_id
from tidelog.topics.output_record import OutputRecord, to_append
from tidelog.topics.requests import OperatorRequests, OutputSkip
from tidelog.util.shell import plain, suggest
from tidelog_events.bounds import cut_text
from tidelog_events.codec import decode_transition
from tidelog_events.identity import JobId
from tidelog_events.jsontext import dumps
from tidelog_events.specs import traceparent_in
from tidelog_events.transitions import JobEvent, Leased, Purged, Released

_GROW_SECONDS: Final = 60.0
"""How often a sink whose batches were too large tries larger ones again."""
_BATCH_BYTES: Final = 4 * 1024 * 1024
"""Outputs are written when they have this size. A transaction that is too slow would be retried forever."""
_LINGER_PER_OUTPUT: Final = 0.005
_LINGER_SECONDS: Final = 0.1
"""After a transaction, the next outputs are collected for a time that grows with its size, up to this limit.
A transaction costs far more than an output, so a busy sink makes few, and a quiet one hardly waits."""
_RECORD_BYTES: Final = 200
"""About what the job's headers and the framing add to a record."""
_CAUSE_BYTES: Final = 1_000
"""Leaves room in a note for the command that skips the output."""
_PURGED: Final[bytes] = dumps(Purged.TYPE)
_UNUSED: Final = tuple(b'{"type":%b,' % dumps(event.TYPE) for event in (Leased, Released))
"""How the frequent events begin that neither end a job nor change its payload."""
_Offsets: TypeAlias = dict[TopicPartition, int]
_Wait: TypeAlias = Callable[[str], Awaitable[None]]
"""Logs a cause, and waits before a retry. Raises `_Released`."""


class _Released(Exception):
    """This process drops its batch. It reads the batch again if it is still the sink's writer."""


class _JobOutput(NamedTuple):
    """The records for the event at a position. They are committed together."""

    job_id: JobId
    tp: TopicPartition
    offset: int
    trace: str | None
    records: list[OutputRecord]


class TopicWriter(TopicConsumer):
    """Writes records for the events of a job type. After a failure it notes the cause on its offsets."""

    _subject = "output"

    def __init__(self, using: JobTopics, observer_id: str, to: str, start: Start) -> None:
        super().__init__(using, observer_id, using.topics.transitions, start)
        self.metrics.records = {"written": 0, "skipped": 0}
        self._skips = OperatorRequests(using.log, using.topics, observer_id, OutputSkip)
        self._writer: Writer | None = None
        self._to = to
        self._committed: _Offsets = {}
        self._progress: _Offsets = {}
        self._outputs: list[_JobOutput] = []
        self._added_bytes = 0
        self._most = READ_RECORDS
        """The most outputs in one transaction. Kafka applies a topic's size limit to whole batches."""
        self._grows_at = 0.0
        self._lingers_until = 0.0

    @abstractmethod
    async def _records_of(self, event: JobEvent, find_job: FindJob) -> list[OutputRecord]:
        """The records for an event. After an error, it is called again."""

    async def _open(self, stack: AsyncExitStack) -> None:
        """Called when this process becomes the writer."""

    async def _before_write(self) -> None:
        """Called before the offsets of the events that were read so far are committed."""

    def _leave_out(self, job_id: JobId) -> None:
        """Called when an operator has skipped a job for which `_records_of` fails."""

    async def _consume(self, member: Member, topic_id: str, stop: asyncio.Event) -> None:
        if not _is_writer(member):
            return

        async def wait(cause: str) -> None:
            await self._back_off(cause, stop)
            await member.changed(timeout=0)
            if stop.is_set() or not _is_writer(member):
                raise _Released

        async with AsyncExitStack() as stack:
            stack.enter_context(suppress(_Released))
            stack.push_async_callback(self._close_writer)
            await self._open(stack)
            self._committed = await self._take_over()
            self._progress = dict(self._committed)
            self._outputs = []
            await self._write(wait)  # finds a missing topic, and removes an old note
            reader = await self._log.reader(self._committed)
            stack.push_async_callback(reader.close)
            jobs = self._open_jobs(stack)
            watch = TopicWatch(self._log, {self._topic: topic_id})
            commit_at = 0.0
            while not stop.is_set() and _is_writer(member):
                records = await reader.read(max_records=READ_RECORDS, timeout=self._read_seconds())
                await watch.check(is_idle=not records)
                await self._add_all(records, jobs, wait)
                self._progress = {tp: reader.position(tp) for tp in jobs}
                if self._is_commit_due(commit_at):
                    await self._write(wait)
                    commit_at = time.monotonic() + COMMIT_SECONDS
                    self._backoff.reset()
                await member.changed(timeout=0)
            if self._outputs and _is_writer(member):
                await self._write(wait)

    def _open_jobs(self, stack: AsyncExitStack) -> dict[TopicPartition, PartitionJobs]:
        """The jobs of this type in each partition, until the stack closes."""
        jobs: dict[TopicPartition, PartitionJobs] = {}
        for tp in self._committed:
            jobs[tp] = PartitionJobs(self._log, self._using.topics, tp.partition, self._using.job.wire_name)
            stack.push_async_callback(jobs[tp].close)
        return jobs

    def _read_seconds(self) -> float:
        """How long a read may wait. Outputs that are collected wait only until the linger time ends."""
        return min(self._linger_left(), READ_SECONDS) if self._outputs else READ_SECONDS

    def _is_commit_due(self, commit_at: float) -> bool:
        """Outputs are due when the linger time ends, and offsets without outputs at `commit_at`."""
        due = self._lingers_until if self._outputs else commit_at
        return time.monotonic() >= due and self._progress != self._committed

    async def _add_all(
        self, records: list[Record], jobs: dict[TopicPartition, PartitionJobs], wait: _Wait
    ) -> None:
        """Add the outputs of these events, and write them whenever they fill a transaction."""
        wire_name = bytes(dumps(self._using.job.wire_name))
        for record in records:
            if _is_needed(record.value or b"", wire_name):
                await self._add(record, jobs[TopicPartition(record.topic, record.partition)], wait)
                room = min(self._log.traffic.transactions.size, _BATCH_BYTES)
                if len(self._outputs) >= self._most or self._added_bytes >= room:
                    await self._write(wait)

    def _linger_left(self) -> float:
        return max(0.0, self._lingers_until - time.monotonic())

    async def _add(self, record: Record, jobs: PartitionJobs, wait: _Wait) -> None:
        """Add the output of an event. If that fails, write those before it, and retry."""
        tp = TopicPartition(record.topic, record.partition)
        self._progress[tp] = record.offset
        event, output = None, None
        while True:
            try:
                event = event or self._own_event(record, jobs)
                if event is not None:
                    output = _JobOutput(event.job_id, tp, record.offset, None, [])
                    if records := await self._records_of(event, partial(jobs.find, event, record.offset)):
                        trace = traceparent_in(record.headers)
                        self._outputs.append(_JobOutput(event.job_id, tp, record.offset, trace, records))
                    for each in records:
                        self._added_bytes += _RECORD_BYTES + record_size(each.key, each.value, each.headers)
                break
            except Exception as error:  # noqa: BLE001  the sink's functions are the application's
                problem = self._cause(error)
            if output is not None and await self._is_skipped(output):
                self._leave_out(output.job_id)
                self._progress[tp] = record.offset + 1
                await self._write(wait)
                break
            subject = f"offset {record.offset} of {tp.topic}[{tp.partition}]"
            cause = f"it cannot write {self._blame(output, problem) if output else f'{subject}: {problem}'}"
            await self._write(wait, Halt.FAILING.note(cause))
            await wait(cause)
        self._progress[tp] = record.offset + 1

    def _own_event(self, record: Record, jobs: PartitionJobs) -> JobEvent | None:
        """Apply an event to the jobs, and return it if it is about one of this type."""
        event = decode_transition(record.value)
        if isinstance(event, Purged):
            jobs.apply(event, record.offset)
        elif isinstance(event, JobEvent) and event.wire_name == self._using.job.wire_name:
            jobs.apply(event, record.offset)
            return event
        return None

    async def _write(self, wait: _Wait, note: str = "") -> None:
        """Commit the outputs with their offsets. A refused batch is halved, until one output is to blame."""
        await self._before_write()
        count, self._added_bytes = len(self._outputs), 0
        while True:
            count = min(count, len(self._outputs))
            if (error := await self._try_commit(count, note)) is None:
                if not self._outputs:
                    return
                count = min(2 * count, self._most)
                continue
            problem = "there is no such topic" if isinstance(error, UnknownTopic) else str(error)
            if not count or error.is_denied or isinstance(error, UnknownTopic | LogUnavailable):
                cause = f"it cannot write to {self._to}: {problem}"
            elif count > 1:
                count //= 2
                continue
            elif await self._is_skipped(self._outputs[0]):
                del self._outputs[0]
                count = len(self._outputs)
                continue
            else:
                cause = f"it cannot write to {self._to}, at {self._blame(self._outputs[0], problem)}"
            await self._commit(0, Halt.FAILING.note(cause))
            await wait(cause)

    async def _try_commit(self, count: int, note: str) -> LogError | None:
        """As `_commit`. Returns the error if nothing was committed."""
        try:
            await self._commit(count, note, await self._log.partitions(self._to))
        except Fenced:
            raise
        except LogError as error:
            # A new writer ends the transaction. Only the offsets then tell whether it was committed.
            if await self._take_over() != self._committed:
                raise
            if isinstance(error, RecordTooLarge):
                self._most, self._grows_at = count // 2 or READ_RECORDS, time.monotonic() + _GROW_SECONDS
            return error
        if count and time.monotonic() >= self._grows_at:
            self._most, self._grows_at = min(2 * self._most, READ_RECORDS), time.monotonic() + _GROW_SECONDS
        return None

    async def _commit(self, count: int, note: str, partitions: int = 0) -> None:
        """Commit the first `count` outputs, with the offsets at which the remaining outputs begin."""
        assert self._writer is not None  # noqa: S101  `_take_over` comes first
        records = [
            to_append(record, output.job_id, output.trace, self._to, partitions)
            for output in self._outputs[:count]
            for record in output.records
        ]
        rest = self._outputs[count:]
        offsets = self._progress | {output.tp: output.offset for output in reversed(rest)}
        noted = {tp: Committed(offset, note) for tp, offset in offsets.items()}
        await self._writer.append_and_commit(records, self._group, noted, timeout=REQUEST_SECONDS)
        self._committed, self._outputs = offsets, rest
        self._lingers_until = time.monotonic() + min(count * _LINGER_PER_OUTPUT, _LINGER_SECONDS)
        self.metrics.records["written"] += len(records)

    def _blame(self, output: _JobOutput, problem: str) -> str:
        skip = suggest("observers skip", self.observer_id, output.job_id)
        problem = cut_text(plain(problem), _CAUSE_BYTES).rstrip(".")
        return f"the {self._subject} of {output.job_id}: {problem}. To go on without it, run {skip}"

    async def _is_skipped(self, output: _JobOutput) -> bool:
        if OutputSkip(output.job_id, output.tp.partition, output.offset) not in await self._skips.read():
            return False
        logger.warning("%s skips the %s of %s, as requested.", self.observer_id, self._subject, output.job_id)
        self.metrics.records["skipped"] += 1
        self._backoff.reset()
        return True

    async def _take_over(self) -> _Offsets:
        """Fence all other writers, and return the offsets that the last one has committed."""
        await self._close_writer()
        self._writer = await self._log.writer(self._group)
        committed = await self._read_committed()
        if len(committed) < await self._log.partitions(self._topic):
            raise TopicReplaced(
                "Some of its offsets were deleted. Stop it, and run `tidelog observers seek`."
            )
        return {tp: each.offset for tp, each in committed.items()}

    async def _close_writer(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            await writer.close()


def _is_writer(member: Member) -> bool:
    """Whether this member writes for all partitions. The others stand by."""
    return 0 in member.assignment


def _is_needed(text: bytes, wire_name: bytes) -> bool:
    """Whether an event must be parsed. One with a version may have a new meaning, and must stop the sink."""
    if text.startswith(_UNUSED) and b'"version"' not in text:
        return False
    return wire_name in text or _PURGED in text


class SinkConsumer(TopicWriter):
    """Runs one sink."""

    def __init__(self, using: JobTopics, sink: Sink) -> None:
        super().__init__(using, group_id(SINK, using.job.wire_name), sink.topic, sink.start)
        self._sink = SinkOutputs(using.job, sink, using.codec)

    async def _records_of(self, event: JobEvent, find_job: FindJob) -> list[OutputRecord]:
        return await self._sink.records_of(event, find_job)
