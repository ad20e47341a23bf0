"""Rows of one log are never mixed with those of another.

A projector first checks that the log has the last record that was read.
"""

import asyncio
from dataclasses import replace

import orjson
import pytest
from tests.at_work import at_work
from tests.log.memory import MemoryLog, MemoryStore
from tests.projections.log import BOUND, TOPICS, ExpiringStore, log_of, project, reach, until, write
from tests.projections.story import PARTITION, Story, at_start, records_of
from tests.projections.tables import Tables

from tidelog.log.port import Cleanup, Log, NewRecord
from tidelog.roles.projector import AnotherLog, PositionNotInLog, Projector, rebuild
from tidelog_events.codec import UnknownVersion
from tidelog_events.errors import TidelogError
from tidelog_events.identity import Partition
from tidelog_events.wire import to_wire
from tidelog_projections.projection import Projection


def story_of(jobs: int, name: str, partition: Partition = PARTITION) -> Story:
    """Each job is one event, so two stories of the same length have the same offsets and sequences."""
    story = Story(partition)
    for number in range(jobs):
        story.enqueue(f"default/{name}-{number}")
    return story


async def error_of(log: Log, projection: Projection, error: type[TidelogError] = AnotherLog) -> str:
    """The error with which a projector ends, because all its partitions have stopped."""
    with pytest.raises(error) as raised:
        async with asyncio.timeout(BOUND):
            await Projector(log, TOPICS, projection, clock=at_start).run(asyncio.Event())
    return str(raised.value)


@pytest.mark.parametrize(
    ("length", "error", "reason"),
    [
        (2, PositionNotInLog, "at offset 4 of test.transitions[1], but the log has offsets 0 to 2"),
        (
            9,
            AnotherLog,
            "at offset 3, test.transitions[1] holds another record than the one that was read there",
        ),
    ],
)
async def test_nothing_is_read_from_another_log(
    projection: Projection, tables: Tables, length: int, error: type[TidelogError], reason: str
) -> None:
    old = story_of(4, "old", Partition(1))
    await project(await log_of(Story(), old, Story(Partition(2))), projection, old)
    before = await tables.everything()
    unread = [story_of(1, "unread", Partition(number)) for number in (0, 2)]
    log = await log_of(unread[0], story_of(length, "new", Partition(1)), unread[1])
    projector = Projector(log, TOPICS, projection, clock=at_start)
    with pytest.raises(error) as raised:
        async with asyncio.timeout(BOUND):
            await projector.run(asyncio.Event())
    assert reason in str(raised.value)
    assert str(projector.stopped[PARTITION]).startswith("partitions 0, 2 of test.transitions: ")
    for message in (str(raised.value), str(projector.stopped[PARTITION])):
        wrong_setting = message.find("TIDELOG_LOG, TIDELOG_PREFIX and TIDELOG_POSTGRES")
        assert 0 < wrong_setting < message.find("`tidelog restore`") < message.find("`tidelog rebuild`")
    assert await tables.everything() == before


@pytest.mark.parametrize("read", [0, 2], ids=["the same partitions", "fewer partitions"])
async def test_a_projector_with_only_unread_partitions_reads_nothing_from_another_log(
    projection: Projection, tables: Tables, read: int
) -> None:
    old = story_of(4, "old", Partition(read))
    await project(await log_of(*(Story(Partition(each)) for each in range(read)), old), projection, old)
    before = await tables.everything()
    log = await log_of(story_of(9, "new"), story_of(1, "unread", Partition(1)))
    other = await log.join(TOPICS.projector_group, TOPICS.transitions)
    await until(lambda: len(other.assignment) == 2)  # it keeps partition 0
    assert "partition 1 of test.transitions: nothing was read yet" in await error_of(log, projection)
    assert await tables.everything() == before


async def test_partitions_from_another_log_stop_until_a_rebuild(
    projection: Projection, tables: Tables
) -> None:
    old, other = story_of(4, "old"), story_of(1, "other", Partition(1))
    await project(await log_of(old, other), projection, old, other)
    # As long as the old one: the position after a rebuild has the same numbers as before.
    new = story_of(4, "new")
    log = await log_of(new, Story(Partition(1)))
    log.store.append(records_of(other.events, TOPICS))
    projector = Projector(log, TOPICS, projection)
    async with at_work(projector):
        await until(lambda: bool(projector.stopped))
        assert projector.stopped.keys() == {PARTITION}
        other.enqueue("other/more")
        write(log, other)
        await reach(projection, other)
        await rebuild(log, TOPICS, projection)
        new.enqueue("default/after")
        write(log, new)
        await reach(projection, new)
    jobs = await tables.tuples("SELECT job_id FROM jobs WHERE partition = 0 ORDER BY 1")
    assert jobs == [("default/after",), *((f"default/new-{number}",) for number in range(4))]


async def test_the_same_log_is_recognised(projection: Projection, tables: Tables) -> None:
    store = ExpiringStore()
    story = story_of(4, "job")
    log = await log_of(story, store=store)

    async def check() -> None:
        story.enqueue(f"default/{len(story.events)}")
        write(log, story)
        await project(log, projection, story)
        await error_of(await log_of(story_of(9, "new")), projection)

    await rebuild(log, TOPICS, projection)
    await error_of(await log_of(story_of(9, "new")), projection)
    await check()
    # Rows of an earlier release do not identify the last record.
    await tables.rows("UPDATE projection_position SET last_offset = NULL, last_digest = NULL")
    await check()
    store.expire()  # the last record too
    await check()


async def test_any_kind_of_record_identifies_the_log(projection: Projection) -> None:
    events = story_of(5, "job").events
    log = await log_of(Story())

    def changed(number: int, **fields: object) -> bytes:
        return orjson.dumps({**to_wire(events[number]), **fields})

    def append(value: bytes | None) -> None:
        log.store.append([NewRecord(TOPICS.transitions, PARTITION, b"key", value)])

    for offset, value in enumerate(
        [
            changed(0),
            changed(1, attempt=2**40),  # fits no column
            changed(2, type="of_a_later_release"),
            b"no JSON",
            None,
        ]
    ):
        append(value)
        projector = Projector(log, TOPICS, projection)
        async with at_work(projector):
            await until(lambda projector=projector: projector.counters.records == 1)  # type: ignore[misc]
        last = (await projection.positions())[PARTITION].last
        assert last is not None
        assert last.offset == offset
    # An event of a later version stops the partition, at the record before it.
    append(changed(3))
    append(changed(4, version=2))
    for _ in range(2):
        await error_of(log, projection, UnknownVersion)
        last = (await projection.positions())[PARTITION].last
        assert last is not None
        assert last.offset == 5


async def test_a_log_without_a_record_at_that_offset_is_another_one(projection: Projection) -> None:
    """On Kafka, another log may have the marker of a transaction there."""
    old = story_of(2, "old")
    await project(await log_of(old), projection, old)
    log = MemoryLog(MemoryStore())
    await log.create_topics(
        [replace(spec, cleanup=Cleanup.COMPACT, retention_seconds=None) for spec in TOPICS.specs(1)]
    )
    records = records_of(story_of(4, "new").events, TOPICS)
    log.store.append([record._replace(key=b"%d" % (number % 2)) for number, record in enumerate(records)])
    log.store.clean()  # the two newest are left
    assert "at offset 1, test.transitions[0] holds no record" in await error_of(log, projection)
