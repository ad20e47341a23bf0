"""Transactions while the broker crashes and restarts."""

import asyncio
from collections import Counter

import pytest
from tests.log.conformance.cluster import SECONDS, KafkaCluster, read_to_end, record, values
from tests.providers.kafka_broker import Broker

from tidelog.log.port import Cleanup, Log, LogUnavailable, OutcomeUnknown, Writer

_TRANSACTIONS = 200
_KILL_AT = 100
_BOUND = 60.0
_GONE_SECONDS = 10.0
"""Longer than the adapter's own bounds for an append and for closing."""


class Journal:
    """Appends numbered transactions to three partitions, and remembers the outcome of each."""

    def __init__(self, log: Log, events: str, state: str) -> None:
        self._log = log
        self._events = events
        self._state = state
        self._progress = asyncio.Condition()
        self.acknowledged: list[str] = []
        self.unknown: list[str] = []

    async def run(self) -> None:
        writer = await self._open()
        for number in range(_TRANSACTIONS):
            name = str(number)
            batch = [
                record(self._events, name),
                record(self._events, name, partition=1),
                record(self._events, name, partition=1),
                record(self._state, name, key=name),
            ]
            try:
                await writer.append(batch, timeout=3)
            except OutcomeUnknown, LogUnavailable:
                self.unknown.append(name)
                await writer.close()
                writer = await self._open()
            else:
                self.acknowledged.append(name)
            async with self._progress:
                self._progress.notify_all()

    async def until(self, acknowledged: int) -> None:
        async with self._progress:
            await self._progress.wait_for(lambda: len(self.acknowledged) >= acknowledged)

    async def _open(self) -> Writer:
        while True:
            try:
                return await self._log.writer(self._events)
            except LogUnavailable:
                continue


@pytest.mark.long
async def test_a_crash_of_the_broker_loses_and_repeats_no_transactions(
    shaky_cluster: KafkaCluster, own_kafka: Broker
) -> None:
    events, state = await shaky_cluster.new_topic(2), await shaky_cluster.new_topic(1, Cleanup.COMPACT)
    journal = Journal(await shaky_cluster.connect(), events, state)
    async with asyncio.timeout(_BOUND):
        idle_log, topic = await shaky_cluster.connect(), await shaky_cluster.new_topic()
        idle_writer = await idle_log.writer(topic)
        await idle_writer.append([record(topic, "before")], timeout=SECONDS)
        running = asyncio.create_task(journal.run())
        await journal.until(_KILL_AT)
        await asyncio.to_thread(own_kafka.kill)
        async with asyncio.timeout(_GONE_SECONDS):
            with pytest.raises((OutcomeUnknown, LogUnavailable)):
                await idle_writer.append([record(topic, "unknown")], timeout=0.5)
            await idle_log.close()
        await asyncio.to_thread(own_kafka.start)
        await running

    auditor = await shaky_cluster.connect()
    one, twice, changelog = [
        values(await read_to_end(auditor, *where)) for where in ((events, 0), (events, 1), (state, 0))
    ]
    assert one == changelog
    assert twice == [name for name in one for _ in range(2)]
    assert max(Counter(one).values()) == 1
    assert set(journal.acknowledged) <= set(one) <= set(journal.acknowledged) | set(journal.unknown)
    assert len(journal.acknowledged) + len(journal.unknown) == _TRANSACTIONS
    assert one == sorted(one, key=int)
