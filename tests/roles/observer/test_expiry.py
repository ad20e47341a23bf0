"""Kafka deletes the offsets of an observer that was off for a week."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from datetime import datetime
from uuid import uuid4

import pytest
from tests.log.conformance.cluster import KafkaCluster
from tests.providers.waiting import until
from tests.roles.observer.stage import PARTITIONS, Seen, Stage

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.admin.doctor.readers import check_observers
from tidelog.log.topics import Topics
from tidelog.observer import bookmarks
from tidelog.roles.observer.offsets import delete_offsets, reset_offsets
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND


@pytest.fixture
async def stage(kafka) -> AsyncIterator[Stage]:
    """An observer has handled one event, and has stopped."""
    cluster = KafkaCluster(kafka.address)
    stage, seen = await Stage.build(cluster, Topics(f"test-{uuid4().hex}")), Seen()
    async with stage.observing(seen.handler(), start="now"):
        await stage.partitions[0].enqueued(1)
        await until(lambda: len(seen) == 1)
    yield stage
    await cluster.close()


async def warnings(stage: Stage, days_later: int = 0) -> list[Finding]:
    now = wall_clock() + days_later * 86_400 * SECOND
    found = await check_observers(CheckContext(stage.log, stage.topics, PARTITIONS, clock=lambda: now))
    return [finding for finding in found if finding.health is not Health.OK]


async def test_it_skips_with_a_warning_and_the_advice_closes_the_gap(stage: Stage, caplog) -> None:
    await stage.partitions[0].enqueued(2)
    await stage.partitions[1].enqueued(1)
    await stage.log.delete_group(stage.topics.observer_group("watch"))
    seen = Seen()
    async with stage.observing(seen.handler(), start="now"):
        await stage.partitions[0].enqueued(1)
        await until(lambda: seen.keys() == ["0-3"])
    [gap] = await warnings(stage)
    assert "the offsets of watch had expired, so it skipped up to 3 events from " in gap.message
    assert f"It skips up to 3 events. {gap.advice}" in caplog.text
    assert await warnings(stage, days_later=8) == []

    [since] = re.findall(r"`tidelog observers seek watch (\S+)`", gap.advice)
    await reset_offsets(stage.log, stage.topics, "watch", datetime.fromisoformat(since))
    async with stage.observing(seen.handler(), start="now"):
        await until(lambda: len(seen) == 5)
    assert sorted(seen.keys()) == ["0-1", "0-2", "0-3", "0-3", "1-0"]
    assert await warnings(stage) == []


async def test_a_forgotten_observer_is_new_and_an_idle_one_has_no_gap(stage: Stage, caplog) -> None:
    await stage.partitions[0].enqueued(2)
    await delete_offsets(stage.log, stage.topics, "watch")
    seen = Seen()
    async with stage.observing(seen.handler(), start="now"):
        await stage.partitions[0].enqueued(1)
        await until(lambda: len(seen) == 1)
    assert "expired" not in caplog.text

    await stage.log.delete_group(stage.topics.observer_group("watch"))
    async with stage.observing(seen.handler(), start="now"):
        pass
    assert "have expired in partitions 0-1, so it begins at its declared start. It skips no" in caplog.text
    assert await warnings(stage) == []


async def test_only_the_newest_records_are_searched_for_bookmarks(stage: Stage, monkeypatch) -> None:
    monkeypatch.setattr(bookmarks, "MAX_LETTERS", 2)
    for name in "abc":
        await bookmarks.write_bookmark(stage.log, stage.topics, name, bookmarks.Bookmark({0: 1}))
    assert list(await bookmarks.read_bookmarks(stage.log, stage.topics)) == ["b", "c"]
