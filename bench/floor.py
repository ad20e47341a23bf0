"""The least that a job's hop costs on Kafka: a command, and a reply in one transaction, without Tidelog."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final
from uuid import uuid4

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from rich.console import Console

from tidelog.log.address import open_log
from tidelog.log.port import TopicSpec

_VALUE: Final = os.urandom(150).hex().encode()
_WARM_UP_ECHOES: Final = 2_000
"""The broker of the tests has only Java's quick compiler, which takes a method after some hundred calls."""
_WARM_UP_CLIENTS: Final = 4


@asynccontextmanager
async def plain_echo(address: str) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Yields a function that sends a command, answers in three topics as an engine does, and reads that."""
    commands, *outputs = names = [f"bench-floor-{uuid4().hex[:12]}" for _ in range(4)]
    async with await open_log(address) as log:
        await log.create_topics([TopicSpec(name, 1) for name in names])
    servers = address.removeprefix("kafka://")
    client = AIOKafkaProducer(bootstrap_servers=servers, enable_idempotence=True)
    # By default it pauses for 100 ms whenever the broker has not quite finished the transaction before.
    writer = AIOKafkaProducer(bootstrap_servers=servers, transactional_id=commands, retry_backoff_ms=1)
    inputs, replies = (
        AIOKafkaConsumer(
            bootstrap_servers=servers, isolation_level="read_committed", auto_offset_reset="earliest"
        )
        for _ in range(2)
    )

    async def answer() -> None:
        await inputs.getone()
        async with writer.transaction():
            for topic in outputs:
                await writer.send(topic, _VALUE, b"key", partition=0)

    async def echo() -> None:
        await asyncio.gather(client.send_and_wait(commands, _VALUE, b"key", 0), answer(), replies.getone())

    async with AsyncExitStack() as stack:
        for each in (client, writer, inputs, replies):
            await stack.enter_async_context(each)
        inputs.assign([TopicPartition(commands, 0)])
        replies.assign([TopicPartition(outputs[-1], 0)])
        yield echo


async def warm(address: str) -> None:
    """Let a new broker compile its code. Otherwise its compiler takes much of the measured CPU time."""

    async def repeat() -> None:
        async with plain_echo(address) as echo:
            for _ in range(_WARM_UP_ECHOES // _WARM_UP_CLIENTS):
                await echo()

    with Console(stderr=True).status("warming the broker"):
        await asyncio.gather(*(repeat() for _ in range(_WARM_UP_CLIENTS)))
