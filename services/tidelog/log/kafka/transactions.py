"""Finds the transactions that stay open, and asks the brokers whose they are (KIP-664).

Finding one needs only `Describe` on its topic, and no shared clock: a transaction was open all the while if
the last stable offset is still below the high watermark of some seconds ago. The brokers tell its producer
only with `Read` on the topic, and its transactional id and its start only with `Describe` on that id.
"""

import asyncio
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple

from aiokafka.errors import KafkaError

from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.kafka.patches.requests import DESCRIBE_PRODUCERS, DESCRIBE_TRANSACTIONS, LIST_TRANSACTIONS
from tidelog.log.kafka.reader import KafkaOffsets
from tidelog.log.port import Isolation, OpenTransaction, TopicPartition
from tidelog.util.clock import gather

_POLL_SECONDS: Final = 0.02
_DESCRIBE_SECONDS: Final = 3.0


class ProducerState(NamedTuple):
    """What the leader of a partition knows of a producer, as DescribeProducers tells it."""

    id: int
    epoch: int
    sequence: int
    timestamp: int
    coordinator_epoch: int
    open_offset: int


async def find_open(
    offsets: KafkaOffsets, tps: Collection[TopicPartition], seconds: float
) -> list[OpenTransaction]:
    """As `Log.open_transactions`, without the producers."""
    ends = await offsets.ends(tps, Isolation.UNCOMMITTED)
    began = time.monotonic()
    while True:
        waited = time.monotonic() - began
        stable = await offsets.ends(ends, Isolation.COMMITTED)
        ends = {tp: end for tp, end in ends.items() if stable[tp] < end}
        if not ends or waited >= seconds:
            return [OpenTransaction(tp, stable[tp], waited) for tp in sorted(ends)]
        await asyncio.sleep(min(_POLL_SECONDS + waited / 2, seconds - waited))


async def with_producer(client: BrokerClient, found: OpenTransaction) -> OpenTransaction:
    """Add what the brokers tell. They may lack these requests, refuse them, or be silent."""
    with suppress(KafkaError, NotImplementedError, TimeoutError):
        async with asyncio.timeout(_DESCRIBE_SECONDS):
            await client.add_topic(found.tp.topic)
            if client.cluster.leader_for_partition(found.tp) is None:  # only the first to add a topic waits
                await client.force_metadata_update()
            producer = await producer_at(client, found)
            if producer is None:
                return found
            found = found._replace(producer_id=producer.id)
            ids = [producer.id]
            brokers = [broker.nodeId for broker in client.cluster.brokers()]
            lists = await gather(client.send(broker, LIST_TRANSACTIONS([], ids)) for broker in brokers)
            for coordinator, listed in zip(brokers, lists, strict=True):
                for name, *_ in listed.transactions:
                    found = found._replace(transactional_id=name)
                    described = await client.send(coordinator, DESCRIBE_TRANSACTIONS([name]))
                    ((code, _, state, _, began_ms, _, _, topics),) = described.transactions
                    if not code and found.tp.partition not in dict(topics).get(found.tp.topic, ()):
                        # The coordinator will write no marker here, unless it has just done so.
                        found = found._replace(is_hanging=await producer_at(client, found) == producer)
                    elif state == "Ongoing":
                        found = found._replace(seconds=max(found.seconds, time.time() - began_ms / 1_000))
    return found


async def producer_at(client: BrokerClient, found: OpenTransaction) -> ProducerState | None:
    """The producer of a transaction, if that is still open and the broker tells."""
    request = DESCRIBE_PRODUCERS([(found.tp.topic, [found.tp.partition])])
    response = await client.send(client.cluster.leader_for_partition(found.tp), request)
    ((_, ((*_, producers),)),) = response.topics
    states = (ProducerState(*each) for each in producers)
    return next((state for state in states if state.open_offset == found.offset), None)
