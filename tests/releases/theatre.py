"""An application with what came with 0.6.0: marks and notes of steps, dropped tries, and own cursors.

As in `travel.py`, each step appends a line to `steps.txt`. Once a file `repaired` exists, the handlers have
version 2, because marks matter only to a later version.
"""

import asyncio
from pathlib import Path

from tests.releases.travel import DECADES, FAR_FUTURE, charge_card, is_repaired, note

from tidelog import App, GiveUp, Retry, Snooze, Step, StepFailed, StrictContext, TryAgain

CARD = Step("card", retry=Retry(max_attempts=1))

app = App(name="theatre")


def job(handler):
    return app.job(handler.__name__, queue="theatre", version=2 if is_repaired() else 1)(handler)


def rehearse(job_id: str) -> None:
    line = f"{job_id}:{note(job_id, 'rehearse')}"
    if not is_repaired() and Path("steps.txt").read_text(encoding="utf-8").count(line) == 7:
        raise TryAgain("the actor is ill", at=FAR_FUTURE)
    raise ConnectionError("Once more! " * 90)


def write_act(job_id: str) -> str:
    return note(job_id, "write") * 10_000


@job
async def crowded(ctx: StrictContext) -> str:
    """Has two of nine tries left. The records of the first six have made room for the acts."""

    async def write() -> None:
        await ctx.wait_for("idea", timeout=DECADES)
        for number in range(4):
            await ctx.step(f"act-{number}", write_act, ctx.job_id)

    step = Step("rehearse", retry=Retry(max_attempts=9, delays=[0.01]))
    try:
        await ctx.gather(ctx.step(step, rehearse, ctx.job_id), write())
    except StepFailed as failure:
        return failure.error_type
    return "rehearsed"


@job
async def undone(ctx: StrictContext) -> None:
    """Has undone its booking after an exception in its own code, so version 2 must not sell tickets."""
    try:
        await ctx.step("book", note, ctx.job_id, "book")
        if not is_repaired():
            raise GiveUp("a bug")  # noqa: TRY301
        await ctx.step("sell", note, ctx.job_id, "sell")
    except GiveUp:
        await ctx.step("cancel", note, ctx.job_id, "cancel")
        raise


@job
async def failed_race(ctx: StrictContext) -> str:
    """Is dead-lettered by the winner of its race, which a requeue opens again."""

    async def pay() -> None:
        await ctx.step(CARD, charge_card, ctx.job_id)
        await ctx.wait_for("receipt", timeout=DECADES)

    return (await ctx.race("ticket", paid=pay(), invited=ctx.wait_for("invitation", timeout=DECADES)))[0]


@job
async def cleaned_up(ctx: StrictContext) -> str:
    """Sleeps after a fallback, the clean-up of a loser, and a cursor that it has saved and removed."""

    async def queue_up() -> None:
        try:
            await ctx.wait_for("turn", timeout=DECADES)
        except asyncio.CancelledError:
            await ctx.step("leave", note, ctx.job_id, "leave")
            raise

    try:
        paid = await ctx.step(CARD, charge_card, ctx.job_id)
    except StepFailed:
        paid = await ctx.step("cash", note, ctx.job_id, "cash")
    entry, _ = await ctx.race("entry", front=queue_up(), side=ctx.step("door", note, ctx.job_id, "door"))
    await ctx.step("save", ctx.save_cursor, 1)
    await ctx.step("clear", ctx.save_cursor, None)
    await ctx.sleep("interval", FAR_FUTURE)
    return f"{paid} at the {entry}"


@job
async def paging(ctx: StrictContext) -> tuple[int, ...]:
    """Has two steps that snooze, each with its own cursor."""

    async def count(row: int) -> int:
        if not is_repaired():
            ctx.save_cursor(row)
            raise Snooze(delay=DECADES)
        return ctx.cursor

    return await ctx.gather(*(ctx.step(Step(f"row-{row}", own_cursor=True), count, row) for row in (3, 5)))


@job
async def early(ctx: StrictContext) -> int:
    """Has only waited, so no record tells its first version."""
    await ctx.sleep("doors", FAR_FUTURE)
    return ctx.first_version


@job
async def opening(ctx: StrictContext) -> None:
    ctx.follow_up(early.job(), key="early")
