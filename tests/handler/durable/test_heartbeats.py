"""Heartbeats carry the notes of the steps that are running."""

import asyncio

from tidelog import App, StrictContext
from tidelog.testing import Harness, WorkerSettings


async def test_heartbeats_with_the_notes_of_many_wide_jobs_fit_into_records():
    app = App()

    @app.job("work")
    async def work(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.step(f"{number:0188}", asyncio.sleep, 25) for number in range(35)))

    async with Harness(app, worker=WorkerSettings(concurrency=80)) as h:
        await h.enqueue_many(work.job() for _ in range(80))
        await h.advance(21)
        sizes = [len(line) for line in h.script() if '"heartbeat"' in str(line)]
        assert max(sizes) < 512 * 1024 < sum(sizes)
