"""A producer and a consumer group that know nothing of Tidelog but the names of two topics."""

import json
from collections.abc import Mapping

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer


async def produce(options: Mapping[str, object], topic: str, key: bytes, value: bytes) -> None:
    """Write a command. `options` say how to reach the brokers."""
    async with AIOKafkaProducer(**options, enable_idempotence=True) as producer:
        await producer.send_and_wait(topic, value, key=key)


async def consume(options: Mapping[str, object], topic: str, group: str, succeeded: list[str]) -> None:
    """Add the id of each job that succeeds to a list, until cancelled."""
    async with AIOKafkaConsumer(
        topic, **options, group_id=group, isolation_level="read_committed", auto_offset_reset="earliest"
    ) as consumer:
        async for record in consumer:
            event = json.loads(record.value)
            if event["type"] == "succeeded":
                succeeded.append(event["job_id"])
