"""Kafka may compact the coordinator's topic while `tidelog end-transactions` searches it."""

import struct
from types import SimpleNamespace

import pytest

from tidelog.log.kafka.lost_markers import _last_decision
from tidelog.log.kafka.patches.requests import TRANSACTION_RECORDS
from tidelog.log.port import OpenTransaction, Record, TopicDescription, TopicPartition, TransactionEnd
from tidelog.log.topics import TRANSACTION_STATE

HANGING = OpenTransaction(TopicPartition("links", 0), 7, 10.0, transactional_id="engine", is_hanging=True)
ONGOING, PREPARE_COMMIT, PREPARE_ABORT, COMPLETE_COMMIT, COMPLETE_ABORT = range(1, 6)
STATES = [ONGOING, PREPARE_COMMIT, COMPLETE_COMMIT, ONGOING, PREPARE_ABORT, COMPLETE_ABORT]


def record_of(offset, state):
    topics = [] if state in {COMPLETE_COMMIT, COMPLETE_ABORT} else [("links", [0])]
    value = b"\0\0" + TRANSACTION_RECORDS[0].encode((1, 0, 60_000, state, topics))
    return Record(TRANSACTION_STATE, 0, offset, struct.pack(">hh", 0, 6) + b"engine", value)


class CoordinatorTopic:
    """A commit and then an abort. Compaction leaves only the last record once `compacts_at` has been read."""

    def __init__(self, compacts_at):
        self.records = [record_of(*each) for each in enumerate(STATES)]
        self.compacts_at = compacts_at

    async def describe_topics(self, _names):
        return {TRANSACTION_STATE: TopicDescription(TRANSACTION_STATE, 1, "compact", None)}

    async def start_offset(self, _tp):
        return 0

    async def end_offset(self, _tp):
        return len(STATES)

    async def reader(self, positions, _isolation):
        (position,) = positions.values()

        async def read(**_limits):
            nonlocal position
            record = next(each for each in self.records if each.offset >= position)
            position = record.offset + 1
            if record.offset == self.compacts_at:
                del self.records[:-1]
            return [record]

        async def close(): ...

        return SimpleNamespace(read=read, close=close, position=lambda _tp: position)


@pytest.mark.parametrize(("compacts_at", "end"), [(None, TransactionEnd.ABORTED), (1, None), (2, None)])
async def test_an_earlier_commit_never_stands_in_for_a_compacted_abort(compacts_at, end):
    decision = await _last_decision(CoordinatorTopic(compacts_at), HANGING)
    assert (decision and decision.end) is end
