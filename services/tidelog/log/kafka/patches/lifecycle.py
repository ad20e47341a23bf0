"""Puts a `BrokerClient` into a producer or consumer, finds it there, and ends it."""

import asyncio
from typing import TypeAlias

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from tidelog.log.kafka.patches.client import CANCEL_SECONDS, BrokerClient

Client: TypeAlias = AIOKafkaProducer | AIOKafkaConsumer | BrokerClient


def broker_client(client: Client) -> BrokerClient:
    """The network client within a producer or consumer."""
    if isinstance(client, BrokerClient):
        return client
    # Consumers have no public name for it.
    inner: BrokerClient = client.client if isinstance(client, AIOKafkaProducer) else client._client
    return inner


def use_broker_client(client: Client) -> None:
    """Make a new producer or consumer use `BrokerClient`. aiokafka has no parameter for that."""
    if not isinstance(client, BrokerClient):
        inner = broker_client(client)
        inner.__class__ = BrokerClient
        inner.add_own_state()


async def cancel_tasks(client: Client) -> None:
    """Cancel the tasks of a client that did not stop, and close its connections.

    Without it, aiokafka's tasks retry for as long as the process runs.
    """
    parts = [
        part
        for part in vars(client).values()
        if isinstance(part, BrokerClient) or type(part).__module__.startswith("aiokafka.")
    ]
    tasks = [
        task
        for task in asyncio.all_tasks()
        for frame in task.get_stack(limit=1)
        if any(frame.f_locals.get("self") is part for part in parts)
    ]
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=CANCEL_SECONDS)
    for part in parts:
        if isinstance(part, BrokerClient):
            await part.close()
