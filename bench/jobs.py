"""The jobs of the bench. `tidelog worker bench.jobs:app` runs them."""

import time
from statistics import median

from tidelog import App, JobContext, StrictContext
from tidelog_events.identity import QueueName

QUEUE = QueueName("bench")

app = App()


@app.job("bench-noop", queue=QUEUE)
async def noop() -> None:
    """Do nothing."""


@app.job("bench-holder", queue=QUEUE)
async def holder(text: str) -> None:
    """Do nothing with a payload."""


@app.job("bench-summary", queue=QUEUE)
async def summary(ctx: JobContext) -> int:
    """Return how many members the batch has."""
    return 0 if ctx.batch is None else ctx.batch.succeeded


@app.job("bench-pickup", queue=QUEUE)
async def pickup() -> float:
    """Return the time, in milliseconds since 1970."""
    return time.time() * 1_000


async def _reference(number: int) -> str:
    return f"reference-{number:010}"


@app.job("bench-stepper", queue=QUEUE)
async def stepper(ctx: StrictContext, count: int) -> tuple[float, float]:
    """Return the median milliseconds of a step, and of an enqueue."""
    steps, enqueues = [], []
    for number in range(count):
        began = time.perf_counter()
        await ctx.step(f"step-{number}", _reference, number)
        between = time.perf_counter()
        await ctx.client.enqueue(noop.job(), delay=86_400)
        steps.append(between - began)
        enqueues.append(time.perf_counter() - between)
    return median(steps) * 1_000, median(enqueues) * 1_000


_calls_began: dict[str, float] = {}


@app.job("bench-caller", queue=QUEUE)
async def caller(ctx: StrictContext, queue: str) -> float:
    """Return the milliseconds from the beginning of a call, in the first attempt, to its output."""
    began = _calls_began.setdefault(ctx.job_id, time.perf_counter())
    await ctx.call("child", noop.job(), queue=queue)
    return (time.perf_counter() - began) * 1_000


@app.job("bench-waiter", queue=QUEUE)
async def waiter(ctx: JobContext, queue: str) -> float:
    """Return the milliseconds of an enqueue, and of the wait for that job."""
    began = time.perf_counter()
    await ctx.dependency_output(await ctx.client.enqueue(noop.job(), queue=queue))
    return (time.perf_counter() - began) * 1_000


@app.job("bench-sleeper", queue=QUEUE)
async def sleeper(ctx: StrictContext) -> None:
    """Record five steps, and sleep for a day."""
    for number in range(5):
        await ctx.step(f"step-{number}", _reference, number)
    await ctx.sleep("nap", 86_400)
