"""Reads a broker's clock, for which Kafka has no request.

A coordinator notes when each transaction began, and tells that to whoever may use its transactional id. So
this module begins a transaction without partitions, asks when it began, and aborts it. That needs no topic
setting and writes to no topic of Tidelog, so it cannot hold a reader back.
"""

from typing import Final

from aiokafka.client import CoordinationType
from aiokafka.errors import InvalidProducerEpoch, LeaderNotAvailableError
from aiokafka.protocol.transaction import AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest

from tidelog.log.kafka.admin import raise_for
from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.kafka.patches.requests import DESCRIBE_TRANSACTIONS
from tidelog_events.instants import Instant

_TIMEOUT_MS: Final = 15_000
_TRIES: Final = 3
"""Brokers report errors for each partition, so they cannot say why this transaction has not begun."""
_RIVAL: Final = "another engine reads the clock with the same transactional id"
"""It is raised as an error that aiokafka knows to be temporary."""


async def read_clock(client: BrokerClient, transactional_id: str) -> Instant | None:
    """The coordinator's time during this call. None if it begins no such transaction. Raises `KafkaError`."""
    for _ in range(_TRIES):
        coordinator = await client.coordinator_lookup(CoordinationType.TRANSACTION, transactional_id)
        # This ends any earlier transaction. So whichever one is open afterwards has begun during this call.
        opened = await client.send(coordinator, InitProducerIdRequest(transactional_id, _TIMEOUT_MS))
        if opened.error_code == InvalidProducerEpoch.errno:
            raise LeaderNotAvailableError(_RIVAL)
        raise_for(opened.error_code, transactional_id)
        producer = transactional_id, opened.producer_id, opened.producer_epoch
        await client.send(coordinator, AddPartitionsToTxnRequest(*producer, []))
        described = await client.send(coordinator, DESCRIBE_TRANSACTIONS([transactional_id]))
        ((code, _, state, _, began_ms, _, epoch, _),) = described.transactions
        raise_for(code, transactional_id)
        if state == "Ongoing":
            await client.send(coordinator, EndTxnRequest(*producer, transaction_result=False))
            return Instant(began_ms * 1_000)
        if epoch != opened.producer_epoch:
            raise LeaderNotAvailableError(_RIVAL)
    return None
