"""Reading a broker's clock."""

import asyncio

import pytest
from tests.log.kafka.refuser import Api, Code

from tidelog.log.port import Isolation, TopicPartition
from tidelog.util.clock import wall_clock


async def assert_reads_the_time(log, transactional_id):
    """The broker runs on this host."""
    before = wall_clock() // 1_000 * 1_000
    assert before <= await log.server_time(transactional_id) <= wall_clock()


async def test_each_reading_is_new_and_writes_to_no_topic(log, topics):
    await log.create_topics(topics.specs(1, 1))
    for _ in range(3):
        await assert_reads_the_time(log, topics.clock_transactional_id(0))
    for spec in topics.specs():
        assert await log.end_offset(TopicPartition(spec.name, 0), Isolation.UNCOMMITTED) == 0


async def test_two_engines_read_for_the_same_partition(cluster, topics):
    logs = [await cluster.connect() for _ in range(2)]
    for _ in range(10):
        await asyncio.gather(*(assert_reads_the_time(log, topics.clock_transactional_id(0)) for log in logs))


@pytest.mark.parametrize("api", [Api.FIND_COORDINATOR, Api.INIT_PRODUCER_ID, Api.ADD_PARTITIONS])
async def test_a_reading_is_repeated_after_a_temporary_error(log, topics, refuser, api):
    refuser.refuse(api, Code.COORDINATOR_NOT_AVAILABLE)
    await assert_reads_the_time(log, topics.clock_transactional_id(0))


@pytest.mark.parametrize(
    ("api", "code", "cause"),
    [
        (Api.INIT_PRODUCER_ID, Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "denied access"),
        (Api.INIT_PRODUCER_ID, Code.UNKNOWN_SERVER_ERROR, "UnknownError"),
        (Api.ADD_PARTITIONS, Code.INVALID_TXN_STATE, "does not tell"),
    ],
)
async def test_a_broker_that_keeps_refusing_gives_no_time(log, topics, refuser, caplog, api, code, cause):
    refuser.refuse(api, code, times=100)
    assert await log.server_time(topics.clock_transactional_id(0)) is None
    assert cause in caplog.text
