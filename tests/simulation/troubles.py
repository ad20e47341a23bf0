"""The troubles of `test_bad_days.py`. Each is an async function of a `Day`."""

import asyncio
from functools import partial

from tests.simulation import faults

from tidelog import NewJob, Snooze
from tidelog.roles.worker.announcement import Announcement
from tidelog_events.identity import partition_of
from tidelog_events.limits import Limits

_VICTIM = "worker-0"
_ENGINE = "engine-0"
_CALM_SECONDS = 3.0
"""A trouble that is an event begins after this time, when jobs are running."""


async def nothing(_day):
    pass


async def _fail():
    raise OSError("No space left on device")


async def _snooze():
    raise Snooze(delay=2)


async def failing_worker(day):
    day.defects[_VICTIM] = _fail


async def all_workers_failing(day):
    day.defects = dict.fromkeys(day.workers, _fail)


async def snoozing_worker(day):
    day.defects[_VICTIM] = _snooze


async def slow_worker(day):
    day.defects[_VICTIM] = partial(asyncio.sleep, 20)


async def aborted_rollout(day):
    """A release allows one job at a time. Its only worker is killed, and nobody reports that."""
    await asyncio.sleep(_CALM_SECONDS)
    [queue] = day.queues
    release = Announcement.of(None, {}, {queue: Limits(limit=1)})
    [command] = release.with_content(
        release.command("canary", partition_of(queue, day.setup.partitions), [queue])
    )
    await day.client.execute(command)


async def worker_death(day):
    await asyncio.sleep(_CALM_SECONDS)
    day.kill(_VICTIM, 1.0)


async def crash_loop(day):
    """All workers die five times in 15 s, as after a bad release."""
    for _ in range(5):
        await asyncio.sleep(_CALM_SECONDS)
        for host in day.workers:
            day.kill(host, 1.0)


async def poison_job(day):
    await asyncio.sleep(_CALM_SECONDS)
    await day.client.send(NewJob("poison", {}, queue=day.queues[0]))


async def stall(day):
    """The engine stands still for 4 s, during which the idle workers renew their watches."""
    await asyncio.sleep(8)
    day.processes[_ENGINE].freeze(day.scheduler.now + 4)


async def engine_restart(day):
    await asyncio.sleep(_CALM_SECONDS)
    day.stop(_ENGINE)


async def engine_death(day):
    """Its successor has to wait for the session timeout of 10 s."""
    await asyncio.sleep(_CALM_SECONDS)
    day.kill(_ENGINE, 1.0)


async def flood(day):
    """A plain producer puts the engine 200 s behind, which is more than three leases."""
    await asyncio.sleep(_CALM_SECONDS)
    faults.flood(day, 200)


async def absent_engine(day):
    await asyncio.sleep(_CALM_SECONDS)
    faults.kill_engines(day, 200)


async def absent_projector(day):
    day.tables.has_projector = False
    await asyncio.sleep(3_600)
    day.tables.has_projector = True


async def deploy(day):
    """The workers are stopped and replaced, one after the other."""
    for host in day.workers:
        await asyncio.sleep(_CALM_SECONDS)
        day.stop(host)


async def stop_behind_a_flood(day):
    """The workers are replaced while their claims wait in the log, behind 200 s of other commands."""
    await flood(day)
    await asyncio.sleep(30)
    for host in day.workers:
        day.stop(host)
