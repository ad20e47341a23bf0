"""Counts the instructions of a job here and in a commit: `python -m bench.instructions COMMIT`.

Times vary by far more than 1 % from run to run, and the counts of Valgrind by less. Both trees run with the
same Python and libraries. A short run is subtracted from a long one, which leaves out the start.
"""

import os
import re
from pathlib import Path
from typing import Annotated

import typer
from tests.providers.programs import find_program

from bench.trees import ROOT, run_in, tree_of

_FEW = 200
_RULES = """
import gc

from bench.rules import run_jobs

gc.disable()  # or one collection more would outweigh the difference
run_jobs({jobs}, batch=100)
"""
_HARNESS = """
import asyncio
import gc

from tidelog import App, StrictContext
from tidelog.testing import Harness, WorkerSettings

app = App()


@app.job("noop")
async def noop() -> None:
    pass


@app.job("steps")
async def steps(ctx: StrictContext) -> None:
    for name in "abc":
        await ctx.step(name, one)


async def one() -> int:
    return 1


async def main():
    async with Harness(app, worker=WorkerSettings(concurrency=100)) as h:
        gc.disable()
        await h.enqueue_many([noop.job() for _ in range({jobs})])
        await h.run_due()
        assert len(h.jobs(state="Succeeded")) == {jobs}


asyncio.run(main())
"""
_PROGRAMS = {"client, engine and worker in the harness": _HARNESS, "the engine's rules alone": _RULES}
_WITH_STEPS = {"three steps in the harness": _HARNESS.replace("noop.job()", "steps.job()")}


def compare(
    commit: Annotated[str, typer.Argument(help="The commit to compare this tree with.")],
    jobs: Annotated[int, typer.Option(min=1, help="How many jobs are counted.")] = 4_000,
    steps: Annotated[bool, typer.Option(help="Count a job with three steps instead.")] = False,
) -> None:
    """Count the instructions from the enqueue of a job that does nothing to its success."""
    if (valgrind := find_program("valgrind")) is None:
        raise typer.BadParameter("this needs valgrind, which is not installed")
    with tree_of(commit) as earlier:
        for name, program in (_WITH_STEPS if steps else _PROGRAMS).items():
            before, now = (_per_job(valgrind, tree, program, jobs) for tree in (earlier, ROOT))
            typer.echo(f"{name}: {before:,} in {commit}, {now:,} here, {now / before - 1:+.2%}")


def _per_job(valgrind: str, tree: Path, program: str, jobs: int) -> int:
    counter = [valgrind, "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={os.devnull}"]
    run_in(tree, program.format(jobs=_FEW))  # it compiles the modules
    few, many = (run_in(tree, program.format(jobs=each), counter) for each in (_FEW, _FEW + jobs))
    return (_instructions(many) - _instructions(few)) // jobs


def _instructions(report: str) -> int:
    return int(re.findall(r"I\s+refs:\s+([\d,]+)", report)[-1].replace(",", ""))


if __name__ == "__main__":
    typer.run(compare)
