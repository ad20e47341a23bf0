"""What `mypy --strict` makes of `handler.job(...)` in a user's program."""

import subprocess
import sys
from pathlib import Path

import pytest

# In strict mode, an `ignore` without its error is an error.
PROGRAM = """
from collections.abc import Awaitable
from typing import Any, assert_type

from tidelog import App, Client, JobContext, JobRequest, Retry, Step, StrictContext
from tidelog.testing import Harness

app = App()

@app.job("count")
async def count() -> int:
    return 1

@app.job("greet")
def greet() -> str:
    return "hello"

def mixed() -> list[JobRequest]:
    jobs = [count.job()]
    jobs.append(greet.job())
    job = greet.job()
    job = count.job()
    jobs.append(job)
    return jobs

def annotated() -> list[JobRequest[str]]:
    right: JobRequest[Awaitable[int]] = count.job()
    wrong: JobRequest[int] = greet.job()  # type: ignore[assignment]
    jobs = [greet.job()]
    return jobs

async def calls(ctx: JobContext, typed: JobRequest[str], bare: JobRequest) -> None:
    job = count.job()
    assert_type(await ctx.call("a", job), int)
    assert_type(await ctx.call("b", greet.job()), str)
    assert_type(await ctx.call("c", typed), str)
    assert_type(await ctx.call("d", bare), Any)
    assert_type(ctx.call_blocking("e", count.job()), int)
    assert_type(ctx.call_blocking("f", greet.job()), str)

async def results(client: Client, harness: Harness) -> None:
    assert_type(await client.call(count.job()), int)
    assert_type(await client.result("q/a", greet), str)
    assert_type(await client.result("q/a"), Any)
    assert_type(await harness.call(greet.job()), str)
    assert_type(app.sync_client().call(greet.job(), key="a"), str)
    assert_type(app.sync_client().result("q/a", count), int)

def stricter(base: Retry) -> Retry:
    return Retry(give_up_on=(*base.give_up_on, OSError))

@app.job("strict", version=2)
async def strict(ctx: StrictContext[bytes], order: int) -> None:
    assert_type(ctx.state, bytes)
    assert_type(await ctx.step(Step("a", timeout=1), count), int)
    both = await ctx.gather(ctx.call("b", count.job(), timeout=1), ctx.step("c", greet))
    assert_type(both, tuple[int, str])
    assert_type(await ctx.gather(*(ctx.call(n, count.job()) for n in "de"), limit=2), tuple[int, ...])
    race = await ctx.race("f", signal=ctx.wait_for("g", int, timeout=9), late=ctx.sleep("h", 1))
    assert_type(race, tuple[str, int | None])
    strict.job(order=1)
    strict.job(order="1")  # type: ignore[arg-type]
"""


@pytest.mark.long
def test_jobs_of_different_types_mix_and_a_call_has_the_type_of_its_child(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", "--strict", tmp_path / "program.py"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
