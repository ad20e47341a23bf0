"""A client warns if replies prove that its clock disagrees with an engine's."""

import asyncio
import time

import pytest
from tests.log.conformance.cluster import read_count
from tests.roles.engine.conftest import cluster, house  # noqa: F401
from tests.roles.engine.house import on_every_log

from tidelog import Client, NewJob
from tidelog.log.port import TopicPartition
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND

# ruff: noqa: F811  the fixtures are imported

WARNING = "`delay` and `expires_in` are wrong"


@on_every_log
@pytest.mark.parametrize(("error", "words", "jobs"), [(600, "ahead of", 1), (-600, "behind", 3)])
async def test_a_wrong_clock_is_named_once(house, caplog, monkeypatch, error, words, jobs):
    real = time.time_ns
    house.clock = lambda: real() // 1_000
    async with house.running(), Client.open(house.log, house.topics) as client:
        await client.enqueue("any")
        assert WARNING not in caplog.text
        monkeypatch.setattr(time, "time_ns", lambda: real() + error * 10**9)
        for _ in range(2):
            await client.enqueue_many([NewJob("any") for _ in range(jobs)])
    assert caplog.text.count(WARNING) == 1
    assert f"{words} the time of partition 0" in caplog.text


async def test_a_command_that_waits_in_the_log_for_an_hour_causes_no_warning(house, caplog, monkeypatch):
    house.clock, real = wall_clock, time.time_ns
    async with Client.open(house.log, house.topics) as client:
        enqueue = asyncio.create_task(client.enqueue("any"))
        await read_count(await house.log.reader({TopicPartition(house.topics.commands, 0): 0}), 1)
        monkeypatch.setattr(time, "time_ns", lambda: real() + 3_600 * SECOND * 1_000)
        async with house.running():
            await enqueue
    assert WARNING not in caplog.text
