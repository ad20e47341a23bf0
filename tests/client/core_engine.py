"""An engine without transactions that can lose replies, and a log that can fail."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final, TypeVar

from tests.log.memory import MemoryLog, MemoryStore
from tests.providers import waiting

from tidelog.core.changelog import InputPositions, position_change
from tidelog.core.decide import decide
from tidelog.core.decision import OutgoingReply
from tidelog.core.state.partition import PartitionState
from tidelog.log.port import (
    TRANSACTION_SECONDS,
    Isolation,
    LogError,
    LogUnavailable,
    NewRecord,
    Producer,
    Reader,
    Record,
    TopicPartition,
    Writer,
)
from tidelog.log.topics import Topics
from tidelog.util.clock import wall_clock
from tidelog_events.codec import encode_reply, values_in
from tidelog_events.commands import Command
from tidelog_events.identity import Partition, partition_of
from tidelog_events.parsing import Invalid, parse_command, read_object
from tidelog_events.record import JobRecord
from tidelog_events.replies import AnyReply
from tidelog_events.schedule_record import ScheduleRecord

TOPICS = Topics()
PARTITIONS = 4
REPLY_PARTITIONS = 3
OUTAGE: Final[list[tuple[LogError, bool]]] = [(LogUnavailable("away"), False)] * 50
"""`ProbedLog.failures` for longer than any call here waits."""
T = TypeVar("T")


class CoreEngine:
    """Decides the commands of all partitions.

    Attributes:
        commands: in the order of reading.
        loses: returns True for replies to lose.
    """

    def __init__(self) -> None:
        self.commands: list[Command | Invalid] = []
        self.loses: Callable[[AnyReply], bool] = lambda _: False
        self._states = [PartitionState(Partition(number), PARTITIONS) for number in range(PARTITIONS)]

    @property
    def jobs(self) -> dict[str, JobRecord]:
        """All jobs by id, by partition and in the order of their enqueue."""
        return {job_id: job for state in self._states for job_id, job in state.jobs.items()}

    @property
    def schedules(self) -> dict[str, ScheduleRecord]:
        """All schedules, by id."""
        return {name: schedule for state in self._states for name, schedule in state.schedules.items()}

    def lose(self, count: int) -> None:
        """Lose the next replies."""
        lost = iter(range(count))
        self.loses = lambda _: next(lost, None) is not None

    async def run(self, reader: Reader, producer: Producer) -> None:
        """Decide commands until it is cancelled."""
        while True:
            answers: list[NewRecord] = []
            records = await reader.read(max_records=1_000, timeout=60)
            for record, value in [(each, value) for each in records for value in values_in(each.value)]:
                command = parse_command(read_object(value))
                self.commands.append(command)
                decision = decide(self._states[record.partition], command, wall_clock(), (record.offset,))
                answers += [
                    NewRecord(
                        TOPICS.replies,
                        partition_of(output.to, REPLY_PARTITIONS),
                        output.to.encode(),
                        encode_reply(output.answer),
                    )
                    for output in decision.outputs
                    if isinstance(output, OutgoingReply)
                    and output.to is not None
                    and not self.loses(output.answer)
                ]
            for partition, offset in {each.partition: each.offset for each in records}.items():
                key, position = position_change(self._states[partition], InputPositions(offset + 1, 0))
                answers.append(NewRecord(TOPICS.state, partition, key.encode(), position))
            await producer.append(answers, timeout=5)


@asynccontextmanager
async def running_engine(store: MemoryStore) -> AsyncIterator[CoreEngine]:
    """An engine that reads all commands."""
    async with MemoryLog(store) as log:
        engine = CoreEngine()
        reader = await log.reader(
            {TopicPartition(TOPICS.commands, number): 0 for number in range(PARTITIONS)}
        )
        task = asyncio.create_task(engine.run(reader, await log.producer()))
        try:
            yield engine
        finally:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()


def _count(records: Sequence[NewRecord]) -> int:
    return sum(len(values_in(record.value)) for record in records)


class ProbedLog(MemoryLog):
    """A log in memory that records what a client does, and can fail.

    Attributes:
        appends: how many commands each append had.
        transactions: how many commands each transaction had.
        writers: the timeouts of all opened writers.
        closed_writers: how many were closed.
        gate: while it is cleared, appends and transactions block.
        failures: errors for the next ones, and whether to append the records nevertheless.
        before_append: gets the records of each append first.
        read_failures: errors for the next reads.
    """

    def __init__(self, store: MemoryStore | None = None) -> None:
        super().__init__(store)
        self.appends: list[int] = []
        self.transactions: list[int] = []
        self.writers: list[float] = []
        self.closed_writers = 0
        self.gate = asyncio.Event()
        self.gate.set()
        self.failures: list[tuple[LogError, bool]] = []
        self.before_append: Callable[[Sequence[NewRecord]], Awaitable[None]] | None = None
        self.read_failures: list[LogError] = []

    async def _append_or_fail(self, append: Callable[[], Awaitable[T]]) -> T:
        await self.gate.wait()
        if self.failures:
            error, is_appended = self.failures.pop(0)
            if is_appended:
                await append()
            raise error
        return await append()

    async def producer(self) -> Producer:
        producer = await super().producer()
        append = producer.append

        async def probed(records: Sequence[NewRecord], *, timeout: float, is_durable: bool = True) -> None:
            self.appends.append(_count(records))
            if self.before_append is not None:
                await self.before_append(records)
            await self._append_or_fail(lambda: append(records, timeout=timeout, is_durable=is_durable))

        producer.append = probed  # type: ignore[method-assign]
        return producer

    async def writer(
        self, transactional_id: str, *, transaction_seconds: float = TRANSACTION_SECONDS
    ) -> Writer:
        self.writers.append(transaction_seconds)
        writer = await super().writer(transactional_id)
        append, close = writer.append, writer.close

        async def probed(records: Sequence[NewRecord], *, timeout: float) -> None:
            self.transactions.append(_count(records))
            await self._append_or_fail(lambda: append(records, timeout=timeout))

        async def counted() -> None:
            self.closed_writers += 1
            await close()

        writer.append, writer.close = probed, counted  # type: ignore[method-assign]
        return writer

    async def reader(
        self, offsets: Mapping[TopicPartition, int], isolation: Isolation = Isolation.COMMITTED
    ) -> Reader:
        reader = await super().reader(offsets, isolation)
        read = reader.read

        async def probed(*, max_records: int, timeout: float) -> list[Record]:
            if self.read_failures:
                raise self.read_failures.pop(0)
            return await read(max_records=max_records, timeout=timeout)

        reader.read = probed  # type: ignore[method-assign]
        return reader


async def until(condition: Callable[[], bool], timeout: float = 5.0) -> None:
    """With the log and the engine in memory, the limit is short and a test can act at once."""
    await waiting.until(condition, timeout, pause=0)
