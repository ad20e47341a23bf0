"""Decides the records of a partition in the order that `Inputs` gives, and advances the positions."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from tidelog.core.order import AFTER_MESSAGES, FREE
from tidelog.log.port import Log, Record
from tidelog.roles.engine.checked_clock import CheckedClock
from tidelog.roles.engine.commit_batch import CommitBatch
from tidelog.roles.engine.inputs import Inputs
from tidelog.roles.engine.intake import Element, Intake, is_message
from tidelog.roles.engine.pipeline import Pipeline
from tidelog.roles.engine.takeover import Term
from tidelog_events.instants import Instant

_YIELD_INTERVAL = 32
"""How many commands are decided between two yields to the event loop. Each yield takes a millisecond or two,
but the transaction in flight needs several turns of that loop, and so do other partitions."""
_LARGE_BYTES = 4_000
"""A command of this size, such as a report of 40 jobs, may block the event loop for milliseconds."""
_SLOW_SECONDS = 0.2
"""After a command that took longer, the processor waits for the transaction in flight. Several such commands
in a row would use up its timeout."""


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """Says when a batch is full: at the configured limits, or sooner if the log needs small transactions."""

    log: Log
    configured_bytes: int
    max_commands: int

    @property
    def max_bytes(self) -> int:
        return min(self.configured_bytes, self.log.traffic.transactions.size)

    def is_full(self, batch: CommitBatch) -> bool:
        return batch.size >= self.max_bytes or batch.inputs >= self.max_commands


class RecordDecider:
    """Decides the records that are read, during one term.

    Args:
        begin_next_batch: commits the batch in the midst of a record that needs several transactions.

    Attributes:
        work_began: the monotonic time at which the last command, or its last part, began.
    """

    def __init__(
        self,
        term: Term,
        pipeline: Pipeline,
        intake: Intake,
        inputs: Inputs,
        *,
        links_topic: str,
        limits: BatchLimits,
        checked_clock: CheckedClock,
        begin_next_batch: Callable[[Instant], Awaitable[None]],
    ) -> None:
        self.work_began = time.monotonic()
        self._term = term
        self._pipeline = pipeline
        self._intake = intake
        self._inputs = inputs
        self._links_topic = links_topic
        self._limits = limits
        self._checked_clock = checked_clock
        self._begin_next_batch = begin_next_batch

    async def decide_records(self, now: Instant) -> bool:
        """Decide the records that are read, until the batch is full (True) or all others have to wait."""
        inputs = self._inputs
        while True:
            if (record := await inputs.next_record()) is None:
                if (record := inputs.next_to_overtake()) is None:
                    return False
                await self._decide_free_commands(record, now)
            elif record.topic == self._links_topic:
                await self._decide_link(record, now)
            else:
                await self._decide_commands(record, now)
            if self._limits.is_full(self._pipeline.batch):
                return True

    async def _decide_link(self, record: Record, now: Instant) -> None:
        """Decide a record of `links`, which has a message or a forwarded command."""
        if is_message(record):
            await self._decide(record, None, now)
        else:
            for element in self._intake.commands_in(record):
                await self._decide(record, element, now)
        self._term.positions.links = record.offset + 1
        self._term.positions.last_link = self._term.link_marks.next(record.written_at, record.value)
        self._inputs.remove(record)

    async def _decide_commands(self, record: Record, now: Instant) -> None:
        """Decide the commands of a record, up to one that waits for links. Many take several transactions."""
        positions = self._term.positions
        if record.headers:
            self._checked_clock.note_worker(record)
        positions.commands = record.offset
        for index, element in enumerate(self._intake.commands_in(record)):
            if index < positions.decided:
                continue
            positions.decided = index
            if positions.overtaken and element.is_free and (record.offset, index) < positions.overtaken:
                self._pipeline.batch.has_changes = True  # of the position
                continue
            if element.turn is AFTER_MESSAGES and await self._inputs.must_wait(record):
                return
            if index and self._pipeline.batch.size >= self._limits.max_bytes:
                await self._begin_next_batch(now)
            await self._decide(record, element, now)
        positions.commands, positions.decided = record.offset + 1, 0
        positions.behind_since = self._intake.behind_since(now)
        positions.last_command = self._term.command_marks.next(record.written_at, record.value)
        if positions.overtaken and positions.overtaken <= (positions.commands, 0):
            positions.overtaken = None
        self._inputs.remove(record)

    async def _decide_free_commands(self, record: Record, now: Instant) -> None:
        """Let the commands of a record that need no order overtake those that wait for links."""
        positions = self._term.positions
        first = max(positions.overtaken or (0, 0), (positions.commands, positions.decided))
        waiting: set[type] = set()
        for index, element in enumerate(self._intake.commands_in(record)):
            if not element.is_free:
                waiting.add(type(element.command))
            elif (record.offset, index) >= first:
                if element.turn is not FREE:  # its job type has given it a key, and no position could skip it
                    self._inputs.stop_overtaking(record)
                    return
                positions.overtaken = record.offset, index
                if index and self._pipeline.batch.size >= self._limits.max_bytes:
                    await self._begin_next_batch(now)
                await self._decide(record, element, now)
                positions.overtaken = record.offset, index + 1
        self._inputs.note_overtaken(waiting)

    async def _decide(self, record: Record, element: Element | None, now: Instant) -> None:
        """Decide a command, or without one the record's message. A large one takes several transactions."""
        pipeline, intake = self._pipeline, self._intake
        size = len((record if element is None else element).value or b"")
        if size > _LARGE_BYTES:
            await pipeline.yield_to_commit()
        self.work_began = time.monotonic()
        if element is None:
            await intake.decide_message(pipeline.batch, record, now, self._inputs.end_of_commands_after)
        else:
            intake.decide_command(pipeline.batch, record, element, now)
        while intake.unfinished is not None:
            await self._begin_next_batch(now)
            self.work_began = time.monotonic()
            intake.continue_command(pipeline.batch)
        pipeline.batch.count_input(size)
        if time.monotonic() - self.work_began > _SLOW_SECONDS:
            await pipeline.finish_commit()
            await asyncio.sleep(0)
        elif not pipeline.batch.inputs % _YIELD_INTERVAL:
            await asyncio.sleep(0)
