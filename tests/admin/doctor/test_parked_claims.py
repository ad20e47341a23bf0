"""Parked claims have no commit, so `doctor` must tell them from commands that an engine has not read."""

import pytest
from tests.log.memory import MemoryLog, MemoryStore

from tidelog.inspection.parked import are_parked
from tidelog.log.port import NewRecord, TopicPartition
from tidelog.log.topics import Topics
from tidelog_events.instants import SECOND, Instant


@pytest.mark.parametrize(
    ("claims", "expected"),
    [([(10, 15), (1, 2)], True), ([(10, 15), (3, 2)], False), ([(16, 15), (1, 2)], False), ([(1, 0)], False)],
    ids=["a watch and a long poll", "an overdue long poll", "an overdue watch", "no wait"],
)
async def test_each_claim_is_parked_for_its_own_wait(claims, expected) -> None:
    now, topics = 1_000.0, Topics()
    async with MemoryLog(MemoryStore(clock=lambda: now)) as log:
        await log.create_topics(topics.specs(1, 1))
        producer = await log.producer()
        for age, wait in claims:
            now, claim = 1_000.0 - age, b'{"type":"claim","wait_seconds":%d}' % wait
            await producer.append([NewRecord(topics.commands, 0, b"q", claim)], timeout=5)
        commands = TopicPartition(topics.commands, 0)
        assert await are_parked(log, commands, 0, len(claims), Instant(1_000 * SECOND)) is expected
