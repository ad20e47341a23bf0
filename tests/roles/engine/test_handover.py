"""A partition with many waiting jobs takes long to restore. The other partitions do not suffer from that."""

import gc
import threading
from dataclasses import replace

import pytest
from tests.at_work import at_work
from tests.core.playing import enqueue
from tests.log.conformance.cluster import SECONDS
from tests.providers.waiting import until
from tests.roles.engine.house import House

from tidelog.core.changelog import restore
from tidelog.log.port import NewRecord
from tidelog_events.identity import partition_of


async def add_backlog(house, partition, jobs):
    """Enqueue one job, and repeat its entry in the state, which is much faster than enqueueing all."""
    queue = next(
        name for number in range(999) if partition_of(name := f"q{number}", house.partitions) == partition
    )
    async with house.running():
        await house.ask(enqueue(f"{queue}/KEY", command_id=queue))
    entry = (await house.state(partition))[f"{queue}/KEY"]
    keys = [b"%d" % number for number in range(jobs)]
    await house.append(
        *(
            NewRecord(house.topics.state, partition, f"{queue}/".encode() + key, entry.replace(b"KEY", key))
            for key in keys
        )
    )


async def test_small_partitions_are_served_while_backlogs_are_restored_in_turn(cluster, monkeypatch):
    house, may_end, begun = await House.build(cluster, partitions=4), threading.Event(), []
    has_begun = threading.Event()
    for partition in (0, 1):
        await add_backlog(house, partition, 8_000)

    def slow_restore(entries, partition, *arguments, **options):
        if partition < 2:
            begun.append(partition)
            assert may_end.wait(SECONDS)
        else:
            assert has_begun.wait(SECONDS)
        return restore(entries, partition, *arguments, **options)

    monkeypatch.setattr("tidelog.roles.engine.takeover.restore", slow_restore)
    async with at_work(engine := await house.engine()):
        try:
            await until(lambda: bool(begun))
            has_begun.set()
            await until(lambda: engine.serving == {2, 3})
            assert (len(begun), gc.isenabled()) == (1, False)
        finally:
            may_end.set()
        await until(lambda: len(engine.serving) == 4)
    assert gc.isenabled()


@pytest.mark.slow
async def test_an_engine_that_joins_gets_the_partition_without_a_backlog(cluster, tmp_path):
    house = await House.build(cluster, partitions=2)
    await add_backlog(house, 0, 60_000)
    first, second = [replace(await house.engine(), store=tmp_path / name) for name in "ab"]
    async with at_work(first):
        await until(lambda: first.serving == {0, 1})
        async with at_work(second):
            await until(lambda: not second.is_warming and second.is_ready)
            await until(lambda: (first.serving, second.serving) == ({0}, {1}))
            (group,) = await house.log.groups(house.topics.engine_group)
            assert [member.copies.backlogs for member in group.members] == [{0}, {0}]
