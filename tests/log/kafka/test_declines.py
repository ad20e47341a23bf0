"""A member of a consumer group that declines partitions."""

from uuid import uuid4

from tests.providers.waiting import until

from tidelog.log.kafka.assignor import StickyAssignor
from tidelog.log.kafka.log import KafkaLog
from tidelog.log.port import TopicSpec


async def test_a_change_during_a_rebalance_is_not_lost(kafka, monkeypatch) -> None:
    name, metadata = f"declines-{uuid4().hex}", StickyAssignor.metadata

    def join_and_change(assignor: StickyAssignor, topics):
        sent = metadata(assignor, topics)
        if assignor.declined == {3}:
            bad.decline(frozenset())
        return sent

    monkeypatch.setattr(StickyAssignor, "metadata", join_and_change)
    async with await KafkaLog.open(kafka.address) as log:
        await log.create_topics([TopicSpec(name, 4)])
        good, bad = await log.join(name, name), await log.join(name, name)
        await until(lambda: len(good.assignment) == len(bad.assignment) == 2)
        bad.decline(frozenset(range(4)))
        await until(lambda: len(good.assignment) == 4)
        bad.decline(frozenset({3}))
        await until(lambda: len(good.assignment) == len(bad.assignment) == 2)
