"""Finds the newest transaction of a partition that a mirror has completely, and reads up to it.

A mirror copies each topic on its own, with other offsets and without transactions. After a restart it copies
some records again. But every transaction ends with the engine's position in `state`, which names the sequence
of the next event and the last record of each input.
"""

from array import array
from collections.abc import Collection
from contextlib import aclosing
from dataclasses import dataclass, field
from enum import Enum
from typing import Final
from zlib import crc32

from tidelog.admin.move.copying import records_of
from tidelog.core.changelog import InputMark, SavedPosition, saved_position
from tidelog.core.entries import POSITION_KEY
from tidelog.inspection.lag import sequence_and_time
from tidelog.log.port import Log, Record, TopicMismatch, TopicPartition
from tidelog.log.topics import Topics
from tidelog.roles.engine.commit_batch import MESSAGE

_POSITION: Final = POSITION_KEY.encode()


class RestoreRefused(TopicMismatch):
    """The topics cannot be restored. Those of the source are unchanged."""


class Placement(Enum):
    """How the last decided record of an input was located in the source. The values are shown to people."""

    FOUND = "found"
    BEHIND = "not mirrored yet"
    DELETED = "deleted by retention"
    BY_TIME = "estimated by its time"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Cut:
    """The moment to which a partition is restored.

    Attributes:
        position: the engine's position then. None if no engine has written one.
        state_end: the offset in `state` after that position.
        events: the sequences of the events to keep.
        undone: how many later events the source has. Their state is missing, so they are left out.
        sequences: for some offsets of `transitions`, the sequence of the first event from there on.
        is_original: whether engines wrote these topics, so that the offsets in the position are valid.
    """

    position: SavedPosition | None
    state_end: int
    events: range
    undone: int
    sequences: dict[int, int]
    is_original: bool


async def find_cut(log: Log, topics: Topics, partition: int, offsets: Collection[int]) -> Cut:
    """Read the events and the state of a partition. `Cut.sequences` gets an entry for each of `offsets`.

    Raises:
        RestoreRefused: the source has aborted transactions, or no state that fits its events.
        UnreadableState: a later release wrote the state.
    """
    transitions, state = (TopicPartition(name, partition) for name in (topics.transitions, topics.state))
    events, sequences = await _survey_events(log, transitions, offsets)
    chosen: tuple[SavedPosition, int] | None = None
    count = last_offset = 0
    async for record in records_of(log, state):
        last_offset = record.offset
        if record.key != _POSITION or record.value is None:
            continue
        position, count = saved_position(record.value), count + 1
        if count == 2 and chosen is not None and chosen[0].sequence:
            # Compaction may have ended within the second transaction, and removed entries of the first.
            chosen = None
        # If two positions are equal, keep the first. The second is a duplicate that the mirror wrote, and
        # newer entries may precede it.
        if (not events or position.sequence <= events.stop) and (chosen is None or position > chosen[0]):
            chosen = position, record.offset + 1
    if chosen is None:
        if events:
            raise _no_fitting_state(topics, partition, has_state=count > 0)
        return Cut(None, 0, events, 0, sequences, is_original=False)
    position, state_end = chosen
    origin = position.inputs.origin
    if origin is not None and origin.state:
        is_original = origin.state == (await log.topic_ids([topics.state])).get(topics.state)
    else:
        # Releases before 0.4 stored no topic id. An original is then recognized by two things that a mirror
        # lacks: a transaction marker at the end of `state`, and the topic `replies`.
        has_marker = await log.end_offset(state) > last_offset + 1
        is_original = has_marker and bool(await log.topic_ids([topics.replies]))
    kept = range(min(events.start, position.sequence) if events else position.sequence, position.sequence)
    return Cut(position, state_end, kept, len(events) - len(kept), sequences, is_original)


async def _survey_events(
    log: Log, tp: TopicPartition, offsets: Collection[int]
) -> tuple[range, dict[int, int]]:
    """Return the newest range of event sequences that has no gap, and the value for `Cut.sequences`."""
    first = following = 0
    checksums = array("I")
    sequences: dict[int, int] = {}
    waiting = sorted(offsets, reverse=True)
    async for record in records_of(log, tp):
        while waiting and waiting[-1] <= record.offset:
            sequences[waiting.pop()] = following
        sequence, _ = sequence_and_time(record)
        if sequence is None:
            continue
        following, checksum = sequence + 1, crc32(record.value or b"")
        if sequence > first + len(checksums):  # retention has deleted the events before it
            first, checksums = sequence, array("I")
        if sequence == first + len(checksums):
            checksums.append(checksum)
        elif sequence >= first and checksums[sequence - first] != checksum:
            raise RestoreRefused(
                f"{tp.topic}[{tp.partition}] has two different events with the sequence {sequence}, so the"
                " mirror has copied aborted transactions, which cannot be told from the others. Mirror into"
                " new topics, with isolation.level=read_committed for the mirror's consumer."
            )
    return range(first, first + len(checksums)), sequences | dict.fromkeys(waiting, following)


def _no_fitting_state(topics: Topics, partition: int, *, has_state: bool) -> RestoreRefused:
    if not has_state:
        return RestoreRefused(
            f"{topics.transitions}[{partition}] has events, but {topics.state}[{partition}] is empty. Restore"
            " from a mirror that has both topics."
        )
    return RestoreRefused(
        f"{topics.transitions}[{partition}] ends before the oldest state in {topics.state}[{partition}]. Let"
        " the mirror catch up. If it cannot, mirror all topics except the transitions to another prefix, and"
        " restore from that: jobs are then restored without their history, and those of the last two minutes"
        " may be missing."
    )


async def unread_input(
    log: Log, tp: TopicPartition, cut: Cut, *, offset: int, mark: InputMark | None
) -> tuple[int | None, Placement]:
    """The offset of an input's first unread record (None if all are read), and how it was located.

    A mirror may replace the timestamps of records. So a record is located by its timestamp only if there is
    no sign that the timestamps were replaced.

    Args:
        log: the source.
        tp: the input.
        cut: the cut of the input's partition.
        offset, mark: what the position has for this input.
    """
    if cut.position is None or cut.is_original or not offset:
        return offset, Placement.FOUND
    topic = (await log.describe_topics([tp.topic])).get(tp.topic)
    has_own_times = topic is not None and topic.replaces_times
    if mark is None:  # releases before 0.4 wrote none; after an upgrade, the first decided record sets it
        return await _locate_by_time(log, tp, cut.position.now, has_own_times=has_own_times)
    search = _MarkSearch(mark, has_own_times)
    async with aclosing(records_of(log, tp)) as records:
        async for record in records:
            search.add(record)
            if search.has_all_matches:
                return record.offset + 1, Placement.FOUND
    return search.estimate()


async def _locate_by_time(
    log: Log, tp: TopicPartition, cut_at: int, *, has_own_times: bool
) -> tuple[int | None, Placement]:
    """Take the first record that was written after the cut, whose time is in microseconds."""
    is_empty = True
    async with aclosing(records_of(log, tp)) as records:
        async for record in records:
            is_empty = False
            if has_own_times:
                return None, Placement.UNKNOWN
            if (record.written_at or 0) * 1_000 > cut_at:
                return record.offset, Placement.BY_TIME
    return None, Placement.BEHIND if is_empty else Placement.BY_TIME


@dataclass(slots=True)
class _MarkSearch:
    """The search for the record that a mark describes.

    Attributes:
        has_own_times: whether there is a sign that the mirror has replaced the timestamps.
        first: the first record of the input.
        equals, last_equal: how many records have the mark's checksum, and the last of them.
        matches: the offsets of those that also have its timestamp.
    """

    mark: InputMark
    has_own_times: bool
    first: Record | None = None
    equals: int = 0
    last_equal: Record | None = None
    matches: list[int] = field(default_factory=list)

    def add(self, record: Record) -> None:
        """Look at the next record of the input."""
        if self.first is None:
            self.first = record
        if crc32(record.value or b"") != self.mark.checksum:
            return
        self.equals += 1
        self.last_equal = record
        if (record.written_at or 0) > self.mark.written_at:
            self.has_own_times = True
        if record.written_at == self.mark.written_at:
            self.matches.append(record.offset)

    @property
    def has_all_matches(self) -> bool:
        """Whether the marked record was found, after the identical ones that came before it."""
        return len(self.matches) > self.mark.repeats

    def estimate(self) -> tuple[int | None, Placement]:
        """The result of `unread_input`, if the input has ended without all matches."""
        if self.first is None:
            return None, Placement.BEHIND
        if self.matches:
            # There are fewer matches than the mark expects. Either the mirror has not copied the last match
            # yet, or retention has deleted the first.
            return self.matches[-1] + 1, Placement.BY_TIME
        if self.has_own_times:
            return self._locate_by_value()
        if (self.first.written_at or 0) > self.mark.written_at:
            return 0, Placement.DELETED
        return None, Placement.BEHIND

    def _locate_by_value(self) -> tuple[int | None, Placement]:
        """Without timestamps, only a record that cannot be confused with another one counts."""
        is_unique = self.equals == 1 and not self.mark.repeats
        if is_unique and self.last_equal is not None and _has_identity(self.last_equal):
            return self.last_equal.offset + 1, Placement.FOUND
        return None, Placement.UNKNOWN


def _has_identity(record: Record) -> bool:
    """Whether a record carries an id, so that another record with the same value must be its duplicate."""
    return MESSAGE in record.headers or b'"command_id":"' in (record.value or b"")
