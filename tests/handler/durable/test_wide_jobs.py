"""A job with many children lingers in its worker, instead of being replayed for each of them."""

import asyncio

import pytest
from tests.handler.durable.shop import JOB, let_workers_linger

from tidelog import StrictContext
from tidelog.handler.durable.step_records import StepRecords
from tidelog.roles.worker.runner.step_host import WorkerStepHost
from tidelog.testing import WorkerSettings

WIDTH = 100
ENOUGH_SLOTS = WorkerSettings(concurrency=2 * WIDTH)


@pytest.fixture
def commands(monkeypatch):
    """Lets the harness linger as a worker does, and collects the names of all records. A poll repeats one."""
    record, poll, names = WorkerStepHost.record, WorkerStepHost.poll, []

    def collect(host, name, steps, follows=None):
        names.extend(step.known.name for step in steps)
        return record(host, name, steps, follows)

    let_workers_linger(monkeypatch)
    monkeypatch.setattr(WorkerStepHost, "record", collect)
    monkeypatch.setattr(WorkerStepHost, "poll", lambda *args: names.append(names[0]) or poll(*args))
    return names


def wide(shop, first, gap, *, with_steps=True):
    """A handler whose children end in reverse order, `gap` seconds apart. It returns the order it saw."""

    async def handler(ctx: StrictContext):
        order = []

        async def branch(n):
            order.append(int(await ctx.call(f"call-{n}", shop.child.job(str(n), first + n * gap))))
            if with_steps:
                await ctx.step(f"step-{n}", shop.do, f"step-{n}")

        await ctx.gather(*map(branch, reversed(range(WIDTH))))
        return order

    return handler


@pytest.mark.parametrize("with_steps", [False, True])
async def test_children_that_end_in_quick_succession_share_one_attempt(shop, commands, with_steps):
    job = await shop.run(wide(shop, 1, 0.01, with_steps=with_steps), worker=ENOUGH_SLOTS)
    assert (job.output_value, job.attempt) == (list(range(WIDTH)), 2)
    assert len(shop.effects) == len(set(commands)) == WIDTH * (1 + with_steps)
    assert len(commands) - len(set(commands)) < WIDTH / 2


async def test_a_job_frees_its_slot_after_one_poll_without_news(shop, commands):
    h = await shop.start(wide(shop, 60, 0), worker=WorkerSettings(concurrency=1))
    await h.advance(0.1)
    assert (h.job(JOB).state, len(commands)) == ("Scheduled", WIDTH + 1)


@pytest.mark.usefixtures("commands")
async def test_lingering_does_not_use_up_the_timeout_of_the_job(shop):
    job = await shop.run(wide(shop, 1, 0.015), timeout=1.2, worker=ENOUGH_SLOTS)
    assert job.state == "Succeeded"
    assert [event.TYPE for event in shop.h.history(JOB)].count("returned") == job.attempt - 1


@pytest.mark.usefixtures("commands")
async def test_a_sleep_wins_against_children_that_end_just_after_it(shop):
    async def handler(ctx: StrictContext):
        children = wide(shop, 0.015, 0, with_steps=False)
        return await ctx.race("first", children=children(ctx), late=ctx.sleep("late", 0.01))

    assert (await shop.run(handler, worker=ENOUGH_SLOTS)).output_value == ["late", None]


@pytest.mark.usefixtures("commands")
@pytest.mark.parametrize("limit", [None, 2])
async def test_a_slow_poll_neither_decides_a_race_nor_times_the_job_out(shop, monkeypatch, limit):
    poll = StepRecords.poll

    async def slow_poll(*args):
        await asyncio.sleep(10)
        return await poll(*args)

    async def handler(ctx: StrictContext):
        children = wide(shop, 3, 0, with_steps=False)
        return await ctx.race("first", children=children(ctx), late=ctx.sleep("late", 1))

    monkeypatch.setattr(StepRecords, "poll", slow_poll)
    job = await shop.run(handler, timeout=limit, worker=ENOUGH_SLOTS)
    assert (job.output_value, job.attempt, job.returned) == (["late", None], 2, 1)


@pytest.mark.usefixtures("commands")
async def test_a_lingering_job_can_be_cancelled(shop):
    h = await shop.start(wide(shop, 60, 0), worker=ENOUGH_SLOTS)
    assert h.job(JOB).state == "Leased"
    await h.cancel(JOB)
    assert ((await shop.finish()).state, shop.effects) == ("Cancelled", [])


async def test_a_harness_finishes_a_wide_job_without_letting_time_pass(shop):
    h = await shop.start(wide(shop, 0, 0), worker=ENOUGH_SLOTS)
    assert h.job(JOB).state == "Succeeded"
