"""Bookmarks share a topic with the dead letters, which each status reads and which is kept forever."""

from types import SimpleNamespace

import pytest
from tests.log.conformance.cluster import append
from tests.roles.observer.stage import TOPICS, Stage

from tidelog.log.port import NewRecord, TopicSpec
from tidelog.log.topics import letters_partition
from tidelog.observer.bookmarks import Bookmarks
from tidelog.observer.status import observer_statuses
from tidelog.roles.observer import bookmarking
from tidelog.roles.observer.bookmarking import Bookmarker
from tidelog.topics.groups import FollowedTopic, follow


async def run_for_hours(stage: Stage, observer_id: str, hours: int, monkeypatch) -> None:
    """Bookmark an observer that handles one event in each hour."""
    bookmarker = Bookmarker(stage.log, TOPICS, observer_id, None)
    for hour in range(hours):
        monkeypatch.setattr(bookmarking, "time", SimpleNamespace(monotonic=lambda at=hour: at * 3_600.0))
        await bookmarker.mark_if_due({0: hour})


@pytest.mark.parametrize(("is_shared", "records", "offset"), [(True, 48, 47), (False, 2, 24)])
async def test_a_bookmark_is_written_each_hour_only_where_offsets_expire(
    stage: Stage, monkeypatch, is_shared, records, offset
) -> None:
    stage.log.is_shared = is_shared
    await run_for_hours(stage, "watch", 48, monkeypatch)
    assert await stage.log.end_offset(letters_partition(TOPICS)) == records
    assert (await Bookmarks(stage.log, TOPICS).of("watch")).offsets == {0: offset}


async def test_bookmarks_do_not_hide_a_source_whose_offsets_have_expired(stage: Stage, monkeypatch) -> None:
    stage.log.is_shared = True
    await stage.log.create_topics([TopicSpec("orders", 1)])
    await append(stage.log, NewRecord("orders", 0, b"k", b"{}"))
    await follow(stage.log, TOPICS, "source:ship", FollowedTopic("orders", None))
    for number in range(6):
        await run_for_hours(stage, f"watch-{number}", 8 * 24, monkeypatch)
    backlogs = {each.observer_id: each.events for each in await observer_statuses(stage.log, TOPICS)}
    assert backlogs.get("source:ship") == 1
