"""What a strict job with many branches costs its worker and the engine: `python -m bench.wide`.

Each branch calls a child that takes between 1 and 9 seconds. The children run in a second worker, so the CPU
time of the first one belongs to the wide job alone.
"""

import asyncio
import time
from typing import Annotated

import typer

from bench.installation import EMBEDDED, addresses, installed, running
from bench.jobs import QUEUE
from tidelog import App, StrictContext

_CHILDREN = "bench-far"
"""This queue is in another partition than `QUEUE`, so the watch sees only the wide job."""
_APP = "bench.wide:app"

app = App()


@app.job("bench-pause", queue=_CHILDREN)
async def pause(seconds: float) -> float:
    """Sleep, and return the argument."""
    await asyncio.sleep(seconds)
    return seconds


async def _note(seconds: float) -> str:
    return f"{seconds:.3f} s"


@app.job("bench-wide", queue=QUEUE)
async def wide(ctx: StrictContext, branches: int, *, with_steps: bool) -> int:
    """Gather calls, with or without a step after each. Returns how many attempts that took."""
    children = {f"child-{n}": pause.job(1 + 8 * n / branches) for n in range(branches)}

    async def call_and_step(name: str) -> str:
        return await ctx.step(f"note-{name}", _note, await ctx.call(name, children[name]))

    if with_steps:
        await ctx.gather(*map(call_and_step, children))
    else:
        await ctx.gather(*(ctx.call(name, child) for name, child in children.items()))
    return ctx.attempt


async def _measure(address: str, branches: int, rounds: int) -> None:
    async with (
        installed(address) as installation,
        installation.worker(10, _APP, f"--queues={QUEUE}") as worker,
        running(
            ["worker", _APP, f"--queues={_CHILDREN}", f"--concurrency={branches}"],
            installation.address,
            installation.topics,
            installation.folder,
        ) as second,
    ):
        watch, engine = await installation.watch(), installation.engine
        await installation.client.enqueue(wide.job(1, with_steps=True))  # It warms up all three processes.
        await watch.succeeded(1, engine, worker, second)
        for with_steps in (False, True) * rounds:
            began, worker_before, engine_before = time.monotonic(), worker.cpu_seconds, engine.cpu_seconds
            await installation.client.enqueue(wide.job(branches, with_steps=with_steps))
            [job] = await watch.succeeded(1, engine, worker, second)
            typer.echo(
                f"{'a call and a step' if with_steps else 'bare calls'}: {job.output} attempts in "
                f"{time.monotonic() - began:.1f} s, CPU time of the worker "
                f"{worker.cpu_seconds - worker_before:.2f} s and of the engine "
                f"{engine.cpu_seconds - engine_before:.2f} s"
            )


def compare(
    log: Annotated[str, typer.Option(help="`embedded`, `kafka`, or the address of a log.")] = EMBEDDED,
    branches: Annotated[int, typer.Option(min=1, max=333, help="How many branches the job has.")] = 300,
    rounds: Annotated[int, typer.Option(min=1, help="How often each of the two jobs runs.")] = 3,
) -> None:
    """Run a job of bare calls and a job with a step after each call, in turns."""
    with addresses([log]) as [address]:
        asyncio.run(_measure(address, branches, rounds))


if __name__ == "__main__":
    typer.run(compare)
