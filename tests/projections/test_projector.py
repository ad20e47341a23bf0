"""Which records the projector applies, rejects and stops at, and how it continues."""

import asyncio
import logging
import os
import signal
from pathlib import Path

import orjson
import pytest
from tests.at_work import at_work
from tests.log.memory import MemoryLog
from tests.projections.log import BOUND, TOPICS, ExpiringStore, log_of, reach, until, write
from tests.projections.story import PARTITION, Story, batch_of, random_story, records_of
from tests.projections.tables import Tables

from tidelog.log.port import NewRecord
from tidelog.roles.projector import PositionNotInLog, Projector
from tidelog_events.identity import JobId, Partition
from tidelog_events.instants import Instant
from tidelog_events.transitions import Transition
from tidelog_events.wire import to_wire
from tidelog_postgres.embedded import EmbeddedPostgres
from tidelog_projections.errors import ProjectionUnavailable, SequenceGap
from tidelog_projections.projection import Projection
from tidelog_projections.tables.position import EventBatch, ProjectionPosition
from tidelog_projections.versions import SWAP_LOCK


def raw(value: bytes | None) -> NewRecord:
    return NewRecord(TOPICS.transitions, PARTITION, b"key", value)


def changed(event: Transition, **fields: object) -> NewRecord:
    return raw(orjson.dumps({**to_wire(event), **fields}))


def story_of(jobs: int, queue: str = "default", partition: Partition = PARTITION) -> Story:
    story = Story(partition)
    for number in range(jobs):
        story.enqueue(f"{queue}/{number}")
    return story


async def test_two_projectors_share_the_partitions_and_one_takes_over(projection: Projection) -> None:
    stories = story_of(1), story_of(1, "other", Partition(1))
    log = await log_of(*stories)
    other_log = MemoryLog(log.store)
    first, second = Projector(log, TOPICS, projection), Projector(other_log, TOPICS, projection)

    async def records_after_a_job_in_each_partition(key: str) -> tuple[int, int]:
        before = first.counters.records, second.counters.records
        for story in stories:
            story.enqueue(f"default/{key}-{story.state.partition}")
            write(log, story)
        await reach(projection, *stories)
        await until(lambda: first.counters.records + second.counters.records >= sum(before) + 2)
        return first.counters.records - before[0], second.counters.records - before[1]

    async with at_work(first):
        await until(lambda: first.counters.records == 2)
        async with at_work(second):
            await until(lambda: len(first.next_offsets) == len(second.next_offsets) == 1)
            assert await records_after_a_job_in_each_partition("shared") == (1, 1)
        assert await records_after_a_job_in_each_partition("later") == (2, 0)
    await other_log.close()


async def test_a_stop_does_not_wait_for_a_check_of_the_positions(dsn: str, tables: Tables) -> None:
    """On a silent server, that check would take a minute."""
    story = story_of(1)
    log = await log_of(story)
    async with await Projection.connect(dsn, statement_seconds=100 * BOUND) as projection:
        async with at_work(Projector(log, TOPICS, projection)) as task:
            await reach(projection, story)
            await tables.connection.execute(f"SELECT pg_advisory_lock({SWAP_LOCK})")
            await tables.until_blocking()
        assert not task.cancelled()


async def test_a_stopped_projector_reads_what_is_in_the_log(projection: Projection) -> None:
    """When a whole installation stops, nobody else shows the end of the last jobs."""
    story = story_of(1)
    log = await log_of(story)
    async with at_work(Projector(log, TOPICS, projection, batch_records=1)):
        await reach(projection, story)
        for number in range(5):
            story.enqueue(f"default/last-{number}")
        write(log, story)
    assert (await projection.positions())[PARTITION].sequence == story.events[-1].sequence


@pytest.mark.parametrize("following", [[], [raw(b"no event")]], ids=["nothing", "no-event"])
async def test_batches_that_postgres_has_lost_are_written_again(
    projection: Projection, tables: Tables, following: list[NewRecord]
) -> None:
    """A crash or a failover loses the newest commits, and there may be no later event to reveal the gap."""
    story = story_of(3)
    log = await log_of(story)
    async with at_work(Projector(log, TOPICS, projection)):
        await reach(projection, story)
        await tables.clear()
        log.store.append(following)
        await reach(projection, story)
    assert await tables.tuples("SELECT count(*) FROM jobs") == [(3,)]


async def test_a_projector_continues_if_another_one_has_just_written_the_lost_batches(
    projection: Projection, tables: Tables, monkeypatch: pytest.MonkeyPatch
) -> None:
    story = story_of(2)
    apply = projection.apply
    batches: list[EventBatch] = []

    async def lose_first_batch(batch: EventBatch, *, now: Instant) -> ProjectionPosition:
        batches.append(batch)
        if len(batches) == 2:
            await tables.clear()
        try:
            return await apply(batch, now=now)
        finally:
            await apply(batches[0], now=now)  # the other projector

    monkeypatch.setattr(projection, "apply", lose_first_batch)
    async with at_work(Projector(await log_of(story), TOPICS, projection, batch_records=1)):
        await reach(projection, story)


async def test_what_postgres_shows_completely_is_not_overstated(projection: Projection) -> None:
    early, late = stories = Story(), Story(Partition(1))
    late.pass_time(1_000)
    for number in range(9):
        early.enqueue(f"default/{number}")
        early.pass_time(1)
        late.enqueue(f"other/{number}")
    end = late.events[-1].at
    shown: set[Instant | None] = set()

    def clock() -> Instant:
        offsets = {source.partition: offset for source, offset in projector.next_offsets.items()}
        missing = [
            event.at for story in stories for event in story.events[offsets.get(story.state.partition, 0) :]
        ]
        shown.add(projector.complete_until)
        assert projector.complete_until is None or projector.complete_until <= min(missing, default=end)
        return end

    projector = Projector(await log_of(*stories), TOPICS, projection, batch_records=4, clock=clock)
    async with at_work(projector):
        await until(lambda: projector.complete_until == end)
    assert len(shown) > 3


async def test_unreadable_records_are_rejected_and_unknown_events_skipped(
    projection: Projection, tables: Tables
) -> None:
    story = story_of(7)
    events = story.events
    records = records_of(events, TOPICS)
    log = await log_of(Story())
    log.store.append(
        [
            records[0],
            raw(b"\xff no JSON"),
            raw(None),
            records[1],
            changed(events[2], due_time="yesterday"),
            records[3],
            changed(events[4], partition=7),
            changed(events[4], attempt=2**40),  # fits no column
            changed(events[5], type="of_a_later_release"),
            records[6],
        ]
    )
    projector = Projector(log, TOPICS, projection)
    async with at_work(projector):
        await reach(projection, story)
    rejects = await tables.tuples("SELECT log_offset, reason, value FROM projection_rejects ORDER BY 1")
    assert [offset for offset, _, _ in rejects] == [1, 2, 4, 6, 7]
    assert rejects[0][2] == b"\xff no JSON"
    assert "an event of partition 7 in partition 0" in rejects[3][1]
    assert await tables.tuples("SELECT job_id FROM jobs ORDER BY 1") == [
        (f"default/{number}",) for number in (0, 1, 3, 6)
    ]
    assert (projector.counters.records, projector.counters.rejected) == (10, 5)


async def test_an_event_of_a_later_version_stops_only_its_partition(projection: Projection) -> None:
    stopped, other = story_of(3), Story(Partition(1))
    log = await log_of(Story(), other)
    records = records_of(stopped.events, TOPICS)
    log.store.append([records[0], changed(stopped.events[1], version=2), records[2]])
    projector = Projector(log, TOPICS, projection)
    async with at_work(projector):
        await until(lambda: bool(projector.stopped))
        other.enqueue("other/job")
        write(log, other)
        await reach(projection, other)
    assert "test.transitions[0], offset 1" in str(projector.stopped[PARTITION])
    assert "version 2" in str(projector.stopped[PARTITION])
    assert (await projection.positions())[PARTITION].next_offset == 1
    assert await projection.job(JobId("default/2")) is None


async def test_the_projector_ends_with_an_error_if_all_partitions_have_stopped(
    projection: Projection,
) -> None:
    events = story_of(7).events
    log = await log_of(Story())
    log.store.append(records_of([*events[:5], *events[6:]], TOPICS))
    with pytest.raises(SequenceGap, match="after sequence 4 comes 6"):
        async with asyncio.timeout(BOUND):
            await Projector(log, TOPICS, projection, batch_records=5).run(asyncio.Event())
    assert (await projection.positions())[PARTITION].sequence == 4


async def test_expired_records_that_were_not_read_stop_the_projector(projection: Projection) -> None:
    store = ExpiringStore()
    story = story_of(4)
    log = await log_of(story, store=store)
    await projection.apply(batch_of(story.events[:2]))
    store.expire()
    with pytest.raises(PositionNotInLog, match="tidelog rebuild"):
        async with asyncio.timeout(BOUND):
            await Projector(log, TOPICS, projection).run(asyncio.Event())


async def test_the_projector_continues_when_postgres_is_back(
    folder: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    cleaned, delete_old = [], Projection.delete_old

    async def noting(*args):
        cleaned.append(await delete_old(*args))

    monkeypatch.setattr(Projection, "delete_old", noting)
    story = random_story(seed=3, steps=50)
    log = await log_of(story)
    server = await EmbeddedPostgres.start(folder)
    async with await Projection.connect(server.dsn, retry_seconds=0.2, migrate=True) as projection:
        projector = Projector(log, TOPICS, projection)
        async with at_work(projector):
            await reach(projection, story)
            await until(lambda: projector.complete_until is not None)
            await until(lambda: cleaned)  # a clean-up that the outage interrupts has its own warning
            pid_file = folder / "data" / "postmaster.pid"
            postmaster = int(pid_file.read_text(encoding="utf-8").split()[0])
            with caplog.at_level(logging.WARNING):
                os.kill(postmaster, signal.SIGINT)  # a fast shutdown: it closes all connections
                write(log, random_story(seed=3, steps=50, story=story))
                await until(lambda: projector.counters.retries > 2)
            assert projector.complete_until is not None, "the metric shows how old the data is"
            for call in (projection.queues(), Projection.connect(server.dsn, retry_seconds=0.2)):
                with pytest.raises(ProjectionUnavailable, match="Check that it runs") as unavailable:
                    await call
                assert str(folder) in str(unavailable.value)
            await until(lambda: not pid_file.exists())
            again = await EmbeddedPostgres.start(folder)
            await reach(projection, story)
    assert caplog.text.count("retrying") == 1
    assert str(folder) in caplog.text
    assert not [record for record in caplog.records if record.name.startswith("asyncpg")], "no tracebacks"
    await again.stop()
    await server.stop()
