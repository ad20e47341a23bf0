"""Records of one partition of the log, and the position of the projection in it."""

from collections.abc import Sequence as SequenceOf
from dataclasses import dataclass

from msgspec import Struct

from tidelog_events.identity import NO_SEQUENCE, Partition, Sequence
from tidelog_events.instants import Instant
from tidelog_events.transitions import Transition
from tidelog_projections.errors import MISMATCH_ADVICE, BatchesLost, SequenceGap


class LoggedEvent(Struct, frozen=True, gc=False):
    """An event and its offset in the log."""

    offset: int
    event: Transition


@dataclass(frozen=True, slots=True)
class SkippedRecord:
    """A record that is not applied.

    Attributes:
        sequence: None if it cannot be read.
        reason: why the record goes to `projection_rejects`, with its bytes. None for an event of a type that
            this release does not know.
    """

    offset: int
    sequence: Sequence | None = None
    reason: str | None = None
    value: bytes | None = None


LogEntry = LoggedEvent | SkippedRecord


@dataclass(frozen=True, slots=True)
class Mark:
    """Identifies a record by its offset and a digest of its bytes, to detect that the log was replaced."""

    offset: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class EventBatch:
    """Consecutive records of one partition.

    Attributes:
        next_offset: where to continue reading.
        last: the last record. None if there is none, or if a replaced log need not be detected.
        previous: the last record of earlier batches, which Postgres must still have. None skips this check.
        gives_way: whether to give up if another transaction holds a row for more than a moment.
    """

    partition: Partition
    entries: SequenceOf[LogEntry]
    next_offset: int
    last: Mark | None = None
    previous: Mark | None = None
    gives_way: bool = False


@dataclass(frozen=True, slots=True)
class ProjectionPosition:
    """How much of a partition has been written to Postgres.

    Attributes:
        sequence: the sequence of the last event; -1 before the first.
        next_offset: where to continue reading.
        unread: records without a readable sequence since that event. Each may have been an event, so a gap
            of up to this many sequences is allowed.
        last: the last record that was read. None before the first, and in rows of an earlier release.
        last_event_at: the time of the last event. None if it is not known.
    """

    partition: Partition
    sequence: Sequence = NO_SEQUENCE
    next_offset: int = 0
    unread: int = 0
    last: Mark | None = None
    last_event_at: Instant | None = None

    def is_before(self, record: Mark | None) -> bool:
        """Whether this record has yet to be written. False for None."""
        return record is not None and self.next_offset <= record.offset


@dataclass(frozen=True, slots=True)
class NewRecords:
    """The part of a batch that was not written yet, and the position after it."""

    events: list[Transition]
    rejected: list[SkippedRecord]
    position: ProjectionPosition


def advance(start: ProjectionPosition, batch: EventBatch) -> NewRecords:
    """Drop the records that were written already, and check that no event is missing.

    Raises:
        BatchesLost: `start` is before `batch.previous`.
        SequenceGap: an event is missing.
    """
    if start.is_before(batch.previous):
        raise BatchesLost(f"Postgres has lost the newest batches of partition {batch.partition}.")
    sequence, unread = start.sequence, start.unread
    events: list[Transition] = []
    rejected: list[SkippedRecord] = []
    for entry in batch.entries:
        if entry.offset < start.next_offset:
            continue
        if isinstance(entry, SkippedRecord):
            if entry.reason is not None:
                rejected.append(entry)
            if entry.sequence == sequence + 1:
                sequence, unread = entry.sequence, 0
            else:
                unread += 1
            continue
        found = entry.event.sequence
        if found <= sequence:
            continue
        if found - sequence - 1 > unread:
            raise SequenceGap(
                f"partition {batch.partition} of the transitions: after sequence {sequence} comes {found} "
                f"(offset {entry.offset}). Either the log lost events before they were read here, or this "
                f"is a different log. {MISMATCH_ADVICE}"
            )
        sequence, unread = found, 0
        events.append(entry.event)
    next_offset = max(start.next_offset, batch.next_offset)
    last = batch.last if start.is_before(batch.last) else start.last
    last_event_at = events[-1].at if events else start.last_event_at
    position = ProjectionPosition(batch.partition, sequence, next_offset, unread, last, last_event_at)
    return NewRecords(events, rejected, position)
