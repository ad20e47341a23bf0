"""Fair turns, rates for each key and timed pauses, through the client and a worker."""

import asyncio
from datetime import timedelta

import pytest

from tidelog import App, InvalidCommand, JobContext, NewJob, Snooze
from tidelog.testing import Harness, WorkerSettings

app = App()


@app.job("export")
async def export(seconds: float) -> None:
    await asyncio.sleep(seconds)


@app.job("call-crm")
async def call_crm(ctx: JobContext) -> None:
    if ctx.attempt == 1:
        raise Snooze(delay=60, pause_queue=True)


def started_after(h, job_id):
    """The seconds from the enqueue of a job to its last start."""
    enqueued, *later = h.history(job_id)
    return ([step.at for step in later if step.TYPE == "leased"][-1] - enqueued.at) / 1_000_000


@pytest.mark.parametrize(("fair", "waited"), [(False, 6), (True, 0)])
@pytest.mark.parametrize("key", ["big", None], ids=["of another key", "without a key"])
async def test_many_jobs_make_a_small_tenant_wait_only_without_fair_turns(key, fair, waited):
    async with Harness(app, worker=WorkerSettings(concurrency=10)) as h:
        await h.client.set_fairness("default", fair)
        start = h.now
        await h.enqueue_many(NewJob(export.job(1), concurrency_key=key) for _ in range(60))
        small = await h.enqueue(export.job(1), concurrency_key="small")
        await h.run_until_idle()
        assert started_after(h, small) == pytest.approx(waited, abs=0.5)
        assert h.now - start < timedelta(seconds=7.5)  # no slot was idle


async def test_each_key_has_its_own_rate():
    async with Harness(app) as h:
        await h.client.set_rate_limit("default", 1, per=timedelta(minutes=1), per_key=True)
        ids = await h.enqueue_many(NewJob(export.job(0), concurrency_key=key) for key in "aaab")
        await h.run_until_idle()
        assert [started_after(h, job_id) for job_id in ids] == [0, 60, 120, 0]


async def test_a_timed_pause_ends_by_itself():
    async with Harness(app) as h:
        with pytest.raises(InvalidCommand, match="more than 0"):
            await h.pause("default", duration=-1)
        await h.pause("default", duration=timedelta(minutes=5))
        job_id = await h.enqueue(export.job(0))
        await h.run_until_idle()
        assert started_after(h, job_id) == 300


async def test_a_snooze_pauses_the_queue_for_all_jobs():
    async with Harness(app) as h:
        ids = [await h.enqueue(call_crm.job()), await h.enqueue(export.job(0), delay=1)]
        await h.run_until_idle()
        assert [started_after(h, job_id) for job_id in ids] == [60, 60]
