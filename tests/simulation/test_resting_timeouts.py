"""A job's timeout rests while the job only waits for an absent engine, and at no other time."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest
from tests.simulation import bad_days, faults
from tests.simulation.bad_days import Backlog, Day, Harm, Scene, Site
from tests.simulation.jobs import NEVER
from tests.simulation.other_process import other_process

from tidelog import App, JobContext, Retry, Step, StrictContext

JOBS = 4
TIMEOUT = 30
AWAY_SECONDS = 200


async def absent_engine(day):
    await asyncio.sleep(2)
    faults.kill_engines(day, AWAY_SECONDS)


async def child() -> None:
    pass


async def steps(ctx: StrictContext, seconds: float) -> None:
    await ctx.step("charge", asyncio.sleep, seconds)
    await ctx.step("ship", asyncio.sleep, seconds)


async def calls(ctx: StrictContext, seconds: float) -> None:
    await asyncio.sleep(seconds if ctx.state.scheduler.now < AWAY_SECONDS else 0)
    await ctx.call("child", ctx.state.child.job())
    await ctx.step("ship", asyncio.sleep, seconds)


async def enqueues(ctx: JobContext, seconds: float) -> None:
    await asyncio.sleep(seconds)
    await ctx.client.enqueue(ctx.state.child.job(), timeout=2 * AWAY_SECONDS)
    await asyncio.sleep(seconds)


async def enqueues_in_a_step(ctx: StrictContext, seconds: float) -> None:
    await ctx.step(Step("enqueue", timeout=TIMEOUT), enqueues, ctx, seconds)


async def overruns_in_total(ctx: StrictContext, seconds: float) -> None:
    await ctx.step("charge", asyncio.sleep, seconds)
    await ctx.step("ship", asyncio.sleep, TIMEOUT - seconds / 2)


async def overruns_in_another_branch(ctx: StrictContext, seconds: float) -> None:
    await ctx.gather(ctx.step("charge", asyncio.sleep, seconds), ctx.step("ship", asyncio.sleep, 2 * TIMEOUT))


async def hangs_afterwards(ctx: StrictContext, seconds: float) -> None:
    await ctx.step("charge", asyncio.sleep, seconds)
    await ctx.step("ship", asyncio.sleep, NEVER)


class DayOf(Day):
    """A day whose jobs have this handler, one attempt, and a timeout."""

    def __init__(self, handler, scene, seed):
        super().__init__(scene, seed)
        self.app = App(redact=None)
        self.app.job("healthy", retry=Retry(max_attempts=1), timeout=TIMEOUT)(handler)
        self.child = self.app.job("child", queue=self.queues[0])(child)

    async def play(self):
        await super().play()
        return sorted(state.value for state in self._ends.values())


def end_states(handler):
    with patch.object(bad_days, "Day", partial(DayOf, handler)):
        return bad_days.play(Scene(absent_engine, Backlog(JOBS, seconds=10), Site(), Harm(0, 0, 0)), 0)


@pytest.fixture(scope="module")
def call():
    with other_process("1") as call:
        yield call


@pytest.mark.parametrize("handler", [steps, calls, enqueues, enqueues_in_a_step])
def test_a_job_outlasts_an_absent_engine(call, handler):
    assert call(end_states, handler) == ["Succeeded"] * JOBS


@pytest.mark.parametrize("handler", [overruns_in_total, overruns_in_another_branch, hangs_afterwards])
def test_the_work_of_a_job_still_counts(call, handler):
    assert call(end_states, handler) == ["DeadLettered"] * JOBS
