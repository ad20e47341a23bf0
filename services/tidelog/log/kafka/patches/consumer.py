"""What Tidelog changes in aiokafka's consumer."""

import asyncio
from contextlib import suppress
from typing import Final

from aiokafka import AIOKafkaConsumer
from aiokafka.consumer.fetcher import FetchResult, PartitionRecords
from aiokafka.errors import KafkaError
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.structs import ConsumerRecord, TopicPartition

from tidelog.log.kafka.patches.lifecycle import broker_client
from tidelog.log.kafka.patches.retries import check_group_response, error_code

_VERSION: Final = 10
_REFUSED_SECONDS: Final = 0.05
"""While a leader changes, aiokafka would repeat a refused fetch without any pause."""


class _LeaderFetchRequest(FetchRequest):  # type: ignore[misc] # aiokafka ships no types
    def prepare(self, versions: dict[int, tuple[int, int]]) -> RequestStruct:
        lowest, highest = versions.get(self.API_KEY, (0, 0))
        if lowest <= _VERSION <= highest:
            versions = {self.API_KEY: (lowest, _VERSION)}
        return super().prepare(versions)


def fetch_from_leaders(consumer: AIOKafkaConsumer) -> None:
    """Make a consumer that has no partitions yet fetch only from leaders.

    From version 11 of the request on, a follower answers too (KIP-392). aiokafka names no epoch in it, so a
    consumer would stay with a former leader until its metadata expires. That broker answers late, and can
    take the newest offset for out of range.
    """
    client = broker_client(consumer)
    send = client.send

    async def send_to_leader(node_id: int, request: Request, **options: int) -> Response:
        if not isinstance(request, FetchRequest):
            return await send(node_id, request, **options)
        request.__class__ = _LeaderFetchRequest
        response = await send(node_id, request, **options)
        if error_code(response):
            client.force_metadata_update()  # aiokafka does so after only two of the errors
            if not any(records for _, parts in response.topics for *_, records in parts):
                await asyncio.sleep(_REFUSED_SECONDS)
        return response

    client.send = send_to_leader  # type: ignore[method-assign] # Faust has no BrokerClient


def heed_group_refusals(consumer: AIOKafkaConsumer) -> None:
    """Make a consumer repeat a request that its coordinator refuses temporarily, and fail otherwise."""
    client = broker_client(consumer)
    send = client.send

    async def send_and_check(node_id: int, request: Request, **options: int) -> Response:
        response = await send(node_id, request, **options)
        check_group_response(response, consumer._group_id)
        return response

    client.send = send_and_check  # type: ignore[method-assign] # Faust has no BrokerClient


def fetch_after_metadata(consumer: AIOKafkaConsumer) -> None:
    """Make a consumer turn to a new leader at once, and not after its `consumer_timeout_ms`.

    The same holds for a broker whose fetch has just ended. If two end within a turn of the event loop,
    aiokafka takes the second one for still running.
    """
    fetcher = consumer._fetcher

    def wake(_: object) -> None:
        fetcher._notify(fetcher._wait_consume_future)

    class InFlight(set[object]):
        def discard(self, broker: object) -> None:
            super().discard(broker)
            wake(broker)

    fetcher._in_flight = InFlight(fetcher._in_flight)
    broker_client(consumer).cluster.add_listener(wake)


def take_fetched(
    consumer: AIOKafkaConsumer, partition: TopicPartition, max_records: int, max_bytes: int
) -> tuple[list[ConsumerRecord], int]:
    """Decode fetched records until one of the limits is reached. Returns them with their size.

    aiokafka's `getmany` has no limit in bytes, and gzip can make a fetch a thousand times smaller.

    Raises:
        KafkaError: the fetch has failed. The consumer repeats it.
    """
    fetcher = consumer._fetcher
    fetched = fetcher._records
    if partition not in fetched:
        return [], 0
    result, records, size = fetched[partition], [], 0
    has_failed = not isinstance(result, FetchResult)
    if not has_failed and result.check_assignment(partition):
        for count, record in enumerate(result._partition_records, 1):
            records.append(record)
            size += record.serialized_key_size + record.serialized_value_size
            for name, value in record.headers:
                size += len(name) + len(value or b"")
            if count == max_records or size >= max_bytes:
                result._update_position()
                return records, size
        result._update_position()
    del fetched[partition]
    fetcher._notify(fetcher._wait_consume_future)  # starts the next fetch
    if has_failed:
        result.check_raise()
    return records, size


def rejoin_group(consumer: AIOKafkaConsumer) -> None:
    """Start a rebalance. aiokafka's public way is a new subscription, which drops the assignment at once."""
    consumer._coordinator.request_rejoin()


def restart_group_tasks(consumer: AIOKafkaConsumer) -> None:
    """Resume the heartbeats and the lookup of offsets. aiokafka would repeat their last error forever."""
    coordinator = consumer._coordinator
    if coordinator._heartbeat_task and coordinator._heartbeat_task.done():
        coordinator.request_rejoin()
    elif coordinator._commit_refresh_task and coordinator._commit_refresh_task.done():
        coordinator.start_commit_offsets_refresh_task(consumer._subscription.subscription.assignment)


def _skip_empty_control_batches() -> None:
    """Skip a transaction marker that compaction has emptied, as Kafka's own client does (KAFKA-7467).

    aiokafka raises an error there, so the partition could never be read. This is the only change that also
    applies to the application's own consumers, since aiokafka offers no way to change one alone.
    """
    contains_abort_marker = PartitionRecords._contains_abort_marker

    def replacement(records: PartitionRecords, batch: object) -> bool:
        with suppress(KafkaError):
            return bool(contains_abort_marker(records, batch))
        return False

    PartitionRecords._contains_abort_marker = replacement


_skip_empty_control_batches()
