"""Crashes and freezes are those of real processes."""

import asyncio
import gc
from random import Random

import pytest
from tests.simulation.scheduler import Fuse, Host, Process, Scheduler


def times_of_work(steps, blow):
    """When a process that suffers a fault after some steps passes its three sleeps and its `finally`."""
    scheduler, times = Scheduler(Random(0)), []  # noqa: S311 - not for cryptography
    process = Process(scheduler, Host("host"))

    async def work():
        try:
            for _ in range(3):
                await asyncio.sleep(1)
                times.append(round(scheduler.now))
        finally:
            times.append("finally")

    process.host.fuses.append(Fuse(steps, lambda: blow(process)))
    process.loop.create_task(work())
    scheduler.run(scheduler.outside.loop.create_task(asyncio.sleep(3_600)).done)
    gc.collect(0)
    return times.copy()


@pytest.mark.parametrize(("steps", "times"), [(1, []), (3, [1]), (6, [1, 2]), (7, [1, 2, 3, "finally"])])
def test_a_crashed_process_runs_nothing_more(steps, times):
    assert times_of_work(steps, lambda process: setattr(process, "is_alive", False)) == times


def test_a_frozen_process_continues_later():
    assert times_of_work(3, lambda process: process.freeze(600)) == [1, 600, 601, "finally"]
