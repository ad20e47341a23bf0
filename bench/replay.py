"""Compares the CPU time of wide handlers here and in a commit: `python -m bench.replay COMMIT`.

Each handler runs as one job in the test harness, so no server takes part. The trees take turns. Without a
commit, it shows how the time of a strict handler grows with its calls.
"""

from statistics import median
from typing import Annotated

import typer

from bench.trees import ROOT, run_in, tree_of

_PROGRAM = """
import asyncio
import sys
import time

from tidelog import App, StrictContext
from tidelog.testing import Harness

app = App()


@app.job("child", queue="children")
async def child(n: int) -> int:
    await asyncio.sleep(1 + n / 1_000)  # so that the children end one by one
    return n


async def double(n: int) -> int:
    return 2 * n


@app.job("wide")
async def wide(ctx: StrictContext) -> None:
    {body}


async def main():
    async with Harness(app) as h:
        job_id = await h.enqueue(wide.job())
        began = time.process_time()
        await h.run_until_idle()
        print(time.process_time() - began, file=sys.stderr)
        assert h.job(job_id).state == "Succeeded"


asyncio.run(main())
"""
_BODIES = {
    "100 calls in sequence": "[await ctx.call(str(n), child.job(n)) for n in range(100)]",
    "100 calls with limit=10": (
        "await ctx.gather(*(ctx.call(str(n), child.job(n)) for n in range(100)), limit=10)"
    ),
    "999 steps in a gather, and their replay": (
        "await ctx.gather(*(ctx.step(str(n), double, n) for n in range(999))); await ctx.sleep('nap', 1)"
    ),
}
_GROWING_BODIES = {
    "calls in a gather": "await ctx.gather(*(ctx.call(str(n), child.job(n)) for n in range({})))",
    "with limit=10": "await ctx.gather(*(ctx.call(str(n), child.job(n)) for n in range({})), limit=10)",
    "steps in a gather": "await ctx.gather(*(ctx.step(str(n), double, n) for n in range({})))",
}


def _show_growth(rounds: int) -> None:
    for name, body in _GROWING_BODIES.items():
        sources = [_PROGRAM.format(body=body.format(width)) for width in (45, 450)]
        pairs = [[float(run_in(ROOT, source)) for source in sources] for _ in range(rounds)]
        few, many = map(median, zip(*pairs, strict=True))
        typer.echo(f"{name}: {few:.3f} s for 45, {many:.3f} s for 450, ratio {many / few:.1f}")


def compare(
    commit: Annotated[str | None, typer.Argument(help="The commit to compare this tree with.")] = None,
    rounds: Annotated[int, typer.Option(min=1, help="How often each handler runs in each tree.")] = 3,
) -> None:
    """Measure the CPU time of jobs with many steps or calls."""
    if commit is None:
        _show_growth(rounds)
        return
    with tree_of(commit) as earlier:
        for name, body in _BODIES.items():
            source = _PROGRAM.format(body=body)
            pairs = [[float(run_in(tree, source)) for tree in (earlier, ROOT)] for _ in range(rounds)]
            before, now = map(median, zip(*pairs, strict=True))
            typer.echo(f"{name}: {before:.2f} s in {commit}, {now:.2f} s here, ratio {now / before:.2f}")


if __name__ == "__main__":
    typer.run(compare)
