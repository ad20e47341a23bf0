"""Detects that a partition has lost its newest records, as after a power failure of its only broker."""

from collections.abc import Collection
from typing import Final, Self
from zlib import crc32

import msgspec

from tidelog.core.changelog import InputPositions, saved_position
from tidelog.core.entries import POSITION_KEY
from tidelog.inspection.lag import LOG_TIMEOUT, sequence_and_time
from tidelog.inspection.origin import ForeignState
from tidelog.log.epochs import EpochLog
from tidelog.log.port import Isolation, Log, LogUnavailable, Record, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.util.clock import gather
from tidelog.util.shell import suggest

_KEPT_LOSSES: Final = 3
"""Every transaction repeats them, and the newest one is enough to make `tidelog doctor` fail."""
_HEADER: Final = "inputs"
_MANUAL: Final = "(docs/runbooks/data-was-lost.md#a-topic-has-lost-its-end)"


class LostInput(msgspec.Struct, frozen=True):
    """A loss of records that an engine has noticed, and when it did."""

    at: int
    what: str
    advice: str


class InputNotes(msgspec.Struct, omit_defaults=True):
    """What a position says about its inputs in a header. A copy of the state must not have that header.

    Attributes:
        epochs: by topic, the newest leader epoch in which the input had all that was read.
        losses: the newest ones.
    """

    epochs: dict[str, int] = {}
    losses: list[LostInput] = []

    @classmethod
    def of(cls, position: Record | None) -> Self:
        """The notes of a record of `state`."""
        text = None if position is None else dict(position.headers).get(_HEADER)
        return msgspec.json.decode(text, type=cls) if text else cls()

    def add_loss(self, loss: LostInput) -> None:
        """Note a loss, and forget the oldest one if there are many."""
        self.losses = [*self.losses, loss][-_KEPT_LOSSES:]

    def headers(self) -> tuple[tuple[str, bytes], ...]:
        """The headers of the position's record."""
        return ((_HEADER, msgspec.json.encode(self)),) if self.epochs or self.losses else ()


async def lost_from(
    log: Log, topics: Topics, tp: TopicPartition, saved: InputPositions, notes: InputNotes
) -> int | None:
    """The offset from which an input has lost records that an engine had read. None if it has lost none.

    Raises:
        ForeignState: the input has lost its newest records, and no epoch tells from which offset.
    """
    read, mark = saved.commands, saved.last_command
    newest, decided = max(saved.overtaken or (0, 0), (read, saved.decided))
    if tp.topic == topics.links:
        read, mark = saved.links, saved.last_link
        newest, decided = read, 0
    epoch = notes.epochs.get(tp.topic)
    end = await log.epoch_end(tp, epoch) if epoch is not None and isinstance(log, EpochLog) else None
    if end is not None:
        return end if end < newest + bool(decided) else None  # a partly decided array was read, too
    is_lost = newest > await log.end_offset(tp, Isolation.UNCOMMITTED)
    if mark is not None and not is_lost:
        last = (await newest_records(log, [tp], timeout=LOG_TIMEOUT, before=read)).get(tp)
        is_lost = last is not None and (last.written_at, crc32(last.value or b"")) != mark[:2]
    if is_lost:
        raise ForeignState(
            f"{tp.topic}[{tp.partition}] has lost its end before offset {read}, and it is not known which of"
            " its records are new, so engines do not run",
            f"Save the records that were written since the failure, and send them to a new topic {_MANUAL}.",
        )
    return None


async def check_ends(log: Log, topics: Topics, partitions: Collection[int]) -> dict[int, InputNotes]:
    """Check that state and events end with the same transaction, and return the notes of each partition.

    Raises:
        ForeignState: one of them has lost its end.
        LogUnavailable: one of them ends within a transaction, or the log cannot be read.
    """
    pairs = [(TopicPartition(topics.state, n), TopicPartition(topics.transitions, n)) for n in partitions]
    tps = [tp for pair in pairs for tp in pair]
    ends = dict(zip(tps, await gather(log.end_offset(tp, Isolation.UNCOMMITTED) for tp in tps), strict=True))
    newest = await newest_records(log, ends, timeout=LOG_TIMEOUT)

    async def check(state: TopicPartition, events: TopicPartition) -> None:
        position, (last, _) = newest.get(state), sequence_and_time(newest.get(events))
        if position is None or position.key != POSITION_KEY.encode() or last is None:
            return  # every transaction ends with the position, and retention may delete all events
        saved = saved_position(position.value or b"").sequence
        if saved == last + 1:
            return
        committed = {tp: await log.end_offset(tp) for tp in (state, events)}
        if any([await log.end_offset(tp, Isolation.UNCOMMITTED) != ends[tp] for tp in committed]):
            # An engine is writing to the partition, so it has already made this check.
            return
        short = state if saved <= last else events
        name = f"{short.topic}[{short.partition}]"
        if any(end != ends[tp] for tp, end in committed.items()):
            raise LogUnavailable(
                f"{name} ends within a transaction. If that stays so, it has lost its end {_MANUAL}."
            )
        raise ForeignState(
            f"{name} has lost its end, with what it had of the events {min(saved, last + 1)} to"
            f" {max(saved - 1, last)}, so engines do not run",
            f"Return to the last complete transaction with {suggest('restore', topics.prefix)} into another"
            f" TIDELOG_PREFIX {_MANUAL}.",
        )

    await gather(check(*pair) for pair in pairs)
    return {state.partition: InputNotes.of(newest.get(state)) for state, _ in pairs}
