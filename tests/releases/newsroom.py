"""An application with what came with 0.9.0: emitted values, and their withdrawal.

As in `travel.py`, each step appends a line to `steps.txt`. Until a file `repaired` exists, the second step
emits a draft, and then fails or hangs in the jobs that ask for it.
"""

import asyncio
from collections import defaultdict

from tests.releases.travel import DECADES, is_repaired, note

from tidelog import App, Emitted, GiveUp, JobStatus, StrictContext, TryAgain, Withdrawn
from tidelog.encryption import Encryption, Keys

TROUBLES = ("none", "retries", "gives-up", "hangs")
"""Each is the argument and the key of a job."""

app = App(name="newsroom", encryption=Encryption(Keys({"first": bytes(range(32))}, current="first")))


@app.job("report", queue="newsroom", emits=str)
async def report(ctx: StrictContext, trouble: str) -> None:
    async def write(part: str) -> None:
        note(ctx.job_id, part)
        if part == "body" and trouble != "none" and not is_repaired():
            ctx.emit("draft")
            if trouble == "hangs":
                await asyncio.sleep(DECADES)
            raise TryAgain("the source is away", delay=3600) if trouble == "retries" else GiveUp("no source")
        ctx.emit(f"{part} by Zoë")

    for part in ("headline", "body"):
        await ctx.step(part, write, part)


@app.job("commission", queue="newsroom")
async def commission(ctx: StrictContext) -> str:
    """Enqueues a job from the worker's process, where 0.9.0 let the command bypass the log."""

    async def enqueue() -> str:
        return await ctx.client.enqueue(report.job("none"), delay=DECADES)

    return await ctx.step("enqueue", enqueue)


async def read(client, job_id, shown=(), *, after=None):
    """Follows a job up to its first status. Returns the values that each step then shows, and the cursor."""
    shown = defaultdict(list, {step: list(values) for step, values in dict(shown).items()})
    async for update in client.follow(job_id, after=after):
        match update:
            case Emitted():
                shown[update.step] += update.values
            case Withdrawn():
                shown.update({step: [] for step in update.steps})
            case JobStatus():
                assert not update.dropped
                return dict(shown), update.cursor
    raise AssertionError(f"the follower of {job_id} got no status")
