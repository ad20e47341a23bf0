"""Records that were written already are dropped, and missing events are detected."""

import pytest
from tests.projections.story import PARTITION, Story, batch_of
from tests.projections.tables import Tables

from tidelog_events.identity import Sequence
from tidelog_projections.errors import SequenceGap
from tidelog_projections.projection import Projection
from tidelog_projections.tables.position import (
    EventBatch,
    LogEntry,
    LoggedEvent,
    Mark,
    ProjectionPosition,
    SkippedRecord,
    advance,
)

START = ProjectionPosition(PARTITION)


def story_of(jobs: int) -> Story:
    story = Story()
    for number in range(jobs):
        story.enqueue(f"default/{number}")
    return story


FIRST, SECOND, THIRD, FOURTH = (LoggedEvent(event.sequence, event) for event in story_of(4).events)


@pytest.mark.parametrize(
    ("entries", "sequence", "unread"),
    [
        ([FIRST, SkippedRecord(1)], 0, 1),
        ([FIRST, SkippedRecord(1), THIRD], 2, 0),  # it was the second event
        ([FIRST, SkippedRecord(1), LoggedEvent(2, SECOND.event)], 1, 0),  # it was no event
        ([FIRST, SkippedRecord(1, Sequence(1)), THIRD, FOURTH], 3, 0),
        ([FIRST, SECOND, LoggedEvent(2, FIRST.event)], 1, 0),  # twice in the log
    ],
)
def test_an_unread_record_may_have_been_an_event(entries: list[LogEntry], sequence: int, unread: int) -> None:
    new = advance(START, EventBatch(PARTITION, entries, 9))
    at = FIRST.event.at
    assert new.position == ProjectionPosition(PARTITION, Sequence(sequence), 9, unread, last_event_at=at)


@pytest.mark.parametrize(
    "entries",
    [
        [SECOND],
        [FIRST, THIRD],
        [FIRST, SkippedRecord(1), FOURTH],
        [FIRST, SkippedRecord(1, Sequence(5)), FOURTH],
    ],
)
def test_a_missing_event_is_an_error(entries: list[LogEntry]) -> None:
    with pytest.raises(SequenceGap, match=r"partition 0 .* after sequence .*tidelog rebuild"):
        advance(START, EventBatch(PARTITION, entries, 9))


async def test_a_batch_with_a_gap_is_not_written(projection: Projection, tables: Tables) -> None:
    story = story_of(3)
    await projection.apply(batch_of(story.events[:1]))
    before = await tables.everything()
    with pytest.raises(SequenceGap, match="after sequence 0 comes 2"):
        await projection.apply(batch_of(story.events[2:]))
    assert await tables.everything() == before


async def test_repeated_and_empty_batches_keep_the_last_record(projection: Projection) -> None:
    newest, older = Mark(2, b"newest"), Mark(1, b"older")
    await projection.apply(EventBatch(PARTITION, [FIRST, SECOND, THIRD], 3, newest))
    assert (await projection.apply(EventBatch(PARTITION, [FIRST, SECOND], 2, older))).last == newest
    after = await projection.apply(EventBatch(PARTITION, [], 7))
    assert (after.next_offset, after.last) == (7, newest)
    assert (await projection.positions())[PARTITION] == after
