"""The tables of usage count each event once, and say what they lack."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest
from tests.at_work import at_work
from tests.log.memory import MemoryLog
from tests.projections.log import BOUND, TOPICS, ExpiringStore, log_of, reach, write
from tests.projections.story import HOUR, Story, batch_of, random_story, records_of
from tests.projections.tables import Tables
from tests.projections.usage_story import BEGIN, DAY, EVER, Tenants, at_hour, gaps, has_all, stored_rows
from tests.providers.waiting import until

from tidelog.log.port import NewRecord
from tidelog.roles.projector import Projector, rebuild
from tidelog.util.clock import wall_clock
from tidelog_events.identity import Partition
from tidelog_events.instants import SECOND, Instant, to_datetime
from tidelog_projections.projection import Projection
from tidelog_projections.read.usage import progress
from tidelog_projections.tables.statistics import NameLimit

USAGE_TABLES = ("usage_by_hour", "usage_by_day", "usage_coverage")
GUIDE = Path(__file__).parents[2] / "docs/how-to/usage.md"


async def is_level(projection: Projection) -> bool:
    found = await projection.read(progress)
    return bool(found) and all(each.is_level for each in found)


async def count(log: MemoryLog, projection: Projection, story: Story) -> None:
    """Run a projector until usage has the whole story."""
    write(log, story)
    async with at_work(Projector(log, TOPICS, projection, clock=lambda: story.state.now)):
        await reach(projection, story)
        await until(lambda: is_level(projection), BOUND)


@asynccontextmanager
async def usage_untouched(tables: Tables) -> AsyncIterator[None]:
    """Whatever the block does, it leaves usage as it was, like release 0.12.0 or a restored backup."""
    for table in USAGE_TABLES:
        await tables.rows(f"CREATE TEMPORARY TABLE saved_{table} AS TABLE {table}")
    yield
    for table in USAGE_TABLES:
        await tables.connection.execute(
            f"DELETE FROM {table}; INSERT INTO {table} TABLE saved_{table}; DROP TABLE saved_{table}"  # noqa: S608
        )


async def rebuilt(log: MemoryLog, projection: Projection, story: Story) -> None:
    write(log, story)
    log.store.append(story.changelog(TOPICS))
    await rebuild(log, TOPICS, projection)


async def test_each_hour_and_day_has_its_sums_and_a_repeated_batch_adds_nothing(projection, tables) -> None:
    story, log = Tenants(), await log_of(Story())
    story.run(0.5, "acme", "acme", "")
    await count(log, projection, story)
    story.run(1.5, "acme", "zenith")
    story.run(2.5, "acme")
    for _ in range(2):
        await projection.apply(batch_of(story.events))
    assert await has_all(tables, story)
    assert await gaps(tables) == []


async def test_no_limit_on_names_merges_tenants_or_job_types(projection, tables) -> None:
    story, many = Tenants(), NameLimit.MAX_NAMES + 10
    for number in range(many):
        story.enqueue(f"default/{number}", concurrency_key=f"tenant-{number}", wire_name=f"type-{number}")
    await count(await log_of(Story()), projection, story)
    names = "SELECT count(DISTINCT concurrency_key), count(DISTINCT wire_name), max(jobs) FROM usage_by_day"
    assert await tables.tuples(names) == [(many, many, 1)]


@pytest.mark.parametrize("counted_before", [False, True])
async def test_a_projector_counts_what_an_earlier_one_has_skipped(projection, tables, counted_before) -> None:
    story, log = Tenants(), await log_of(Story())
    story.run(0.2, "acme")
    if counted_before:
        await count(log, projection, story)
    async with usage_untouched(tables):
        story.run(0.7, "acme", "zenith")
        story.run(3, "acme")
        await count(log, projection, story)
    story.run(3.5, "acme")
    await count(log, projection, story)
    assert await has_all(tables, story)
    story.run(4, "zenith")
    await projection.apply(batch_of(story.take()))  # batches count again
    assert await has_all(tables, story)
    assert await gaps(tables) == []


async def test_usage_that_is_ahead_of_the_jobs_is_not_counted_twice(projection, tables) -> None:
    story, log = Tenants(), await log_of(Story())
    story.run(0.2, "acme", "zenith")
    await count(log, projection, story)
    await tables.clear()
    story.run(0.5, "acme")
    await count(log, projection, story)
    assert await has_all(tables, story)


async def test_the_hours_of_an_earlier_engine_are_gaps(projection, tables) -> None:
    story = Tenants()
    story.run(0.5, "acme")
    story.run_on_an_earlier_engine(1.5, "acme")
    story.run_on_an_earlier_engine(2.5, "acme")
    story.run(3.5, "acme")
    await count(await log_of(Story()), projection, story)
    assert await gaps(tables) == [(at_hour(1), at_hour(3))]
    rows = await stored_rows(tables)
    assert [rows[0], rows[-1]] == [story.rows()[0], story.rows()[-1]]
    assert {key for _, key, *_ in rows} == {"acme"}, "no work is billed to the jobs without a key"


async def test_an_upgrade_does_not_read_the_history_of_earlier_engines(
    projection, tables, monkeypatch
) -> None:
    monkeypatch.setattr("tidelog.roles.projector.usage_repair._FIRST_STEP_BACK", 2)
    story, log = Tenants(), await log_of(Story())
    async with usage_untouched(tables):
        for hour in range(20):
            story.run_on_an_earlier_engine(hour, "acme")
        story.run(20, "acme", "zenith")
        await count(log, projection, story)
    await count(log, projection, story)
    rows = await stored_rows(tables)
    assert rows[-2:] == story.rows()[-2:]
    assert rows[0][0] > at_hour(15)
    assert await gaps(tables) == [(EVER, at_hour(20))]
    await rebuilt(log, projection, story)
    assert (await stored_rows(tables), await gaps(tables)) == (rows, [(EVER, at_hour(20))])


@pytest.mark.parametrize("has_later_events", [False, True])
async def test_events_that_expired_uncounted_are_a_gap(projection, tables, has_later_events) -> None:
    store = ExpiringStore()
    story, log = Tenants(), await log_of(Story(), store=store)
    story.run(0.5, "acme")
    story.run(1.5, "acme")
    await count(log, projection, story)
    async with usage_untouched(tables):
        story.run(3.5, "acme")
        await count(log, projection, story)
    store.expire()
    del story.ledger[-1]
    if has_later_events:
        story.run(3.7, "zenith")
    await count(log, projection, story)
    story.run(6, "acme")
    await count(log, projection, story)
    assert await has_all(tables, story)
    assert await gaps(tables) == [(at_hour(1), at_hour(4))]


async def test_an_event_that_cannot_be_read_is_a_gap(projection, tables) -> None:
    story, log = Tenants(), await log_of(Story())
    story.run(0.5, "acme")
    story.run(1.5, "acme", "acme")
    records = records_of(story.take(), TOPICS)
    records[[event.TYPE for event in story.events].index("succeeded", 7)] = NewRecord(
        TOPICS.transitions, 0, b"key", b"damaged"
    )
    log.store.append(records)
    await count(log, projection, story)
    assert await gaps(tables) == [(at_hour(1), at_hour(2))]


async def test_a_quiet_partition_becomes_complete_only_while_a_projector_has_it_all(
    projection, tables, monkeypatch
) -> None:
    monkeypatch.setattr("tidelog.roles.projector.usage_repair._CHECK_SECONDS", 0.02)
    story = Tenants()
    story.run(0.5, "acme")
    log = await log_of(story, Story(Partition(1)))
    query = "SELECT count(*) FROM usage_coverage WHERE complete_until = $1"

    async def is_complete_until(hour: int) -> bool:
        return await tables.tuples(query, at_hour(hour)) == [(2,)]

    for minutes, hour in ((1, 4), (30, 5)):  # just after the hour, an engine may still commit
        now = Instant(BEGIN + (5 * HOUR + minutes * 60) * SECOND)
        async with at_work(Projector(log, TOPICS, projection, clock=lambda now=now: now)):
            await until(lambda hour=hour: is_complete_until(hour), BOUND)


async def test_a_projector_whose_clock_is_ahead_confirms_no_future_hour(projection, tables) -> None:
    async def confirmed() -> list[tuple[bool]]:
        return await tables.tuples(
            "SELECT complete_until <= now() FROM usage_coverage WHERE complete_until > 'epoch'"
        )

    log = await log_of(Story())
    async with at_work(Projector(log, TOPICS, projection, clock=lambda: Instant(wall_clock() + DAY))):
        await until(confirmed, BOUND)
    assert await confirmed() == [(True,)]


@pytest.mark.usefixtures("projection")
async def test_the_check_of_the_guide_is_true_only_for_a_complete_month(tables) -> None:
    check = GUIDE.read_text().split("```sql")[1].partition("```")[0]
    answers = [await tables.tuples(check)]  # before any projector of this release has run
    for change in (
        "INSERT INTO usage_coverage VALUES (0, '2027-02-01Z'), (1, '2027-01-31Z')",
        "UPDATE usage_coverage SET complete_until = '2027-02-01Z', gaps = '{(,2027-01-01Z)}'",
        "UPDATE usage_coverage SET gaps = '{(,2027-01-02Z)}' WHERE partition = 1",
    ):
        await tables.rows(change)
        answers.append(await tables.tuples(check))
    assert answers == [[(False,)], [(False,)], [(True,)], [(False,)]]


@pytest.mark.parametrize("seed", [1, 2])
async def test_a_rebuild_gives_the_same_rows(projection, tables, seed) -> None:
    story = random_story(seed, 300, Tenants())
    log = await log_of(Story())
    await count(log, projection, story)
    queries = [f"SELECT t::text FROM {table} t ORDER BY 1" for table in USAGE_TABLES]  # noqa: S608
    rows = [await tables.tuples(query) for query in queries]
    assert rows[0]
    await tables.rows("UPDATE usage_by_hour SET work_seconds = 99, concurrency_key = 'x' || concurrency_key")
    await tables.rows("UPDATE usage_by_day SET jobs = 99")
    await rebuilt(log, projection, story)
    assert [await tables.tuples(query) for query in queries] == rows


@pytest.mark.parametrize("counted_until", [2.2, 2.7, 50])
@pytest.mark.parametrize("damage", [None, "DROP TABLE queue_depths"])
async def test_a_rebuild_keeps_the_rows_that_are_older_than_the_log(
    projection, tables, counted_until, damage
) -> None:
    store = ExpiringStore()
    story, log = Tenants(), await log_of(Story(), store=store)
    for hour in (0.5, 1.5, 2.2):
        story.run(hour, "acme")
    await count(log, projection, story)
    store.expire()
    for hour in (2.7, 3.5, 50):
        story.run(hour, "acme", "zenith")
        if hour <= counted_until:
            await count(log, projection, story)
    await tables.rows("DELETE FROM usage_by_hour WHERE window_start >= $1", at_hour(3))
    if damage:
        await tables.rows(damage)
    await rebuilt(log, projection, story)
    await count(log, projection, story)
    assert await has_all(tables, story)
    assert await gaps(tables) == []


async def test_a_rebuild_that_replaces_a_table_of_usage_keeps_the_older_hours(projection, tables) -> None:
    store = ExpiringStore()
    story, log = Tenants(), await log_of(Story(), store=store)
    story.run(0.5, "acme")
    await count(log, projection, story)
    store.expire()
    story.run(3.5, "acme")
    await tables.rows("DROP TABLE usage_by_day")
    await rebuilt(log, projection, story)
    assert await has_all(tables, story)


async def test_a_rebuild_without_the_older_rows_says_from_when_usage_is_complete(projection, tables) -> None:
    store = ExpiringStore()
    story = Tenants()
    story.run(0.5, "acme")
    log = await log_of(story, store=store)
    store.expire()
    story.run(3.5, "acme")
    await rebuilt(log, projection, story)
    assert await gaps(tables) == [(EVER, at_hour(4))]


async def test_the_usage_of_a_new_log_is_added_to_that_of_a_lost_one(projection, tables) -> None:
    old, new = Tenants(), Tenants()
    old.run(0.5, "acme")
    old.run(1.2, "acme", "acme")
    await count(await log_of(Story(), Story(Partition(1))), projection, old)
    new.ledger = old.ledger
    new.run(1.7, "acme")
    new.run(2.5, "acme")
    log = await log_of(Story())
    for _ in range(2):
        await rebuilt(log, projection, new)
        await count(log, projection, new)
        assert await has_all(tables, new)
    assert await tables.tuples("SELECT partition FROM usage_coverage") == [(0,)]


@pytest.mark.parametrize("by_earlier_release", [False, True])
async def test_after_a_restore_no_job_is_lost_silently(projection, tables, by_earlier_release) -> None:
    story, mirror = Tenants(), Tenants()
    for each in (story, mirror):
        each.run(0.5, "acme")
        each.run(1.5, "acme")
    story.run(2.5, "lost")
    await count(await log_of(Story()), projection, story)
    mirror.run(5.5, "later")  # with the sequences of the lost events
    log = await log_of(Story())
    if by_earlier_release:
        async with usage_untouched(tables):
            await rebuilt(log, projection, mirror)
        mirror.ledger.append(story.ledger[-1])
    else:
        await rebuilt(log, projection, mirror)
    mirror.run(6.5, "later")
    await count(log, projection, mirror)
    assert await has_all(tables, mirror)
    assert await gaps(tables) == ([] if by_earlier_release else [(at_hour(1), at_hour(3))])


async def test_rows_are_kept_for_450_days_and_then_become_a_gap(projection, tables) -> None:
    story, now = Tenants(), wall_clock()
    today = to_datetime(Instant(now // DAY * DAY))
    story.state.now = Instant(now // DAY * DAY - 450 * DAY - HOUR * SECOND)
    for _ in range(2):
        story.run((story.state.now - BEGIN) / SECOND / HOUR, "acme")
        story.pass_time(HOUR)
    await count(await log_of(Story()), projection, story)
    assert await has_all(tables, story)
    await projection.delete_old(now)
    del story.ledger[0]
    assert await has_all(tables, story)
    assert await gaps(tables) == [(EVER, today - timedelta(days=450))]
