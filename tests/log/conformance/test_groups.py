"""Consumer groups: assignments, rebalances, and committed offsets."""

from tests.log.conformance.cluster import SECONDS, Cluster, own_id, poll_members_until

from tidelog.log.port import Copies, Log, Member


def covers(partitions: int, *members: Member) -> bool:
    """Whether each partition is assigned to one member, evenly."""
    shares = [member.assignment for member in members]
    sizes = [len(share) for share in shares]
    return (
        frozenset().union(*shares) == frozenset(range(partitions))
        and sum(sizes) == partitions
        and max(sizes) - min(sizes) <= 1
    )


async def test_partitions_are_shared_by_the_members(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(5)
    first = await log.join(own_id("group"), topic)
    assert await first.changed(timeout=SECONDS)
    await poll_members_until(lambda: covers(5, first), first)
    assert not await first.changed(timeout=0)
    other = await cluster.connect()
    second, third = (
        await other.join(own_id("group"), topic),
        await (await cluster.connect()).join(own_id("group"), topic),
    )
    await poll_members_until(lambda: covers(5, first, second, third), first, second, third)

    await other.close()  # closes its members
    await poll_members_until(lambda: covers(5, first, third), first, third)
    await first.close()
    await poll_members_until(lambda: covers(5, third), third)


async def test_a_rebalance_moves_only_the_partitions_that_it_must(cluster: Cluster) -> None:
    topic = await cluster.new_topic(12)
    members: list[Member] = []

    async def count_moves(*, leaving: Member | None = None) -> int:
        """Let a member join or leave, and count the partitions that the others lose."""
        if leaving is not None:
            members.remove(leaving)
        before = {member: member.assignment for member in members}
        if leaving is None:
            members.append(await (await cluster.connect()).join(own_id("sticky"), topic))
        else:
            await leaving.close()
        await poll_members_until(lambda: covers(12, *members), *members)
        return sum(len(share - member.assignment) for member, share in before.items())

    assert [await count_moves() for _ in range(4)] == [0, 6, 4, 3]
    assert await count_moves(leaving=members[0]) == 0
    assert await count_moves() == 3


async def test_a_member_may_have_no_partitions(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(1)
    first = await log.join(own_id("group"), topic)
    await poll_members_until(lambda: covers(1, first), first)
    second = await (await cluster.connect()).join(own_id("group"), topic)
    assert await second.changed(timeout=SECONDS)
    await poll_members_until(lambda: covers(1, first, second), first, second)


async def test_groups_are_independent_for_each_topic(cluster: Cluster, log: Log) -> None:
    one, two = await cluster.new_topic(2), await cluster.new_topic(3)
    members = [
        await log.join(own_id("a"), one),
        await log.join(own_id("b"), one),
        await log.join(own_id("a"), two),
    ]
    for member, partitions in zip(members, (2, 2, 3), strict=True):
        await poll_members_until(
            lambda member=member, partitions=partitions: covers(partitions, member), member
        )
        await member.commit({0: partitions}, timeout=SECONDS)
    assert [await member.committed(0) for member in members] == [2, 2, 3]


async def test_committed_offsets_are_kept_after_members_leave(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2)
    member = await log.join(own_id("group"), topic)
    await poll_members_until(lambda: covers(2, member), member)
    assert await member.committed(0) is None
    await member.commit({}, timeout=SECONDS)
    await member.commit({0: 5, 1: 7}, timeout=SECONDS)
    await member.commit({0: 6}, timeout=SECONDS)
    await log.close()

    follower = await (await cluster.connect()).join(own_id("group"), topic)
    assert [await follower.committed(partition) for partition in (0, 1)] == [6, 7]


async def test_a_commit_for_an_unassigned_partition_is_ignored(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(2)
    first, second = (
        await log.join(own_id("group"), topic),
        await (await cluster.connect()).join(own_id("group"), topic),
    )
    await poll_members_until(lambda: covers(2, first, second), first, second)
    (mine,), (foreign,) = first.assignment, second.assignment

    await first.commit({mine: 3, foreign: 4}, timeout=SECONDS)
    assert await first.committed(mine) == 3
    assert await first.committed(foreign) is None


async def test_a_partition_moves_to_a_member_with_copies_only_when_that_is_ready(
    cluster: Cluster, log: Log
) -> None:
    topic, both = await cluster.new_topic(2), frozenset({0, 1})
    first = await log.join_with_copies(topic, topic, Copies(ready=both))
    await poll_members_until(lambda: first.assignment == both, first)
    second = await (await cluster.connect()).join_with_copies(topic, topic, Copies(is_warming=True))
    await poll_members_until(lambda: second.has_joined, first, second)
    assert (second.assignment, second.duties.incoming | second.duties.standby) == (set(), both)
    second.announce(copies := Copies(ready=frozenset({1})))
    await poll_members_until(lambda: (first.assignment, second.assignment) == ({0}, {1}), first, second)
    (group,) = await log.groups(topic)
    assert {member.copies for member in group.members} == {Copies(ready=both), copies}


async def test_beside_a_member_without_copies_a_member_gets_partitions_when_it_has_warmed(
    cluster: Cluster, log: Log
) -> None:
    topic = await cluster.new_topic(2)
    plain = await log.join(topic, topic)
    await poll_members_until(lambda: len(plain.assignment) == 2, plain)
    warming = await (await cluster.connect()).join_with_copies(topic, topic, Copies(is_warming=True))
    await poll_members_until(lambda: warming.has_joined, plain, warming)
    assert (warming.assignment, warming.duties) == (set(), None)
    warming.announce(Copies())
    await poll_members_until(lambda: len(plain.assignment) == len(warming.assignment) == 1, plain, warming)
