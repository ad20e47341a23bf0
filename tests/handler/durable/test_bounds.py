"""The error at a bound of a job's records names that bound, and a remedy that lets the job finish."""

import pytest

from tidelog import App, StrictContext
from tidelog.testing import Harness

app = App()
RECORDS, BYTES = "room for the records of 1000 steps", "at most 262144 are allowed"


@app.job("text")
async def text(size: int) -> str:
    return "x" * size


async def large_steps(ctx):
    for turn in range(40):
        await ctx.step(f"model-{turn}", text, 8_000)


async def large_outputs(ctx):
    await ctx.gather(*(ctx.call(f"part-{number}", text.job(8_000)) for number in range(40)))


async def many_calls(ctx):
    await ctx.gather(*(ctx.call(f"part-{number}", text.job(1)) for number in range(600)))


async def many_undos(ctx):
    await ctx.gather(*(ctx.on_cancel(f"item-{number}", text.job(1)) for number in range(300)), limit=1)


async def sleep_after_many_steps(ctx):
    await ctx.gather(*(ctx.step(f"mail-{number}", text, 1) for number in range(1_000)))
    await ctx.sleep("nap", 1)


async def long_names(ctx):
    await ctx.gather(*(ctx.sleep(f"{number:->180}", 1) for number in range(200)))


@app.job("program")
async def program(ctx: StrictContext, name: str) -> None:
    await globals()[name](ctx)


async def ended(body):
    async with Harness(app, patience=60) as h:
        job_id = await h.enqueue(program.job(body.__name__))
        await h.run_until_idle()
        return h.job(job_id), len(await h.steps(job_id))


@pytest.mark.parametrize(
    ("body", "bound", "remedy"),
    [
        (large_steps, BYTES, "TIDELOG_LARGE_VALUES"),
        (large_outputs, BYTES, "TIDELOG_LARGE_VALUES"),
        (many_calls, RECORDS, "use a batch"),
        (many_undos, BYTES, "one undo for many items"),
        (sleep_after_many_steps, RECORDS, "raise `Snooze`"),
        (long_names, "over 32768 bytes", "Use shorter names"),
    ],
)
async def test_the_error_names_the_bound_that_was_reached(body, bound, remedy):
    job, records = await ended(body)
    assert [each for each in (RECORDS, BYTES, "over 32768 bytes") if each in job.terminal_cause] == [bound]
    assert remedy in job.terminal_cause
    assert (f"this one has {records}." in job.terminal_cause) is (bound == RECORDS)


@pytest.mark.parametrize("body", [large_steps, large_outputs])
async def test_large_values_are_a_remedy_for_the_bytes(body, monkeypatch):
    monkeypatch.setenv("TIDELOG_LARGE_VALUES", "postgres")
    assert (await ended(body))[0].state == "Succeeded"
