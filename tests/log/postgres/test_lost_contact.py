"""A group member whose network fails in the middle of a rebalance."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from tests.log.conformance.cluster import SECONDS, PostgresCluster, poll_members_until
from tests.providers.proxy import Link

from tidelog.log.address import open_log
from tidelog.log.port import Copies

BOTH = frozenset({0, 1})


@pytest.fixture
async def group(postgres_server, monkeypatch):
    """A member without partitions, its link, and an owner of both partitions that has just been cut off."""
    monkeypatch.setattr("tidelog.log.postgres.member.STATEMENT_SECONDS", SECONDS)
    monkeypatch.setattr("tidelog.log.postgres.member.MEMBER_SECONDS", 5.0)
    monkeypatch.setattr("tidelog.log.postgres.member.HEARTBEAT_SECONDS", 0.5)
    async with AsyncExitStack() as stack:
        stack.push_async_callback((cluster := PostgresCluster(postgres_server)).close)
        topic, log = await cluster.new_topic(2), await cluster.connect()

        async def join(copies):
            link = await stack.enter_async_context(Link.running(log.address))
            own = await stack.enter_async_context(await open_log(link.dsn))
            stack.callback(link.restore)
            return await own.join_with_copies(topic, topic, copies), link

        async def size():
            return sum(len(one.members) for one in await log.groups(topic))

        _, owner_link = await join(Copies(ready=BOTH))
        member, link = await join(Copies())
        owner_link.is_up.clear()
        yield SimpleNamespace(member=member, link=link, size=size)


async def fail_until_all_have_expired(group, statement):
    group.link.fails_at = lambda data: statement in data
    async with asyncio.timeout(SECONDS):
        await group.link.has_failed.wait()
        while await group.size():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("statement", [b"BEGIN", b"COMMIT"])
async def test_a_missing_owner_is_awaited_for_a_while_after_an_outage(group, statement):
    member, link = group.member, group.link
    member.announce(Copies(ready=BOTH))
    await fail_until_all_have_expired(group, statement)
    if statement == b"COMMIT":  # the new assignment arrives after the member has expired
        link.passes_requests.clear()
        link.is_up.set()
        await poll_members_until(lambda: member.assignment, member)
        assert not member.is_in_contact
    link.restore()
    await poll_members_until(lambda: member.assignment and member.is_in_contact, member)
    assert len(member.assignment) == 1
    await poll_members_until(lambda: member.assignment == BOTH, member)


async def test_an_owner_that_had_expired_before_a_slow_rebalance_is_not_awaited(group):
    await fail_until_all_have_expired(group, b"BEGIN")
    group.link.restore()
    async with asyncio.timeout(SECONDS):
        while group.member.assignment != BOTH:
            assert await group.size() <= 1
            await group.member.changed(timeout=0.05)
