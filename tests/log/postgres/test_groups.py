"""Members that keep copies, on a schema of an earlier release."""

from tests.log.conformance.cluster import poll_members_until

from tidelog.log.port import Copies, TopicSpec


async def test_a_member_announces_its_copies_once_the_schema_is_upgraded(log):
    await log.create_topics([TopicSpec("topic", 2)])
    await log.session.fetch("ALTER FUNCTION tidelog_log.renew_copies RENAME TO not_yet")
    member = await log.join_with_copies("group", "topic", Copies(is_warming=True))
    await poll_members_until(lambda: len(member.assignment) == 2, member)
    assert member.duties is None
    await log.session.fetch("ALTER FUNCTION tidelog_log.not_yet RENAME TO renew_copies")
    member.announce(Copies())
    await poll_members_until(lambda: member.duties is not None, member)
