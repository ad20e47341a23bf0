"""What the log deletes for one partition, group or installation, it keeps for all others.

Each partition counts its ids and offsets from the same start, so the bystanders have those that are deleted.
"""

import asyncio

import pytest
from tests.log.conformance.cluster import SECONDS, append, poll_members_until, read_to_end, record, values
from tests.log.postgres.test_order import APPEND_WITH_GAPS

from tidelog.log.port import Cleanup, LogError, TopicSpec
from tidelog.log.postgres.member import remove_members
from tidelog.log.postgres.moving import Forwarded, MovingLog

HOUR = 3_600


async def test_retention_spares_the_rows_and_blocks_of_other_topics(log):
    await log.create_topics([TopicSpec("short", 1, retention_seconds=HOUR), TopicSpec("kept", 1)])
    for count in (1, 9, 1):
        for topic in ("short", "kept"):
            await append(log, *[record(topic, "x")] * count)
            await read_to_end(log, topic)
    await log.clean(ahead=2 * HOUR)
    assert await read_to_end(log, "short") == []
    assert [each.offset for each in await read_to_end(log, "kept")] == [*range(11)]


async def test_repacking_spares_the_spans_of_other_topics(log):
    await log.create_topics([TopicSpec("repacked", 1), TopicSpec("brief", 1, retention_seconds=HOUR)])
    for topic in ("repacked", "brief", "repacked", "brief", "brief"):
        await append(log, record(topic, "x" * 500))
        await read_to_end(log, topic)
    assert await log.clean()
    assert [each.offset for each in await read_to_end(log, "brief")] == [0, 1, 2]


async def test_merging_the_spans_of_a_partition_spares_those_of_another(log):
    await log.create_topics([TopicSpec("events", 2, retention_seconds=HOUR)])  # too short for repacking
    await append(log, record("events", "kept", partition=1))
    await log.session.fetch(APPEND_WITH_GAPS, 1_001)
    await log.clean()
    assert await log.session.fetch("SELECT FROM tidelog_log.progress WHERE merged_to > 0")
    assert [each.offset for each in await read_to_end(log, "events", 0)] == [*range(1_001)]
    assert values(await read_to_end(log, "events", 1)) == ["kept"]


async def test_compaction_spares_other_keys_other_partitions_and_recent_tombstones(log):
    await log.create_topics([TopicSpec("state", 2, Cleanup.COMPACT)])
    await append(log, record("state", "other", key="b"), record("state", "old"), record("state", None))
    await append(log, *(record("state", "kept", partition=1, key=key) for key in ("key", "b", "c")))
    for ahead, left in ((0, ["other", ""]), (2 * HOUR, ["other"])):
        await log.clean(ahead=ahead)
        assert values(await read_to_end(log, "state", 0)) == left
        assert values(await read_to_end(log, "state", 1)) == ["kept"] * 3


async def test_cleaning_spares_the_writers_and_members_that_are_alive(log):
    await log.create_topics([TopicSpec("events", 1)])
    writer, member = await log.writer("engine"), await log.join("group", "events")
    await poll_members_until(lambda: member.assignment, member)
    await log.session.fetch("UPDATE tidelog_log.writers SET used_at = used_at - interval '6 days'")
    await log.session.fetch("SELECT tidelog_log.renew_member(id, 'quiet', 50) FROM tidelog_log.groups")
    await log.clean()
    await writer.append([record("events", "x")], timeout=SECONDS)
    [group] = await log.groups("group")
    assert len(group.members) == 2


async def test_a_member_that_leaves_spares_the_other_members_and_groups(log):
    await log.create_topics([TopicSpec("events", 1)])
    members = [await log.join(name, "events") for name in ("a", "b")]
    await poll_members_until(lambda: all(each.assignment for each in members), *members)
    # These members send no further heartbeat, which would bring back a deleted row.
    await log.session.fetch("SELECT tidelog_log.renew_member(id, name, 50) FROM tidelog_log.groups")
    await members[0].close()
    assert {each.name: len(each.members) for each in await log.groups("")} == {"a": 1, "b": 2}


async def test_removing_a_dead_process_spares_the_members_of_others(log):
    await log.create_topics([TopicSpec("events", 1)])
    await (await log.join("a", "events")).close()
    for member in ("host-1-dead", "host-10-alive"):
        await log.session.fetch("SELECT tidelog_log.renew_member(id, $1, 50) FROM tidelog_log.groups", member)
    await remove_members(log.session, "host-1-")
    assert [member.id for group in await log.groups("") for member in group.members] == ["host-10-alive"]


async def test_the_end_of_a_pause_spares_the_pauses_of_other_moves(log, postgres_dsn):
    await log.create_topics([TopicSpec("commands", 1)])
    async with await MovingLog.open(postgres_dsn) as moving:
        await moving.pause(["resumed", "paused", "moved"], seconds=HOUR)
        await moving.leave(
            "kafka://new:9092",
            ["commands"],
            ["moved"],
            "commands",
            {0: Forwarded(0, 0)},
            seconds=HOUR,
            check=lambda: asyncio.sleep(0),
        )
        await moving.resume(["resumed", "moved"])
    await log.writer("resumed")
    for name in ("paused", "moved"):
        with pytest.raises(LogError, match="move"):
            await log.writer(name)
