"""The doctor names the wrong clocks of other hosts."""

import time

import pytest
from tests.admin.doctor.local import problems
from tests.at_work import at_work
from tests.core.playing import enqueue
from tests.roles.engine.conftest import cluster, house  # noqa: F401

from tidelog import App, Client
from tidelog.admin.doctor.engines import check_clocks
from tidelog.admin.doctor.findings import CheckContext
from tidelog.log.address import open_log
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.roles.worker.worker import Worker
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND

# ruff: noqa: F811  the fixtures are imported


async def complaints(house, clock=wall_clock):
    context = CheckContext(house.log, house.topics, house.partitions, clock=clock)
    return [finding.message for finding in problems(await check_clocks(context))]


@pytest.mark.parametrize("cluster", ["postgres", "kafka"], indirect=True)
async def test_an_engine_is_named_until_its_clock_is_corrected(house):
    async with house.running():
        await house.ask(enqueue("q/earlier", command_id="0"))
    error = 9_000 * SECOND
    house.clock = lambda: wall_clock() + error
    async with house.running():
        [message] = await complaints(house)
        assert message.startswith("the engine's clock of partition 0 is up to 2 h")
        error = 0
        await house.ask(enqueue("q/a", command_id="1"))
        assert await complaints(house) == []


@pytest.mark.parametrize("cluster", ["postgres", "kafka"], indirect=True)
@pytest.mark.parametrize(("error", "words"), [(600, "ahead of"), (-600, "behind")])
async def test_a_worker_is_named_for_some_minutes(house, monkeypatch, error, words):
    app, real = App(), time.time_ns

    @app.job("work")
    async def work() -> None:
        pass

    house.clock = lambda: real() // 1_000
    monkeypatch.setattr(time, "time_ns", lambda: real() + error * 10**9)
    async with house.running(), Client.open(house.log, house.topics) as client:
        await client.enqueue("work", key="a")
        worker = Worker(
            registry=app.registry,
            open_log=lambda: open_log(house.log.address),
            topics=house.topics,
            settings=WorkerSettings(queues=("default",)),
            client=client,
        )
        async with at_work(worker):
            await house.until_step("succeeded default/a")
    [message] = await complaints(house, house.clock)
    assert message.startswith(f"the clock of the worker {worker.worker_id} is")
    assert message.endswith(f"{words} its engine")
    assert await complaints(house, lambda: house.clock() + 600 * SECOND) == []
