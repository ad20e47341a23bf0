"""Merges the two inputs of a partition, `commands` and `links`, so that what was sent first is decided first.

- A command that needs the order waits until the engine has decided `links` up to where that topic ended after
  the command was read. Open transactions count, since a commit becomes visible one partition after the other.
- A link that needs the order names the offset at which `commands` ended before the link was committed, and
  waits for the commands before that offset. Those were sent before this link and all later ones, so they do
  not wait in turn. That rules out a deadlock.

If a command waits for long, for example behind the transaction of a frozen engine, the commands that need no
order overtake it. docs/adr/0027-what-was-sent-first-is-decided-first.md has the reasons.
"""

import time
from collections import deque
from typing import Final

from tidelog.log.link_headers import commands_before
from tidelog.log.port import Isolation, Log, Reader, Record, TopicPartition
from tidelog_events.commands import RecordStep, Report, SendSignal, SignalJob

_PATIENCE_SECONDS: Final = 0.5
"""For so long, a waiting command holds up all later ones. A healthy transaction ends much sooner."""
_MAX_BYTES: Final = 16 * 1024 * 1024
"""An input is not read further while its undecided records have this size."""
_RECORD_BYTES: Final = 300
"""About the memory that a record takes beside its value."""


def _size(record: Record) -> int:
    return _RECORD_BYTES + len(record.value or b"")


class _Input:
    """The records of one topic that are read and not decided, in their order."""

    def __init__(self, reader: Reader, tp: TopicPartition) -> None:
        self.tp = tp
        self.records: deque[Record] = deque()
        self.size = 0
        self._reader = reader
        self._is_paused = False

    @property
    def read_to(self) -> int:
        return self._reader.position(self.tp)

    def limit_memory(self) -> None:
        if self._is_paused != (self.size >= _MAX_BYTES):
            self._is_paused = not self._is_paused
            if self._is_paused:
                self._reader.pause(self.tp)
            else:
                self._reader.resume(self.tp)


class _Barrier:
    """Where one input ended after a record of the other was read. One request serves all that are read."""

    def __init__(self, log: Log, waiting: _Input, awaited: _Input) -> None:
        self._log = log
        self._waiting = waiting
        self._awaited = awaited
        self._serves_before = 0
        self._end = 0

    async def end_after(self, record: Record) -> int:
        if record.offset >= self._serves_before:
            self._serves_before = self._waiting.read_to
            self._end = await self._log.end_offset(self._awaited.tp, Isolation.UNCOMMITTED)
        return self._end


class Inputs:
    """Says which record is decided next. Its async methods raise `LogError`."""

    def __init__(self, log: Log, reader: Reader, commands: TopicPartition, links: TopicPartition) -> None:
        self._log = log
        self._commands = _Input(reader, commands)
        self._links = _Input(reader, links)
        self._end_of_links = _Barrier(log, waiting=self._commands, awaited=self._links)
        self._end_of_commands = _Barrier(log, waiting=self._links, awaited=self._commands)
        self._held_since: float | None = None  # since when the first command waits for links
        self._passed: deque[Record] = deque()  # before `_commands.records`; their free commands are decided
        self._is_last_passed_done = False
        self._passed_outcomes: deque[int] = deque()  # the offsets of those with a waiting report or step
        self._last_passed_signal = -1  # the offset of the newest one with a waiting signal
        self._impassable = -1  # the offset of the record at which overtaking has stopped
        self._unread_end = 0  # where `commands` ended when waiting commands last filled the memory

    @property
    def has_records(self) -> bool:
        """Whether any record is read and not decided."""
        return bool(self._commands.records or self._passed or self._links.records)

    @property
    def _is_overdue(self) -> bool:
        """Whether a command has waited so long that others may overtake it."""
        return self._held_since is not None and time.monotonic() - self._held_since >= _PATIENCE_SECONDS

    @property
    def next_offsets(self) -> tuple[int, int]:
        """Of `commands` and `links`: the offsets before which all records are decided."""
        commands, links = self._passed or self._commands.records, self._links.records
        return (
            commands[0].offset if commands else self._commands.read_to,
            links[0].offset if links else self._links.read_to,
        )

    @property
    def next_offset_of_workers(self) -> int:
        """The offset of `commands` before which all heartbeats, reports and steps are decided."""
        if self._passed_outcomes:
            return self._passed_outcomes[0]
        return self._commands.records[0].offset if self._commands.records else self._commands.read_to

    def add(self, records: list[Record]) -> None:
        """Take what the reader has returned."""
        for source in (self._commands, self._links):
            topic = source.tp.topic
            new = [record for record in records if record.topic == topic]
            source.records += new
            source.size += sum(map(_size, new))

    def limit_memory(self) -> None:
        """Call this before a read."""
        self._commands.limit_memory()
        self._links.limit_memory()

    async def may_have_waiting_signal(self) -> bool:
        """Whether a signal is among the commands that others may overtake, or may be unread behind them."""
        if self._passed:
            if self._commands.size >= _MAX_BYTES:
                self._unread_end = await self._log.end_offset(self._commands.tp, Isolation.UNCOMMITTED)
            if self._passed[0].offset <= self._last_passed_signal:
                return True
        return self.next_offsets[0] < self._unread_end

    async def next_record(self) -> Record | None:
        """The record whose turn it is, if any. It stays so until `remove` or `must_wait`."""
        commands = self._passed or self._commands.records
        if self._links.records and await self._is_due(link := self._links.records[0]):
            return link
        if not commands or (self._held_since is not None and await self.must_wait(commands[0])):
            return None
        return commands[0]

    async def _is_due(self, link: Record) -> bool:
        decided = self.next_offsets[0]
        if decided >= commands_before(link.headers):
            return True
        if self._passed or self._commands.records:
            return False
        # If `commands` has lost its end, or was replaced, the offset that the link names may never come.
        return decided >= await self._end_of_commands.end_after(link)

    async def must_wait(self, record: Record) -> bool:
        """Whether links may be undecided that were sent before this record, the first one of `commands`."""
        links = self._links.records
        if links:
            must_wait = commands_before(links[0].headers) <= record.offset
        else:
            must_wait = self._links.read_to < await self._end_of_links.end_after(record)
        if not must_wait:
            self._held_since = None
        elif self._held_since is None:
            self._held_since = time.monotonic()
        return must_wait

    async def end_of_commands_after(self, link: Record) -> int:
        """An offset before which `commands` has all that was sent before a link."""
        return await self._end_of_commands.end_after(link)

    def remove(self, record: Record) -> None:
        """The record of `next_record` is decided."""
        if record.topic == self._links.tp.topic:
            self._links.records.popleft()
            self._links.size -= _size(record)
        else:
            (self._passed or self._commands.records).popleft()
            self._commands.size -= _size(record)
            if self._passed_outcomes and self._passed_outcomes[0] == record.offset:
                self._passed_outcomes.popleft()

    def next_to_overtake(self) -> Record | None:
        """The next record whose free commands go before an overdue command, if any."""
        records = self._commands.records
        return records[0] if records and self._is_overdue and records[0].offset != self._impassable else None

    def stop_overtaking(self, record: Record) -> None:
        """The rest of that record, and all later ones, wait for their turn."""
        self._impassable = record.offset

    def note_overtaken(self, waiting: set[type]) -> None:
        """The free commands of that record are decided. `waiting` has the classes of its other commands.

        Of several records in a row without any, only the last is kept, so that the position can name it.
        """
        is_done = not waiting
        if Report in waiting or RecordStep in waiting:
            self._passed_outcomes.append(self._commands.records[0].offset)
        if SendSignal in waiting or SignalJob in waiting:
            self._last_passed_signal = self._commands.records[0].offset
        if is_done and self._passed and self._is_last_passed_done:
            self._commands.size -= _size(self._passed.pop())
        self._passed.append(self._commands.records.popleft())
        self._is_last_passed_done = is_done
