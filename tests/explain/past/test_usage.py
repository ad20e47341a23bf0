"""The usage of a period is the same whether the tables or the log give it."""

import random
from collections import Counter
from datetime import datetime, timedelta
from typing import Any

import pytest
from tests.log.memory import MemoryLog
from tests.projections.conftest import dsn, projection, tables  # noqa: F401
from tests.projections.log import TOPICS, ExpiringStore, log_of, write
from tests.projections.story import HOUR, Story, random_story
from tests.projections.test_usage import count, usage_untouched
from tests.projections.usage_story import Tenants, at_hour

from tidelog import HistoryIncomplete, KeyUsage
from tidelog.client.freshness import Freshness
from tidelog.client.lazy_projection import LazyProjection
from tidelog.client.methods.past import past_question
from tidelog.client.reading import Reads
from tidelog.client.usage import answer_past
from tidelog.explain.past.worksheet import Worksheet
from tidelog_events.instants import to_datetime
from tidelog_projections.projection import Projection

# ruff: noqa: F811  the fixtures are imported


async def ask(
    log: MemoryLog, projection: Projection | None, since: datetime, **filters: Any
) -> tuple[list[KeyUsage], int]:
    """The totals as a client gets them, and how many records of the log it had to read for them."""

    async def open_log() -> MemoryLog:
        return log

    async def open_tables() -> Projection:
        return projection or await LazyProjection(None).open()

    needed = [0]
    catch_up = Freshness(open_tables, open_log, TOPICS, ())
    try:
        with Worksheet(past_question(by_key=True, since=since, **filters)) as sheet:
            reads = Reads(open_tables, catch_up)
            await answer_past(reads, log, TOPICS.transitions, sheet, lambda done, _: needed.append(done))
            if sheet.gaps is not None:
                raise sheet.gaps
            return [each async for part in sheet.usage() for each in part], needed[-1]
    finally:
        await catch_up.close()


def work_of(totals: list[KeyUsage]) -> dict[str | None, float]:
    return {each.concurrency_key: each.work_seconds for each in totals}


def ledger_of(story: Tenants, since: datetime, until: datetime) -> dict[str | None, float]:
    jobs = Counter(key or None for at, key in story.ledger if since <= at < until)
    return {key: 3.0 * number for key, number in jobs.items()}


@pytest.mark.parametrize("seed", [1, 2])
async def test_any_period_has_the_totals_that_the_log_gives(projection, seed) -> None:
    story, log, choose = Tenants(), await log_of(Story()), random.Random(seed)  # noqa: S311
    for number in range(12):
        random_story(seed * 100 + number, 20, story)
        story.pass_time(choose.choice([0.3, 1, 9]) * HOUR)
    await count(log, projection, story)
    times = sorted(to_datetime(event.at) for event in story.events)
    times += [each.replace(minute=0, second=0, microsecond=0) for each in times]
    for _ in range(15):
        since, until = sorted(choose.sample(times, 2))
        filters = {
            "until": choose.choice([None, until + timedelta(microseconds=since == until)]),
            "queue": choose.choice([None, None, "alpha"]),
        }
        found, _ = await ask(log, projection, since, **filters)
        assert found == (await ask(log, None, since, **filters))[0], (since, filters)


async def test_whole_hours_and_a_period_that_ends_now_need_no_log(projection) -> None:
    store = ExpiringStore()
    story, log = Tenants(), await log_of(Story(), store=store)
    for hour in (0.5, 1.5, 12, 30.5):
        story.run(hour, "acme", "", "zenith")
    await count(log, projection, story)
    store.expire()
    for since, until in ((0, None), (-99.5, None), (1, 30), (1, 30.7), (2, 26)):
        found, records = await ask(log, projection, at_hour(since), until=until and at_hour(until))
        assert (work_of(found), records) == (ledger_of(story, at_hour(since), at_hour(until or 99)), 0)
    found, _ = await ask(log, projection, at_hour(0), concurrency_key="acme", queue="default")
    assert found == [KeyUsage("default", "acme", 4, 4, 0, 0, 4, 0, 8.0, 2.0, 12.0)]
    with pytest.raises(HistoryIncomplete, match=f"from before {at_hour(2):%Y-%m-%dT%H:%M}"):
        await ask(log, projection, at_hour(1.2))


async def test_the_log_answers_for_the_hours_of_an_earlier_engine(projection) -> None:
    story, log = Tenants(), await log_of(Story())
    story.run(0.5, "acme")
    story.run_on_an_earlier_engine(1.5, "acme", "zenith")
    story.run(1.7, "acme")
    story.run(2.5, "acme")
    await count(log, projection, story)
    found, records = await ask(log, projection, at_hour(0))
    assert work_of(found) == {"acme": 12.0, "zenith": 3.0}
    assert [each.jobs for each in found] == [4, 1]
    assert 0 < records < len(story.events)


async def test_the_log_answers_for_what_no_projector_has_counted(projection, tables, monkeypatch) -> None:
    monkeypatch.setattr("tidelog.client.usage.CATCH_UP_SECONDS", 0.05)
    story, log = Tenants(), await log_of(Story())
    story.run(0.5, "acme")
    story.run(1.5, "acme")
    await count(log, projection, story)
    async with usage_untouched(tables):
        story.run(1.7, "acme")
        await count(log, projection, story)
    assert work_of((await ask(log, projection, at_hour(0)))[0]) == {"acme": 9.0}
    await count(log, projection, story)
    story.run(2.5, "acme")
    write(log, story)  # while no projector runs
    assert work_of((await ask(log, projection, at_hour(0)))[0]) == {"acme": 12.0}


async def test_tags_and_tables_that_cannot_be_read_leave_the_answer_to_the_log(projection, tables) -> None:
    story, log = Tenants(), await log_of(Story())
    story.run(0.5, "acme", tags=["paid"])
    story.run(0.7, "acme")
    await count(log, projection, story)
    assert work_of((await ask(log, projection, at_hour(0), tags=["paid"]))[0]) == {"acme": 3.0}
    await tables.rows("DROP TABLE usage_by_day, usage_by_hour")
    assert work_of((await ask(log, projection, at_hour(0)))[0]) == {"acme": 6.0}
