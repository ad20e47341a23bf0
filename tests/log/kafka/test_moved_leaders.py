"""A partition gets another leader while the former one keeps running, as after each restart of a broker."""

import asyncio
import time

import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import NotLeaderForPartitionError
from aiokafka.protocol.fetch import FetchRequest
from tests.log.conformance.cluster import SECONDS, append, next_values, read_to_end, record, values
from tests.providers.kafka_cluster import SIZE

from tidelog.log.address import open_log
from tidelog.log.port import TopicPartition, TopicSpec


@pytest.mark.long
async def test_a_reader_follows_a_partition_back_to_its_restarted_broker(three_brokers, monkeypatch):
    asked, send = {}, AIOKafkaConnection.send

    def sending(connection, request, **options):
        if isinstance(request, FetchRequest):
            address = f"{connection.host}:{connection.port}"
            asked.update({number: address for _, parts in request.topics for number, *_ in parts})
        return send(connection, request, **options)

    async def exchange(text):
        for tp, reader in readers.items():
            await producer.append([record(tp.topic, text, partition=tp.partition)], timeout=SECONDS)
            assert await next_values(reader) == [text]

    monkeypatch.setattr(AIOKafkaConnection, "send", sending)
    async with await open_log(f"kafka://{three_brokers.address}") as log:
        await log.create_topics([TopicSpec("moving", SIZE)])
        producer = await log.producer()
        await asyncio.to_thread(three_brokers.brokers[0].shut_down)
        await three_brokers.until_replaced(0)
        partitions = [TopicPartition("moving", number) for number in range(SIZE)]
        readers = {tp: await log.reader({tp: 0}) for tp in partitions}
        await exchange("before")
        assert three_brokers.brokers[0].address not in asked.values()

        await asyncio.to_thread(three_brokers.brokers[0].start)
        await three_brokers.until_whole()
        await exchange("after")
        assert set(asked.values()) == {broker.address for broker in three_brokers.brokers}


async def test_a_reader_pauses_while_the_new_leader_is_not_ready(cluster, log, monkeypatch):
    refused_at, send = [], AIOKafkaConnection.send

    async def sending(connection, request, **options):
        response = await send(connection, request, **options)
        if isinstance(request, FetchRequest) and len(refused_at) < 10:
            refused_at.append(time.monotonic())
            ((_, partitions),) = response.topics
            partitions[0] = (0, NotLeaderForPartitionError.errno, *partitions[0][2:-1], b"")
        return response

    await append(log, record(topic := await cluster.new_topic(), "one"))
    monkeypatch.setattr(AIOKafkaConnection, "send", sending)
    assert values(await read_to_end(log, topic)) == ["one"]
    assert refused_at[9] - refused_at[0] > 0.4
