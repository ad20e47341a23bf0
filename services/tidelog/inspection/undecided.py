"""Finds out from the log alone whether an engine has still to decide a write. It needs no engine for that."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, TypeAlias

import msgspec

from tidelog.inspection.lag import LOG_TIMEOUT, next_records
from tidelog.log.port import Isolation, Log, LogError, Record, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.util.clock import Backoff, gather
from tidelog_events import commands, roster_commands
from tidelog_events.codec import values_in
from tidelog_events.identity import Partition
from tidelog_events.jsontext import NotJson, loads

_IDLE_TYPES: Final = frozenset(
    cls.TYPE
    for cls in (
        *(commands.Claim, commands.WithdrawClaims, commands.Heartbeat, commands.WatchJob),
        commands.DescribeDataKeys,
        *(roster_commands.Announce, roster_commands.PublishRoster, roster_commands.DescribeJobType),
        *(roster_commands.DeclareHandlers, roster_commands.DeclareLimits, roster_commands.DeclareSchedules),
    )
)
"""Idle workers and waiting clients keep sending these commands, which create no job and no step. A claim may
also stay parked for seconds before the engine's position passes it."""
_PAUSES: Final = (0.002, 0.5)
"""The first and the longest pause between two readings of the engine's position, in seconds."""
_READ_RECORDS: Final = 200
_PENDING_HEADER: Final = "pending"

PendingSpan: TypeAlias = tuple[int, int] | None
"""The lowest and the highest number of a partition's pending enqueues, whose jobs do not exist yet."""


def pending_headers(span: PendingSpan) -> tuple[tuple[str, bytes], ...]:
    """The headers for the record of a position."""
    return () if span is None else ((_PENDING_HEADER, msgspec.json.encode(span)),)


async def outlast_pending(span: PendingSpan, read_again: Callable[[], Awaitable[PendingSpan]]) -> None:
    """Wait until the enqueues of a span are decided. Later ones may never stop, so they do not count."""
    pauses, now = Backoff(*_PAUSES), span
    while span is not None and now is not None and now[0] <= span[1]:
        await asyncio.sleep(pauses.take())
        now = await read_again()


class _EnginePosition(NamedTuple):
    """What the engine's last transaction has recorded: the next offset of each input, and what is pending."""

    offsets: dict[TopicPartition, int]
    pending: PendingSpan


class UndecidedWrites:
    """The writes in `commands` and `links` that their engine has not passed yet, or keeps as pending."""

    def __init__(self, topics: Topics) -> None:
        self._topics = topics
        self._settled: dict[TopicPartition, int] = {}
        """For each input, an offset before which no write is undecided. A quiet input is not read again."""

    async def wait(self, log: Log, partition: Partition) -> None:
        """Wait until all writes that a partition has now are decided. The caller bounds the wait.

        Raises:
            LogError: the log cannot be read. On Kafka, the topic `state` needs an ACL that clients lack.
        """

        async def read_pending() -> PendingSpan:
            return (await self._position(log, inputs)).pending

        inputs = [TopicPartition(topic, partition) for topic in (self._topics.commands, self._topics.links)]
        ends = await gather(log.end_offset(each, Isolation.UNCOMMITTED) for each in inputs)
        settled: dict[TopicPartition, int] = {}
        position = None
        pauses = Backoff(*_PAUSES)
        for source, end in zip(inputs, ends, strict=True):
            begin = self._settled.get(source, 0)
            if begin > end:  # the log has lost records, and uses their offsets again
                begin = 0
            while begin < end:
                position = position or await self._position(log, inputs)
                write = await _first_write(log, source, max(begin, position.offsets[source]), end)
                while write is not None and position.offsets[source] <= write:
                    await asyncio.sleep(pauses.take())
                    position = await self._position(log, inputs)
                begin = end if write is None else position.offsets[source]
            settled[source] = end
        if position is not None:
            await outlast_pending(position.pending, read_pending)
        self._settled |= settled

    async def outlast(self, log: Log, partition: Partition, seconds: float) -> bool:
        """Whether a write that `commands` has now stays undecided for so long. It trusts no other clock.

        Raises:
            LogError: as for `wait`.
        """
        inputs = [TopicPartition(topic, partition) for topic in (self._topics.commands, self._topics.links)]
        source = inputs[0]
        end = await log.end_offset(source)
        deadline = time.monotonic() + seconds
        pauses = Backoff(*_PAUSES)
        write = None
        while True:
            is_late = time.monotonic() >= deadline
            decided = (await self._position(log, inputs)).offsets[source]
            if write is None or write < decided:
                write = await _first_write(log, source, decided, end)
            if write is None or is_late:
                return write is not None
            await asyncio.sleep(pauses.take())

    async def _position(self, log: Log, inputs: list[TopicPartition]) -> _EnginePosition:
        from tidelog.core.changelog import positions_in
        from tidelog.core.entries import POSITION_KEY  # it imports most of the core

        state, key = TopicPartition(self._topics.state, inputs[0].partition), POSITION_KEY.encode()
        record = await log.look_up(state, await log.end_offset(state) - 1)
        if record is None or record.key != key:
            record = (await newest_records(log, [state], timeout=LOG_TIMEOUT, key=key)).get(state)
        found = positions_in({POSITION_KEY: record.value}) if record and record.value else None
        if record is None or found is None:
            return _EnginePosition(dict.fromkeys(inputs, 0), None)
        pending = dict(record.headers).get(_PENDING_HEADER)
        return _EnginePosition(
            dict(zip(inputs, (found.commands, found.links), strict=True)),
            msgspec.json.decode(pending, type=tuple[int, int]) if pending else None,
        )


async def _first_write(log: Log, source: TopicPartition, begin: int, end: int) -> int | None:
    """The offset of the first write in a span. If this process may not read the span, that of its end."""
    if begin >= end:
        return None
    # An open transaction would hide the records behind it from a reader of committed ones.
    reader = await log.reader({source: max(begin, await log.start_offset(source))}, Isolation.UNCOMMITTED)
    try:
        while records := await next_records(reader, source, end, _READ_RECORDS):
            for record in filter(_is_write, records):
                return record.offset
    except LogError as error:
        if not error.is_denied:
            raise
        return end - 1
    finally:
        await reader.close()
    return None


def _is_write(record: Record) -> bool:
    return any(_type_of(value) not in _IDLE_TYPES for value in values_in(record.value))


def _type_of(value: bytes | None) -> str | None:
    try:
        command = loads(value or b"")
    except NotJson:
        return None
    return str(command.get("type")) if isinstance(command, dict) else None
