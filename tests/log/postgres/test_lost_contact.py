"""A group member whose network fails in the middle of a rebalance."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest
from tests.log.conformance.cluster import SECONDS, PostgresCluster, until
from tests.providers.proxy import Link

from tidelog.log.address import open_log
from tidelog.log.port import Copies

BOTH = frozenset({0, 1})


@pytest.mark.parametrize("statement", [b"BEGIN", b"COMMIT"])
async def test_a_missing_owner_is_awaited_for_a_while_after_an_outage(
    postgres_server, statement, monkeypatch
):
    monkeypatch.setattr("tidelog.log.postgres.member.MEMBER_SECONDS", 5.0)  # before a statement times out
    monkeypatch.setattr("tidelog.log.postgres.member.HEARTBEAT_SECONDS", 0.5)
    async with AsyncExitStack() as stack:
        stack.push_async_callback((cluster := PostgresCluster(postgres_server)).close)
        topic, log = await cluster.new_topic(2), await cluster.connect()

        async def join(copies):
            link = await stack.enter_async_context(Link.running(log.address))
            own = await stack.enter_async_context(await open_log(link.dsn))
            stack.callback(link.restore)
            return await own.join_with_copies(topic, topic, copies), link

        _, owner_link = await join(Copies(ready=BOTH))
        member, link = await join(Copies())
        owner_link.is_up.clear()
        link.fails_at = lambda data: statement in data
        member.announce(Copies(ready=BOTH))
        async with asyncio.timeout(SECONDS):
            await link.has_failed.wait()
            while any(group.members for group in await log.groups(topic)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        if statement == b"COMMIT":  # the new assignment arrives after the member has expired
            link.passes_requests.clear()
            link.is_up.set()
            await until(lambda: member.assignment, member)
            assert not member.is_in_contact
        link.restore()
        await until(lambda: member.assignment and member.is_in_contact, member)
        assert len(member.assignment) == 1
        await until(lambda: member.assignment == BOTH, member)
