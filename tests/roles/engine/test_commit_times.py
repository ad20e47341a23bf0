"""A command that nobody awaits shares a later transaction, and a pause waits for extra jobs."""

import time
from dataclasses import replace

import orjson
import pytest
from tests.core.playing import claim, enqueue, pause, report, success
from tests.log.conformance.cluster import SECONDS
from tests.roles.engine.house import FAST_PROCESSOR, House
from tests.roles.engine.test_pipeline import HeldLog

from tidelog.log.command_headers import CAN_WAIT
from tidelog.log.port import NewRecord


class CountingLog(HeldLog):
    """Notes the types of the events in each transaction, and when it began. It holds no append."""

    def __init__(self, log, house):
        super().__init__(log, house)
        self._on_append, self._events = self._note, house.topics.transitions
        self.transactions, self.began_at = [], []

    def _note(self, records):
        if types := [orjson.loads(each.value)["type"] for each in records if each.topic == self._events]:
            self.transactions.append(types)
            self.began_at.append(time.monotonic())


@pytest.fixture
async def log(house):
    return CountingLog(await house.cluster.connect(), house)


@pytest.fixture
def long_linger(monkeypatch):
    monkeypatch.setattr("tidelog.roles.engine.commit_batch._LINGER_SECONDS", 10 * SECONDS)


async def send_ahead(house: House, command) -> None:
    record = house.record_of(command)
    await house.append(NewRecord(record.topic, record.partition, record.key, record.value, (CAN_WAIT,)))


async def lease(house: House, *job_ids: str, **fields) -> None:
    await house.send(*map(enqueue, job_ids))
    await house.ask(claim("q", "w", command_id="claim", **fields))


def step(name):
    return {"type": "record_step", "job_id": "q/a", "worker_id": "w", "attempt": 1, "name": name, "value": 1}


async def test_a_command_that_can_wait_is_committed_after_50_ms_without_further_input(house, log):
    async with house.running(log, processor_settings=replace(FAST_PROCESSOR, idle_seconds=10 * SECONDS)):
        await lease(house, "q/a")
        sent_at = time.monotonic()
        await send_ahead(house, step("one"))
        await house.until_step("step_recorded q/a")
    assert 0.05 <= log.began_at[-1] - sent_at < 0.5


async def test_a_stream_of_such_commands_does_not_put_off_their_commit(house, log):
    async with house.running(log):
        await lease(house, "q/a")
        before = len(log.transactions)
        for number in range(900):
            await send_ahead(house, step(f"s{number}"))
            await log.until_decided(3 + number)
            if len(log.transactions) > before:
                break
        assert 0 < len(log.transactions[before]) < 50


@pytest.mark.usefixtures("long_linger")
async def test_such_commands_share_the_transaction_of_the_next_awaited_one(house, log):
    async with house.running(log):
        await lease(house, "q/a")
        before = len(log.transactions)
        for number in range(3):
            await send_ahead(house, step(f"s{number}"))
            await log.until_decided(3 + number)
        await house.ask(enqueue("q/b", command_id="b"))
        assert log.transactions[before:] == [["step_recorded"] * 3 + ["enqueued"]]


@pytest.mark.usefixtures("long_linger")
@pytest.mark.parametrize(
    "waiting",
    [claim("q", "other", wait_seconds=60), {"type": "watch_job", "job_id": "q/a"}],
    ids=["a worker that gets the child", "a client that waits for the result"],
)
async def test_a_success_is_committed_at_once_if_somebody_else_is_told(house, log, waiting):
    async with house.running(log):
        await lease(house, "q/a")
        await house.ask(enqueue("q/child", parents=["q/a"], command_id="child"))
        await house.append(house.record_of({**waiting, "command_id": "waiting"}))
        await house.ask(enqueue("other/a", command_id="other"))
        await send_ahead(house, report("w", success("q/a")))
        await house.until_step("succeeded q/a")


@pytest.mark.usefixtures("long_linger")
async def test_a_stream_of_such_commands_is_not_read_one_by_one(house, log, monkeypatch):
    monkeypatch.setattr("tidelog.roles.engine.processor._STREAM_SECONDS", 0.3)
    async with house.running(log):
        await lease(house, "q/a")
        for number in range(5):
            sent_at = time.monotonic()
            await send_ahead(house, step(f"s{number}"))
            await log.until_decided(3 + number)
        await house.ask(enqueue("q/b", command_id="b"))
    assert log.transactions[-1] == ["step_recorded"] * 5 + ["enqueued"]
    assert log.began_at[-1] - sent_at >= 0.3


@pytest.mark.usefixtures("long_linger")
async def test_a_stopping_engine_leaves_no_such_command_behind(house, log):
    async with house.running(log):
        await lease(house, "q/a")
        await send_ahead(house, step("one"))
        await log.until_decided(3)
    async with house.running():
        await house.ask(enqueue("q/b", command_id="b"))
    assert (await house.steps())[2:] == ["step_recorded q/a", "enqueued q/b"]


@pytest.mark.parametrize(
    "command",
    [
        pause("q"),
        {"type": "set_concurrency_limit", "queue": "q", "limit": 1},
        {"type": "set_key_limit", "queue": "q", "limit": 1},
        {"type": "set_rate_limit", "queue": "q", "limit": 1, "window_seconds": 60},
    ],
    ids=lambda command: command["type"],
)
async def test_a_pause_or_a_limit_is_committed_only_when_no_extra_job_can_start(house, log, command):
    async with house.running(log):
        await lease(house, "q/a", "q/b", max_jobs=1, prefetch=1, start_within=0.5)
        house.clock.advance(0.2)
        sent_at = time.monotonic()
        assert (await house.ask({**command, "command_id": "change"}))["result"] == "Ok"
    assert log.began_at[-1] - sent_at >= 0.29


async def test_a_pause_is_not_held_for_the_extra_jobs_of_another_queue(house, log):
    async with house.running(log):
        await lease(house, "q/a", "q/b", max_jobs=1, prefetch=1, start_within=1)
        sent_at = time.monotonic()
        await house.ask(pause("other", command_id="pause"))
    assert log.began_at[-1] - sent_at < 0.9


async def test_the_next_engine_holds_a_pause_too(house, log):
    async with house.running():
        await lease(house, "q/a", "q/b", max_jobs=1, prefetch=1, start_within=0.3)
    async with house.running(log):
        sent_at = time.monotonic()
        await house.ask(pause("q", command_id="pause"))
    assert log.began_at[-1] - sent_at >= 0.29
