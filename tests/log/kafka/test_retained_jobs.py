"""Two engines take over partitions with many retained jobs. `make takeover` runs it with 300,000."""

import asyncio
import os

import orjson
from bench.retained import write_ended_jobs
from tests.log.conformance.cluster import read_to_end
from tests.log.kafka.engine_process import engine_process, queues_for

from tidelog.client.client import Client
from tidelog.client.errors import ReplyTimeout
from tidelog.log.port import Log
from tidelog.log.topics import Topics

_JOBS = int(os.environ.get("TIDELOG_TEST_RETAINED_JOBS", "10000"))
_PARTITIONS = 2
_QUEUES = queues_for(_PARTITIONS)
_BOUND = 30.0 + _JOBS / 2_000
"""Seconds until both partitions are served, on a busy machine."""


async def test_engines_keep_their_partitions_while_they_restore_many_jobs(
    kafka_address: str, log: Log, topics: Topics
) -> None:
    await log.create_topics(topics.specs(_PARTITIONS, 1))
    for queue in _QUEUES:
        await write_ended_jobs(log, topics, queue, _JOBS // _PARTITIONS)
    async with (
        engine_process(kafka_address, topics),
        engine_process(kafka_address, topics),
        Client.open(log, topics) as client,
    ):
        async with asyncio.timeout(_BOUND):
            for queue in _QUEUES:
                while True:
                    try:
                        await client.pause_queue(queue, timeout=5)
                        break
                    except ReplyTimeout:
                        continue
        for _ in range(10):
            for queue in _QUEUES:
                await client.pause_queue(queue, timeout=10)
    replies = [orjson.loads(record.value or b"")["type"] for record in await read_to_end(log, topics.replies)]
    # Each partition may move once, when the second engine joins.
    assert replies.count("hello") <= 2 * _PARTITIONS
