"""Reads a client's replies from the log and from memory: each once, and those of a partition in their order.

The log has every reply, so a copy in memory only saves a read. Each copy names the reply before it. If that
is not the last one that the client has got, the copy is dropped, and the client reads the log. The first
reply after a takeover names none, so it cannot overtake the `hello`, or the replies of the previous engine.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from tidelog.log.port import COPIED, NewRecord, Reader, Record, TopicPartition, is_copied
from tidelog.util.threads import CallQueue

_MAX_COPIES: Final = 128
"""A client whose event loop is blocked reads further replies from the log."""


class ReplyCopy(NamedTuple):
    """A reply of the engine of `source`. Numbers grow, and `previous` is 0 if the reply before is unknown."""

    record: NewRecord
    source: int
    number: int
    previous: int

    def original(self) -> NewRecord:
        """The record for the log, with a header by which the client recognizes it."""
        header = COPIED, b"%d %d" % (self.source, self.number)
        return self.record._replace(headers=(*self.record.headers, header))


class Mailbox(Reader):
    """Adds copies to what `reader` reads of one partition of `replies`. A copy has the offset -1."""

    def __init__(
        self, reader: Reader, tp: TopicPartition, key: bytes, on_close: Callable[[], object]
    ) -> None:
        self._reader = reader
        self._tp = tp
        self._key = key
        self._on_close = on_close
        self._calls = CallQueue(asyncio.get_running_loop())
        self._copies: deque[ReplyCopy] = deque()
        self._has_dropped = self._is_paused = False
        self._last: dict[int, int] = {}

    def deliver(self, copy: ReplyCopy) -> None:
        """Add the copy of a committed reply, from the engine's thread."""
        if len(self._copies) < _MAX_COPIES:
            self._copies.append(copy)
        elif self._has_dropped:
            return
        else:
            self._has_dropped = True
        self._calls.call_soon(self._reader.interrupt)

    async def read(self, *, max_records: int, timeout: float) -> list[Record]:
        if self._has_dropped:
            self._has_dropped = False
            self._reader.seek(self._tp, self.position(self._tp))  # the log has not announced these replies
        found = await self._reader.read(max_records=max_records, timeout=0 if self._copies else timeout)
        records = [record for record in found if self._is_new(record)]
        while self._copies and len(records) < max_records:
            record, source, number, previous = self._copies.popleft()
            last = self._last.get(source, -1)
            if previous == last and not self._is_paused:
                self._last[source] = number
                records.append(Record(*self._tp, -1, record.key, record.value, record.headers))
            elif number > last:
                self._has_dropped = True
        return records

    def _is_new(self, record: Record) -> bool:
        if record.key != self._key or not is_copied(record):
            return True
        source, number = map(int, record.headers[-1][1].split())
        if is_new := number > self._last.get(source, -1):
            self._last[source] = number
        return is_new

    def position(self, tp: TopicPartition) -> int:
        return self._reader.position(tp)

    def seek(self, tp: TopicPartition, offset: int) -> None:
        self._copies.clear()
        self._reader.seek(tp, offset)

    def pause(self, tp: TopicPartition) -> None:
        self._is_paused = True
        self._reader.pause(tp)

    def resume(self, tp: TopicPartition) -> None:
        self._is_paused = False
        self._reader.resume(tp)

    async def close(self) -> None:
        self._on_close()
        await self._reader.close()
