"""`newest_records` finds the last record of a partition, even if there are gaps after it."""

from tests.log.conformance.cluster import SECONDS, Cluster, append, own_id, record, values

from tidelog.log.port import Cleanup, Log, TopicPartition
from tidelog.log.tail import newest_records


async def test_partitions_without_records_are_left_out(cluster: Cluster, log: Log) -> None:
    expired = await cluster.new_topic(1, retention_seconds=1)
    await append(log, record(expired, "gone"))
    await cluster.expire(expired)
    topic = await cluster.new_topic(3)
    long, empty, short = [TopicPartition(topic, partition) for partition in range(3)]
    await append(log, *(record(topic, str(number)) for number in range(100)))
    await append(log, record(topic, "only", partition=2))
    found = await newest_records(log, [TopicPartition(expired, 0), long, empty, short], timeout=SECONDS)
    assert {tp: values([newest]) for tp, newest in found.items()} == {long: ["99"], short: ["only"]}


async def test_a_record_before_transaction_markers(cluster: Cluster, log: Log) -> None:
    topic = await cluster.new_topic(1, Cleanup.COMPACT)
    tp = TopicPartition(topic, 0)
    writer = await log.writer(own_id("tail"))
    for number in range(3):
        await writer.append(
            [record(topic, f"p{number}", key="position"), record(topic, "v", key=f"k{number}")],
            timeout=SECONDS,
        )
    newest = await newest_records(log, [tp], timeout=SECONDS)
    of_key = await newest_records(log, [tp], timeout=SECONDS, key=b"k0")
    position = await newest_records(log, [tp], timeout=SECONDS, key=b"position")
    assert [newest[tp].key, of_key[tp].key, position[tp].value] == [b"k2", b"k0", b"p2"]
    assert await newest_records(log, [tp], timeout=SECONDS, key=b"none") == {}
