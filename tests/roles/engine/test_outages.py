"""Engines that lose contact with their log, all together or one alone."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
from tests.at_work import at_work
from tests.log.conformance.cluster import SECONDS, KafkaCluster
from tests.providers.proxy import Link
from tests.providers.waiting import until
from tests.roles.engine.house import FAST, House

from tidelog.log.address import open_log
from tidelog.log.postgres.member import MEMBER_SECONDS

on_real_logs = pytest.mark.parametrize("cluster", ["postgres", "kafka"], indirect=True)


class Site:
    """Engines on six partitions, each with a link and a disk of its own."""

    def __init__(self, house, stack, folder):
        self.house, self.stack, self.folder = house, stack, folder
        self.engines, self.links = [], []

    async def start(self, count, *, is_direct=False):
        for number in range(count):
            link = await self.stack.enter_async_context(Link.running(self.house.log.address))
            log = await self.stack.enter_async_context(
                await open_log(self.house.log.address if is_direct else link.dsn)
            )
            engine = await self.house.engine(log, settings=replace(FAST, copy_interval=15))
            engine.store = self.folder / str(number)
            await self.stack.enter_async_context(at_work(engine))
            self.stack.callback(link.is_up.set)
            self.engines.append(engine)
            self.links.append(link)
            await until(lambda: self.engines[-1].is_ready and not self.engines[-1].is_warming)
        await until(lambda: list(map(len, self.shares())) == [6 // count] * count)

    def shares(self):
        return [engine.serving for engine in self.engines]

    async def until_members(self, condition):
        async with asyncio.timeout(SECONDS):
            while True:
                groups = await self.house.log.groups(self.house.topics.engine_group)
                members = [member for group in groups for member in group.members]
                if all(group.is_stable or not group.members for group in groups) and condition(members):
                    return members
                await asyncio.sleep(0.05)

    async def outage(self):
        """Cut all links until the group has no member."""
        for link in self.links:
            link.is_up.clear()
        await self.until_members(lambda members: not members)

    async def forget(self):
        """Do what a crash or a failover of Postgres does to the groups."""
        await self.house.log.session.fetch(
            "TRUNCATE tidelog_log.members, tidelog_log.heartbeats", timeout=SECONDS
        )


@pytest.fixture
async def site(cluster, tmp_path):
    async with AsyncExitStack() as stack:
        yield Site(await House.build(cluster, partitions=6), stack, tmp_path)


@pytest.mark.parametrize(
    ("cluster", "is_forgotten"),
    [("postgres", False), ("postgres", True), ("kafka", False)],
    indirect=["cluster"],
)
async def test_after_an_outage_each_engine_has_its_own_partitions_again(site, is_forgotten):
    await site.start(3)
    before, served = site.shares(), [set(), set(), set()]

    def is_as_before():
        for seen, share in zip(served, site.shares(), strict=True):
            seen |= share
        return site.shares() == before

    await site.outage()
    if is_forgotten:
        await site.forget()
    site.links[0].is_up.set()
    first = await site.until_members(lambda members: any(member.partitions for member in members))
    assert {len(member.partitions) for member in first} == {2}
    for link in site.links:
        link.is_up.set()
    await site.until_members(lambda members: [len(member.partitions) for member in members] == [2] * 3)
    await until(lambda: all(engine.is_at_work for engine in site.engines) & is_as_before())
    assert served == before


@pytest.mark.long
@pytest.mark.parametrize("cluster", ["postgres"], indirect=True)
async def test_the_engines_are_awaited_again_after_a_second_outage(site):
    await site.start(3)
    for link in site.links[1:]:
        link.is_up.clear()
    for outage, seconds in ((site.forget, 0), (site.outage, MEMBER_SECONDS + 1)):
        await asyncio.gather(outage(), asyncio.sleep(seconds))  # the second one outlasts a session
        site.links[0].is_up.set()
        await site.until_members(lambda members: sum(len(member.partitions) for member in members) == 6)
        (group,) = await site.house.log.groups(site.house.topics.engine_group)
        assert [len(member.partitions) for member in group.members] == [2] * 3


@pytest.mark.long
@on_real_logs
async def test_an_engine_that_does_not_return_from_an_outage_is_replaced(site):
    await site.start(2)
    await site.outage()
    site.links[0].is_up.set()
    await until(lambda: len(site.engines[0].serving) == 6)


@on_real_logs
async def test_an_engine_that_is_cut_off_takes_nothing_over_until_the_group_answers(site, caplog):
    await site.start(2)
    (stayed, cut_off), link = site.engines, site.links[1]
    before = cut_off.counters.takeovers
    link.is_up.clear()
    await until(lambda: len(stayed.serving) == 6 and not cut_off.serving)
    await until(lambda: cut_off.counters.takeovers > before or "its consumer group again" in caplog.text)
    assert cut_off.counters.takeovers == before
    link.is_up.set()
    await until(lambda: list(map(len, site.shares())) == [3, 3])


@pytest.mark.long
async def test_no_partition_moves_when_the_broker_is_restarted(own_kafka, tmp_path):
    async with AsyncExitStack() as stack:
        stack.push_async_callback((cluster := KafkaCluster(own_kafka.address)).close)
        site = Site(await House.build(cluster, partitions=6), stack, tmp_path)
        await site.start(3, is_direct=True)
        before = site.shares()
        await asyncio.to_thread(own_kafka.kill)
        await until(lambda: not any(site.shares()))
        await asyncio.to_thread(own_kafka.start)
        await until(lambda: sum(map(len, site.shares())) == 6)
        assert site.shares() == before
