"""Statistics of queues and workers, counted from events (docs/postgres.md)."""

import asyncio
from datetime import UTC, datetime

import pytest
from tests.at_work import at_work
from tests.projections.log import TOPICS, log_of, reach, until, write
from tests.projections.story import DAY, HOUR, START, Story, at_start, batch_of
from tests.projections.tables import Tables

from tidelog.roles.projector import Projector
from tidelog_events.instants import SECOND, Instant
from tidelog_projections.projection import Projection
from tidelog_projections.tables.statistics import BUCKET_SECONDS

COUNTS = (
    "SELECT wire_name, enqueued, started, succeeded, failed, expired, dead_lettered, quarantined, cancelled"
    " FROM queue_stats ORDER BY window_start, wire_name"
)


async def test_every_outcome_is_counted(projection: Projection, tables: Tables) -> None:
    story = Story()
    for key in ("good", "bad", "dead", "unroutable", "back", "lost", "gone"):
        story.enqueue(f"default/{key}", retry={"max_attempts": 2, "delays": [1_000]})
    story.enqueue("default/other", wire_name="other\0type")
    story.claim(max_jobs=6)
    await projection.apply(batch_of(story.events))
    [worker] = await projection.workers()
    assert (worker.worker_id, worker.leases) == ("worker-1", 6)
    assert (worker.first_seen, worker.last_seen) == (START, START)

    story.pass_time(30)
    story.report("default/good")
    story.report("default/bad", "Failure", error="e")
    story.report("default/dead", "Failure", error="e", next_due=None)
    story.report("default/unroutable", "Unroutable", reason="r")
    story.report("default/back", "Returned")
    story.do("cancel", job_id="default/gone")
    story.pass_time(600)
    await projection.apply(batch_of(story.events))
    assert await tables.tuples(COUNTS) == [
        ("other\u2400type", 1, 0, 0, 0, 0, 0, 0, 0),
        ("work", 7, 6, 1, 2, 0, 1, 1, 1),
        ("work", 0, 0, 0, 1, 1, 0, 0, 0),
    ]
    assert await tables.tuples("SELECT run_p50 FROM queue_stats WHERE expired > 0") == [(None,)]
    [worker] = await projection.workers()
    assert (worker.leases, worker.succeeded, worker.failed, worker.expired) == (0, 1, 3, 1)
    # An expired lease is no sign of the worker.
    assert (worker.first_seen, worker.last_seen) == (START, START + 30 * SECOND)


@pytest.mark.parametrize("size", [1, 100])
async def test_waiting_is_from_due_to_lease_and_running_from_lease_to_outcome(
    projection: Projection, tables: Tables, size: int
) -> None:
    story = Story()
    story.enqueue("default/parent")
    story.enqueue("default/child", parents=["default/parent"])
    story.pass_time(0.7)
    story.claim()
    story.pass_time(4)
    story.report("default/parent")
    story.pass_time(8)
    story.claim()
    story.pass_time(20)
    story.report("default/child", "Failure", error="e", next_due="2026-01-01T00:00:40Z")
    story.pass_time(8)
    story.claim()
    for first in range(0, len(story.events), size):
        await projection.apply(batch_of(story.events[first : first + size]))

    def durations(histogram: list[int]) -> list[float]:
        return [limit for limit, count in zip(BUCKET_SECONDS, histogram, strict=False) for _ in range(count)]

    [(wait, run)] = await tables.tuples("SELECT wait, run FROM queue_activity")
    assert durations(wait) == [1, 1, 10]  # 0.7, 0.7 and 8 s
    assert durations(run) == [5, 30]  # 4 and 20 s


@pytest.mark.parametrize("size", [1, 100])
async def test_an_extra_job_runs_only_once_it_has_a_slot(
    projection: Projection, tables: Tables, size: int
) -> None:
    story = Story()
    story.enqueue("default/first", wire_name="slow")
    story.enqueue("default/extra")
    story.claim(prefetch=1, start_within=0.5)
    story.pass_time(0.19)
    story.report("default/first")
    story.pass_time(0.001)
    story.report("default/extra", waited=0.19)
    for first in range(0, len(story.events), size):
        await projection.apply(batch_of(story.events[first : first + size]))
    [(run,)] = await tables.tuples("SELECT run FROM queue_activity WHERE wire_name = 'work'")
    assert (run[0], sum(run)) == (1, 1)


async def test_a_job_whose_signal_does_not_come_has_not_run(projection: Projection, tables: Tables) -> None:
    story = Story()
    story.enqueue(signal={"key": "paid", "timeout_seconds": 40})
    story.pass_time(40)
    await projection.apply(batch_of(story.events))
    assert await tables.tuples("SELECT sum(failed), sum(dead_lettered), max(run_p50) FROM queue_stats") == [
        (0, 1, None)
    ]


async def test_percentiles_use_the_same_buckets(projection: Projection, tables: Tables) -> None:
    story = Story()
    for number, seconds in enumerate([*BUCKET_SECONDS, 10 * DAY]):
        story.enqueue(f"default/{number}", wire_name=str(number))
        story.pass_time(seconds)
        story.claim()
        story.report(f"default/{number}")
    await projection.apply(batch_of(story.events))
    rows = await tables.tuples(
        "SELECT percentile(wait, 0), percentile(wait, 1) FROM queue_activity WHERE started > 0"
        " ORDER BY wire_name::integer"
    )
    shortest, longest = zip(*rows, strict=True)
    assert shortest == pytest.approx([0, *BUCKET_SECONDS])
    assert longest == pytest.approx([*BUCKET_SECONDS, 21_600])


async def test_minutes_are_merged_into_hours_and_then_deleted(projection: Projection, tables: Tables) -> None:
    story = Story()
    for number in range(3):
        story.enqueue(f"default/{number}")
        story.claim()
        story.pass_time(45)
    await projection.apply(batch_of(story.events))

    async def windows_after(seconds: float) -> list[tuple[object, ...]]:
        await projection.delete_old(Instant(START + seconds * SECOND))
        return await tables.tuples(
            "SELECT extract(epoch FROM window_start - $1)::integer, window_seconds, enqueued, wait_p50"
            " FROM queue_stats ORDER BY 1",
            datetime.fromtimestamp(START // SECOND, UTC),
        )

    assert await windows_after(2 * DAY) == [(0, 60, 2, 0.0025), (60, 60, 1, 0.0025)]
    assert await windows_after(2 * DAY + HOUR) == [(0, 3_600, 3, 0.0025)]
    # Old events are counted by the hour at once.
    story.enqueue("default/late")
    story.claim()
    await projection.apply(batch_of(story.events), now=Instant(START + (2 * DAY + HOUR) * SECOND))
    assert await tables.tuples("SELECT window_seconds, enqueued FROM queue_stats") == [(3_600, 4)]
    assert await windows_after(31 * DAY) == []


async def test_a_projector_deletes_workers_that_were_not_seen_for_a_week(projection: Projection) -> None:
    story = Story()
    for worker_id in ("busy", "gone"):
        story.enqueue(f"default/{worker_id}")
        story.claim(worker_id=worker_id)
    story.report("default/gone")
    story.do("expire_worker", worker_id="gone")
    log = await log_of(story)
    week = Instant(START + 7 * DAY * SECOND)
    async with at_work(Projector(log, TOPICS, projection, clock=lambda: week)):
        await reach(projection, story)
    assert len(await projection.workers()) == 2
    async with at_work(Projector(log, TOPICS, projection, clock=lambda: Instant(week + 1))):
        while len(found := await projection.workers()) > 1:
            pass
    assert [worker.worker_id for worker in found] == ["busy"]


OLD_MINUTES = """
INSERT INTO queue_activity
SELECT timestamptz '2025-12-20 00:00Z' + m * interval '1 min', 60, 'default', 'type-' || t,
    1, 0, 0, 0, 0, 0, 0, 0, array_fill(1::bigint, '{19}'), array_fill(1::bigint, '{19}')
FROM generate_series(0, 119) m, generate_series(1, 21) t
"""
WINDOWS = "SELECT window_seconds, count(*), sum(enqueued), sum(run[1]) FROM queue_activity GROUP BY 1"


async def test_two_projectors_merge_minutes_in_several_transactions_and_count_each_once(projection, tables):
    await tables.rows(OLD_MINUTES)
    await asyncio.gather(projection.delete_old(START), projection.delete_old(START))
    assert await tables.tuples(WINDOWS) == [(3_600, 42, 2_520, 2_520)]
    assert len(await tables.rows("SELECT DISTINCT xmin::text FROM queue_activity")) > 1


async def test_housekeeping_that_fails_at_one_table_stops_nothing_else(projection, tables, caplog):
    await tables.rows(OLD_MINUTES)
    story = Story()
    log = await log_of(story)
    async with tables.connection.transaction():
        await tables.rows("LOCK idempotency_keys")
        async with at_work(Projector(log, TOPICS, projection, clock=at_start)):
            await until(lambda: "could not delete old rows" in caplog.text)
            assert await tables.tuples(WINDOWS) == [(3_600, 42, 2_520, 2_520)]
            story.enqueue()
            write(log, story)
            await reach(projection, story)
