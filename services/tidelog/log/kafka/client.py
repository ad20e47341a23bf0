"""All that Tidelog changes in aiokafka. It applies to its own producers and consumers only."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from traceback import walk_tb
from typing import Final, TypeAlias

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.client import AIOKafkaClient
from aiokafka.cluster import ClusterMetadata
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import ConcurrentTransactions, KafkaError
from aiokafka.protocol.api import Request, Response
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.protocol.transaction import AddPartitionsToTxnRequest

_UNREACHABLE_SECONDS: Final = 0.2
_MARKER_SECONDS: Final = 0.001
_CANCEL_SECONDS: Final = 1.0


class BrokerClient(AIOKafkaClient):  # type: ignore[misc] # aiokafka ships no types
    """aiokafka's network client, which each producer and consumer has inside, with these differences:

    - A metadata request does not create topics. aiokafka allows it, and brokers then create a topic that was
      deleted with one partition and a retention of a week.
    - A transaction starts without delay. For some milliseconds after a commit, brokers answer the next
      transaction with CONCURRENT_TRANSACTIONS. aiokafka retries after 20 ms, which it has no option for.
    - After a failed connection attempt it waits. aiokafka has one retry interval for busy and for unreachable
      brokers, and a writer needs a short one.
    - It leaves no connection open if it is cancelled or closed while connecting.
    """

    is_closed = False

    async def bootstrap(self) -> None:
        """Ask one of the bootstrap servers for the brokers. Raises `KafkaError`."""
        try:
            await super().bootstrap()
        except BaseException as error:
            for frame, _ in walk_tb(error.__traceback__):  # aiokafka has the connection in a local variable
                if connection := frame.f_locals.get("bootstrap_conn"):
                    connection.close()
            raise

    async def ready(self, node_id: int, **options: int) -> bool:
        """Connect to a broker, if there is no connection yet."""
        is_ready: bool = await super().ready(node_id, **options)
        if not is_ready and not self.is_closed:
            await asyncio.sleep(_UNREACHABLE_SECONDS)
        return is_ready

    async def send(self, node_id: int, request: Request, **options: int) -> Response:
        """Send a request and return the response. Raises `KafkaError`."""
        response = await super().send(node_id, request, **options)
        while isinstance(request, AddPartitionsToTxnRequest) and _is_concurrent(response):
            await asyncio.sleep(_MARKER_SECONDS)
            response = await super().send(node_id, request, **options)
        return response

    async def close(self) -> None:
        """Close all connections."""
        self.is_closed = True
        await super().close()

    async def _get_conn(self, node_id: int, **options: int) -> AIOKafkaConnection | None:
        connection = None if self.is_closed else await super()._get_conn(node_id, **options)
        if connection is not None and self.is_closed:  # `close` was called while connecting
            await connection.close()
            return None
        return connection

    async def _metadata_update(self, cluster: ClusterMetadata, topics: Collection[str] | None) -> bool:
        brokers = cluster.brokers()
        if not topics or not brokers:  # a request for all topics creates none
            updated: bool = await super()._metadata_update(cluster, topics)
            return updated
        request = MetadataRequest(list(topics), allow_auto_topic_creation=False)
        for broker in brokers:
            try:
                metadata = await self.send(broker.nodeId, request)
            except KafkaError:
                continue
            if metadata.brokers:  # a broker that has just started may not know itself yet
                cluster.update_metadata(metadata)
            return bool(metadata.brokers)
        cluster.failed_update(None)
        return False


def _is_concurrent(response: Response) -> bool:
    return any(code == ConcurrentTransactions.errno for _, errors in response.errors for _, code in errors)


Client: TypeAlias = AIOKafkaProducer | AIOKafkaConsumer | BrokerClient


def use_broker_client(client: Client) -> None:
    """Make a new producer or consumer use `BrokerClient`. aiokafka has no parameter for that."""
    if isinstance(client, AIOKafkaProducer):
        client.client.__class__ = BrokerClient
    elif isinstance(client, AIOKafkaConsumer):
        client._client.__class__ = BrokerClient  # noqa: SLF001 - consumers have no public name for it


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
        await asyncio.wait(tasks, timeout=_CANCEL_SECONDS)
    for part in parts:
        if isinstance(part, BrokerClient):
            await part.close()


def retrieve_errors(producer: AIOKafkaProducer) -> None:
    """Mark the errors of a closed producer as seen.

    When a writer is fenced, aiokafka stores the error in futures that nobody awaits. asyncio would log each
    one with a traceback.
    """
    manager, accumulator = producer._txn_manager, producer._message_accumulator  # noqa: SLF001 - as said above
    futures: list[asyncio.Future[None] | None] = [manager.wait_for_transaction_end()]
    futures += [batch._drain_waiter for batches in accumulator._batches.values() for batch in batches]  # noqa: SLF001
    for future in futures:
        if future is not None and future.done() and not future.cancelled():
            future.exception()
