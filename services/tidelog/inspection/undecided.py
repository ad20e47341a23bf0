"""Finds out from the log alone whether an engine has still to decide a write. It needs no engine for that."""

import asyncio
from typing import Final

from tidelog.inspection.lag import LOG_TIMEOUT, next_records
from tidelog.log.port import Isolation, Log, LogError, Record, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.util.clock import Backoff, gather
from tidelog_events import commands
from tidelog_events.codec import values_in
from tidelog_events.identity import Partition
from tidelog_events.jsontext import NotJson, loads

_IDLE_TYPES: Final = frozenset(
    cls.TYPE
    for cls in (
        *(commands.Claim, commands.WithdrawClaims, commands.Heartbeat, commands.WatchJob),
        *(commands.DeclareHandlers, commands.DeclareLimits, commands.DeclareSchedules),
    )
)
"""Idle workers and waiting clients keep sending these commands, which create no job and no step. A claim may
also stay parked for seconds before the engine's position passes it."""
_PAUSES: Final = (0.002, 0.5)
"""The first and the longest pause between two readings of the engine's position, in seconds."""
_READ_RECORDS: Final = 200


class UndecidedWrites:
    """The writes in `commands` and `links` that the position of their engine has not passed."""

    def __init__(self, topics: Topics) -> None:
        self._topics = topics
        self._settled: dict[TopicPartition, int] = {}
        """For each input, an offset before which no write is undecided. A quiet input is not read again."""

    async def wait(self, log: Log, partition: Partition) -> None:
        """Wait until all writes that a partition has now are decided. The caller bounds the wait.

        Raises:
            LogError: the log cannot be read. On Kafka, the topic `state` needs an ACL that clients lack.
        """
        inputs = [TopicPartition(topic, partition) for topic in (self._topics.commands, self._topics.links)]
        ends = await gather(log.end_offset(each, Isolation.UNCOMMITTED) for each in inputs)
        positions: dict[TopicPartition, int] = {}
        pauses = Backoff(*_PAUSES)
        for source, end in zip(inputs, ends, strict=True):
            if self._settled.get(source, 0) > end:  # the log has lost records, and uses their offsets again
                del self._settled[source]
            while (begin := self._settled.get(source, 0)) < end:
                positions = positions or await self._positions(log, inputs)
                write = await _first_write(log, source, max(begin, positions[source]), end)
                while write is not None and positions[source] <= write:
                    await asyncio.sleep(pauses.take())
                    positions = await self._positions(log, inputs)
                self._settled[source] = end if write is None else positions[source]

    async def _positions(self, log: Log, inputs: list[TopicPartition]) -> dict[TopicPartition, int]:
        """The next offset of `commands` and of `links`, as the engine's last transaction has recorded it."""
        from tidelog.core.changelog import POSITION_KEY, positions_in  # it imports most of the core

        state, key = TopicPartition(self._topics.state, inputs[0].partition), POSITION_KEY.encode()
        record = await log.look_up(state, await log.end_offset(state) - 1)
        if record is None or record.key != key:
            record = (await newest_records(log, [state], timeout=LOG_TIMEOUT, key=key)).get(state)
        found = positions_in({POSITION_KEY: record.value}) if record and record.value else None
        return dict(zip(inputs, (0, 0) if found is None else (found.commands, found.links), strict=True))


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
