"""The delay between `ctx.emit` and its followers, which share one process beside `tidelog up`."""

import asyncio
import os
import sys
import time
from functools import partial
from pathlib import Path
from statistics import quantiles
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from bench.trees import ROOT
from tidelog import App, Client, Emitted, Settings, StrictContext
from tidelog_postgres.embedded import EmbeddedPostgres

_TOKENS_A_SECOND = 50

app = App()


async def _speak(ctx: StrictContext, tokens: int) -> None:
    began = time.time()
    for number in range(tokens):
        due = began + number / _TOKENS_A_SECOND  # a worker that falls behind counts as delay
        await asyncio.sleep(due - time.time())
        ctx.emit(due)


@app.job("answer", emits=float)
async def answer(ctx: StrictContext, tokens: int) -> None:
    """Emit the time of each token."""
    await ctx.step("speak", _speak, ctx, tokens)


async def _delays(client: Client, job_id: str, tokens: int) -> list[float]:
    delays: list[float] = []
    async for update in client.follow(job_id, answer):
        if isinstance(update, Emitted):
            delays += [time.time() - due for due in update.values]
    if len(delays) != tokens:
        raise RuntimeError(f"A follower of {job_id} has got {len(delays)} of {tokens} tokens.")
    return delays


async def _measure(client: Client, jobs: int, followers: int, tokens: int) -> None:
    ids = await client.enqueue_many([answer.job(tokens) for _ in range(jobs)])
    began, cpu = time.monotonic(), time.process_time()
    delays = await asyncio.gather(*(_delays(client, ids[n % jobs], tokens) for n in range(followers)))
    share = (time.process_time() - cpu) / (time.monotonic() - began)
    cuts = quantiles((each for some in delays for each in some), n=20)
    typer.echo(f"{followers} followers: median {cuts[9]:.3f} s, p95 {cuts[18]:.3f} s, {share:.0%} of a core")


async def _run(folder: str, jobs: int, crowds: list[int], tokens: int) -> None:
    server = await EmbeddedPostgres.start(Path(folder, "postgres"))
    variables = os.environ | {"PYTHONPATH": str(ROOT), "TIDELOG_POSTGRES": server.dsn}
    start = partial(
        asyncio.create_subprocess_exec, sys.executable, "-m", "tidelog", cwd=folder, env=variables
    )
    try:
        await (await start("init")).wait()
        up = await start("up", "bench.following:app", "--concurrency", str(jobs))
        try:
            async with App(Settings(postgres=server.dsn)).client() as client:
                await client.call(answer.job(1), timeout=60)
                for followers in crowds:
                    await _measure(client, jobs, followers, tokens)
        finally:
            up.terminate()
            await up.wait()
    finally:
        await server.stop()


def main(
    jobs: Annotated[int, typer.Option(min=1)] = 50,
    followers: Annotated[list[int] | None, typer.Option(min=1, help="200 and 1,000 by default.")] = None,
    tokens: Annotated[int, typer.Option(min=2, help="How many each job emits.")] = 500,
    rounds: Annotated[int, typer.Option(min=1)] = 3,
) -> None:
    """Let jobs emit 50 tokens a second each, and divide the followers among them."""
    with TemporaryDirectory(prefix="tidelog-bench-") as folder:
        asyncio.run(_run(folder, jobs, (followers or [200, 1_000]) * rounds, tokens))


if __name__ == "__main__":
    typer.run(main)
