"""Group members whose network fails in the middle of a rebalance."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest
from tests.log.conformance.cluster import SECONDS, poll_members_until
from tests.log.kafka.refuser import Api, Code
from tests.providers.proxy import Link

from tidelog.log.kafka.log import KafkaLog
from tidelog.log.kafka.options import SESSION_SECONDS, KafkaOptions
from tidelog.log.port import Copies, LogError

BOTH = frozenset({0, 1})
READY = Copies(ready=BOTH)
NEWS = Copies(ready=BOTH, large=BOTH)
"""Announcing these copies starts a rebalance that moves nothing."""


def request_of(api):
    """A test for whether bytes contain a request of this kind. They may contain several requests."""

    def is_in(data):
        return bool(data) and (
            int.from_bytes(data[4:6]) == api or is_in(data[4 + int.from_bytes(data[:4]) :])
        )

    return is_in


class Group:
    """Members on a topic with two partitions, each with a link of its own."""

    def __init__(self, log, name, stack):
        self.log, self.name, self.stack = log, name, stack

    async def join(self, fails_at=None, **options):
        link = await self.stack.enter_async_context(Link.running(self.log.address))
        link.fails_at = request_of(fails_at)
        log = await KafkaLog.open(link.dsn.removeprefix("kafka://"), KafkaOptions(**options))
        self.stack.push_async_callback(log.close)
        self.stack.callback(link.restore)
        return await log.join_with_copies(self.name, self.name, READY), link

    async def pair(self):
        """The leader of two members, its link, and the link of the other."""
        leader, link = await self.join()
        await poll_members_until(lambda: leader.assignment == BOTH, leader)
        other, other_link = await self.join()
        await poll_members_until(lambda: len(leader.assignment) == len(other.assignment) == 1, leader, other)
        return leader, link, other_link

    async def until_at_most(self, members):
        async with asyncio.timeout(SECONDS):
            while sum(len(one.members) for one in await self.log.groups(self.name)) > members:  # noqa: ASYNC110
                await asyncio.sleep(0.05)


@pytest.fixture
async def group(cluster, log):
    async with AsyncExitStack() as stack:
        yield Group(log, await cluster.new_topic(2), stack)


async def commit(member):
    with suppress(LogError):
        await member.commit(dict.fromkeys(BOTH, 0), timeout=SECONDS)


@pytest.mark.parametrize(
    ("api", "is_delivered", "members_left"),
    [
        (Api.JOIN_GROUP, True, 1),  # a session does not expire while the member waits for others
        (Api.SYNC_GROUP, True, 0),
        pytest.param(Api.JOIN_GROUP, True, 0, marks=pytest.mark.long),
        pytest.param(Api.JOIN_GROUP, False, 0, marks=pytest.mark.long),
        pytest.param(Api.SYNC_GROUP, False, 0, marks=pytest.mark.long),
    ],
)
async def test_a_missing_owner_is_awaited_for_a_while_after_an_outage(group, api, is_delivered, members_left):
    member, link, other_link = await group.pair()
    before = member.assignment
    link.fails_at, link.is_delivered = request_of(api), is_delivered
    member.announce(NEWS)
    await asyncio.wait_for(link.has_failed.wait(), SECONDS)
    other_link.is_up.clear()
    committing = asyncio.create_task(commit(member))  # its refusal comes before that of any heartbeat
    await asyncio.sleep(SESSION_SECONDS + 2)  # the length of the outage
    await group.until_at_most(members_left)
    link.is_up.set()
    await poll_members_until(lambda: member.duties.is_alone, member)
    assert member.assignment == before
    await poll_members_until(lambda: member.assignment == BOTH, member)
    await committing


async def test_a_long_wait_for_a_vanished_member_is_no_outage(group):
    member, _, other_link = await group.pair()
    other_link.fails_at = request_of(Api.HEARTBEAT)
    member.announce(NEWS)
    await poll_members_until(lambda: member.duties.is_alone, member)
    assert member.assignment == BOTH
    assert member.is_in_contact


async def test_an_assignment_that_arrives_after_the_session_is_no_contact(group):
    member, link = await group.join(fails_at=Api.SYNC_GROUP, session_seconds=3)
    async with asyncio.timeout(SECONDS):
        await link.has_failed.wait()
        while not await group.log.groups(group.name):  # noqa: ASYNC110  a new group is listed a moment later
            await asyncio.sleep(0.05)
    await group.until_at_most(0)
    link.passes_requests.clear()
    link.is_up.set()
    await poll_members_until(lambda: member.assignment == BOTH, member)
    assert not member.is_in_contact
    link.passes_requests.set()
    await poll_members_until(lambda: member.is_in_contact, member)


async def test_a_heartbeat_that_is_answered_after_the_session_is_no_contact(group):
    member, link = await group.join(session_seconds=3)
    await poll_members_until(lambda: member.is_in_contact, member)
    link.fails_at = request_of(Api.HEARTBEAT)
    await asyncio.wait_for(link.has_failed.wait(), SECONDS)
    await group.until_at_most(0)
    link.has_failed.clear()
    link.is_up.set()
    await asyncio.wait_for(link.has_failed.wait(), SECONDS)  # the next heartbeat follows the late response
    assert not member.is_in_contact
    link.restore()
    await poll_members_until(lambda: member.is_in_contact, member)


async def test_a_commit_that_is_refused_to_an_unknown_member_ends_the_contact(group, refuser):
    member, link = await group.join()
    await poll_members_until(lambda: member.is_in_contact, member)
    link.fails_at = request_of(Api.HEARTBEAT)
    await asyncio.wait_for(link.has_failed.wait(), SECONDS)
    refuser.refuse(Api.OFFSET_COMMIT, Code.UNKNOWN_MEMBER_ID, group=group.name)
    await commit(member)
    assert not member.is_in_contact
