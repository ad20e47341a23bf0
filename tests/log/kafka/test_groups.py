"""Group members whose caller's event loop is busy or hangs."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from errno import EMFILE

import pytest
from tests.log.conformance.cluster import SECONDS, KafkaCluster, poll_members_until

from tidelog.log.kafka.log import KafkaLog
from tidelog.log.port import GroupMember, Log, LogUnavailable, Member

_LONGER_THAN_A_SESSION = 7.0


async def members(log: Log, group: str) -> tuple[GroupMember, ...]:
    return tuple(member for found in await log.groups(group) for member in found.members)


async def joined(cluster: KafkaCluster, log: Log) -> tuple[str, Member]:
    """A group with the name of its topic, and its only member."""
    topic = await cluster.new_topic(2)
    member = await log.join(topic, topic)
    await poll_members_until(lambda: member.assignment == {0, 1}, member)
    return topic, member


async def test_a_member_that_cannot_get_an_event_loop_says_so(
    cluster: KafkaCluster, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await cluster.new_topic(1)

    def fail() -> None:
        raise OSError(EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "new_event_loop", fail)
        async with asyncio.timeout(SECONDS):
            with pytest.raises(LogUnavailable, match="Too many open files"):
                await log.join(topic, topic)


async def test_a_member_whose_caller_is_busy_keeps_its_partitions(cluster: KafkaCluster, log: Log) -> None:
    group, _ = await joined(cluster, log)
    before = await members(log, group)
    time.sleep(_LONGER_THAN_A_SESSION)  # noqa: ASYNC251  a long decision, or a large state that is restored
    assert await members(log, group) == before  # a member that had to join again would have another id


async def test_a_member_whose_caller_hangs_leaves_and_joins_again(
    kafka_address: str, cluster: KafkaCluster, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidelog.log.kafka.member._HUNG_SECONDS", 1.0)
    group, _ = await joined(cluster, log)

    async def until_left() -> None:
        other = await KafkaLog.open(kafka_address)
        async with asyncio.timeout(SECONDS):
            while await members(other, group):  # noqa: ASYNC110  the group tells nobody
                await asyncio.sleep(0.1)
        await other.close()

    with ThreadPoolExecutor() as other_thread:
        other_thread.submit(asyncio.run, until_left()).result()  # and this loop hangs until then
    async with asyncio.timeout(SECONDS):
        while not await members(log, group):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
