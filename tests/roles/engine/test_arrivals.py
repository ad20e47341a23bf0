"""Waits count from the arrival of a command in the log, as far as the engine can believe its time."""

import asyncio

import pytest
from tests.core.playing import claim, enqueue, report, success
from tests.log.conformance.cluster import SECONDS, read_to_end
from tests.roles.engine.house import House, on_every_log
from tests.roles.engine.test_shared_log import Broker

from tidelog.log.port import TopicPartition
from tidelog.util.clock import wall_clock
from tidelog_events.identity import partition_of
from tidelog_events.instants import SECOND, parse_instant

DAY = 86_400


class StampingBroker(Broker):
    """Each record keeps the `written_at` that was set when it was first read."""

    def __init__(self):
        super().__init__()
        self.written_at = None
        self._times = {}

    def take(self, *arguments):
        records = super().take(*arguments)
        return [
            each._replace(written_at=self._times.setdefault(each[:3], self.written_at)) for each in records
        ]


async def run(house, job_id, partition=0):
    """Let a worker without a measure run the job. Returns the event of its success."""
    await house.ask(claim("q", "w", command_id="claim"))
    await house.ask(report("w", success(job_id)) | {"command_id": "report"})
    return (await house.transitions(partition))[-1]


async def produce(house, seconds_ahead, command, partition=None):
    """Send a command from a producer whose clock is so far ahead."""
    house.cluster.written_at = house.clock.now // 1_000 + seconds_ahead * 1_000
    await house.send(command, partition=partition)
    await read_to_end(house.log, house.topics.commands, partition or 0)
    house.cluster.written_at = None


@pytest.fixture
async def shared():
    """A log whose records have their producer's time. An engine has served it until a minute ago."""
    house = await House.build(StampingBroker())
    async with house.running():
        await house.ask(enqueue("other/first", command_id="first"))
    house.clock.advance(60)
    return house


@pytest.mark.parametrize(
    ("seconds_ahead", "wait"), [(0, 30), (-DAY, 90), (DAY, 0)], ids=["right", "behind", "ahead"]
)
async def test_a_wait_includes_an_outage_and_never_begins_before_it(shared, seconds_ahead, wait):
    await produce(shared, seconds_ahead, enqueue("q/a", command_id="a"))
    shared.clock.advance(30)
    async with shared.running():
        await shared.reply("a")
    async with shared.running():  # the start of the wait survives a takeover
        assert (await run(shared, "q/a"))["wait_seconds"] == wait


async def test_an_old_time_does_not_make_a_healthy_engine_late(shared):
    async with shared.running():
        await shared.ask(enqueue("other/second", command_id="second"))
        await produce(shared, -DAY, enqueue("q/a", command_id="a"))
        await shared.reply("a")
    assert (await shared.transitions())[-1].get("arrived_at") is None


async def test_the_next_owner_knows_that_the_last_one_was_behind(shared):
    arrived_at = shared.clock.now
    await produce(shared, 0, enqueue("other/second", command_id="second"))
    shared.clock.advance(30)
    async with shared.running():
        await shared.reply("second")
    await produce(shared, -30, enqueue("q/a", command_id="a"))  # as if it had not got as far as this record
    async with shared.running():
        await shared.reply("a")
    assert parse_instant((await shared.transitions())[-1]["arrived_at"]) == arrived_at


async def test_a_forwarded_command_keeps_its_first_arrival():
    house = await House.build(StampingBroker(), 2)
    own = partition_of("q", 2)
    async with house.running():
        elsewhere = next(name for name in "abcdef" if partition_of(name, 2) != own)
        await house.ask(enqueue(f"{elsewhere}/first", command_id="first"))
    await produce(house, 0, enqueue("q/a", command_id="a"), partition=1 - own)
    house.clock.advance(30)
    async with house.running():
        await house.reply("a")
        assert (await run(house, "q/a", own))["wait_seconds"] == 30


@on_every_log
async def test_each_log_tells_when_a_record_has_arrived(house):
    house.clock = wall_clock
    async with house.running():
        await house.ask(enqueue("other/first", command_id="first"))
    before = wall_clock()
    await house.send(enqueue("q/a", command_id="a"))
    after = wall_clock()
    await asyncio.sleep(0.15)  # the outage, which must be longer than what counts as on time
    async with house.running():
        await house.reply("a")
    arrived_at = parse_instant((await house.transitions())[-1]["arrived_at"])
    assert before - SECOND // 1_000 <= arrived_at <= after + SECOND // 1_000


@on_every_log
async def test_a_short_wait_after_a_stall_does_not_prove_that_the_log_was_drained(house):
    reader = await house.log.reader({TopicPartition(house.topics.commands, 0): 0})
    while reader.drained_at < 0:
        await reader.read(max_records=1, timeout=0.01)
    stalled_at = asyncio.get_running_loop().time()
    await asyncio.sleep(0.3)  # the stall, after which a reader's idea of the end is outdated
    assert not await reader.read(max_records=1, timeout=0.001)
    assert reader.drained_at <= stalled_at
    await reader.close()


@on_every_log
async def test_each_reader_tells_when_it_has_waited_at_the_end(house):
    await house.send(enqueue("q/a"), enqueue("q/b"))
    reader = await house.log.reader({TopicPartition(house.topics.commands, 0): 0})
    began = asyncio.get_running_loop().time()
    for _ in range(2):
        assert await reader.read(max_records=1, timeout=SECONDS)
        assert reader.drained_at < began
    while reader.drained_at < began:
        assert not await reader.read(max_records=1, timeout=0.01)
    await reader.close()
