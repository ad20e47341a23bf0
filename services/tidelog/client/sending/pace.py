"""Keeps a large call only a little ahead of the engines (docs/how-to/enqueueing.md#many-jobs-at-once).

All other commands of a partition wait behind those that the call has put into the log. So the call holds its
next chunk back while an engine is too many chunks behind. It sends one chunk for each round trip, so a limit
in chunks does not slow it down behind a distant log.

A partition that has been silent for a while may have no engine. It holds nothing back until it replies again,
so its commands wait in the log.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import chain, zip_longest
from typing import Final, TypeVar

from tidelog.log.port import NewRecord
from tidelog_events.identity import CommandId

CHUNKS_AHEAD: Final = 40
"""These are at most 20,000 commands, which an engine decides in about two seconds. With half as many, a large
call on Kafka was measurably slower than without any limit."""
_SILENT_SECONDS: Final = 5.0
"""After this time without a reply, or a quarter of the call's timeout, a partition counts as silent."""

T = TypeVar("T")


class Pace:
    """How far one call is ahead of each partition. Times are monotonic seconds.

    A reply shows that the engine has reached its chunk, even if earlier replies are lost or late.
    """

    def __init__(self, timeout: float, now: float) -> None:
        self._silent_seconds = min(_SILENT_SECONDS, timeout / 4)
        self._began_at = now
        self._sent: Counter[int] = Counter()
        """For each partition, how many chunks had commands for it."""
        self._reached: Counter[int] = Counter()
        self._replied_at: dict[int, float] = {}
        self._places: dict[CommandId, tuple[int, int]] = {}
        """The partition of each command without a reply, and the number of its chunk there."""

    def note_chunk(self, chunk: Mapping[CommandId, NewRecord]) -> None:
        """Call this before a chunk is sent."""
        self._sent.update(_partitions_of(chunk))
        for command_id, record in chunk.items():
            self._places[command_id] = record.partition, self._sent[record.partition]

    def note_reply(self, command_id: CommandId, now: float) -> None:
        """Call this for each reply."""
        if command_id in self._places:  # it may answer an earlier call with the same id
            partition, number = self._places.pop(command_id)
            self._reached[partition] = max(self._reached[partition], number)
            self._replied_at[partition] = now

    def seconds_to_hold(self, chunk: Mapping[CommandId, NewRecord], now: float) -> float:
        """For how long to hold a chunk back if no further reply arrives. With 0, send it now."""
        seconds = 0.0
        for partition in _partitions_of(chunk):
            if self._sent[partition] - self._reached[partition] >= CHUNKS_AHEAD:
                silent_at = self._replied_at.get(partition, self._began_at) + self._silent_seconds
                seconds = max(seconds, silent_at - now)
        return seconds


def _partitions_of(chunk: Mapping[CommandId, NewRecord]) -> set[int]:
    return {record.partition for record in chunk.values()}


def interleaved(commands: Iterable[T], partition_of: Callable[[T], int]) -> list[T]:
    """Take one command of each partition in turn, and keep the order within each partition.

    If a list is sorted by queue, its pace would otherwise keep only one engine busy at a time.
    """
    by_partition: dict[int, list[T]] = {}
    for command in commands:
        by_partition.setdefault(partition_of(command), []).append(command)
    turns = zip_longest(*by_partition.values())
    return [command for command in chain.from_iterable(turns) if command is not None]
