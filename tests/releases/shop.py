"""The application of these tests. Every stored installation has its jobs.

Handlers and the observer append a line to `runs.txt` and `events.txt` in the working directory.
"""

import asyncio
from datetime import UTC, datetime
from pathlib import Path

from tidelog import App, GiveUp, JobContext, ObserverContext, Retry, TryAgain

FAR_FUTURE = datetime(2200, 1, 1, tzinfo=UTC)

app = App(name="shop")


def note(file: str, line: str) -> None:
    with Path(file).open("a", encoding="utf-8") as journal:
        journal.write(f"{line}\n")


@app.job("echo", queue="orders")
async def echo(ctx: JobContext, text: str = "") -> str:
    note("runs.txt", ctx.job_id)
    return text


@app.job("quote", queue="mail")
async def quote(ctx: JobContext, parent: str) -> str:
    note("runs.txt", ctx.job_id)
    return f"> {await ctx.dependency_output(parent)}"


@app.job("nap", queue="orders")
async def nap(ctx: JobContext, seconds: float) -> None:
    note("runs.txt", ctx.job_id)
    await asyncio.sleep(seconds)


@app.job("decline", queue="billing")
async def decline(ctx: JobContext) -> None:
    note("runs.txt", ctx.job_id)
    raise GiveUp("the card was stolen")


@app.job("postpone", queue="billing")
async def postpone(ctx: JobContext) -> None:
    note("runs.txt", ctx.job_id)
    if ctx.attempt == 1:
        raise TryAgain("the bank is closed", at=FAR_FUTURE)


@app.job("hang", queue="billing", retry=Retry(max_attempts=3, delays=[0.1]))
async def hang(ctx: JobContext) -> None:
    note("runs.txt", ctx.job_id)
    if ctx.attempt == 1:
        await asyncio.Event().wait()


@app.observer("audit", states=["Succeeded", "DeadLettered"], start="beginning", retry=Retry(max_attempts=1))
async def audit(ctx: ObserverContext) -> None:
    job = await ctx.job()
    if job.state == "DeadLettered" and not ctx.is_redrive:
        raise ConnectionError("the pager does not answer")
    note("events.txt", job.job_id)


app.schedule("orders/every-minute", "* * * * *", echo.job(text="tick"), catch_up="Coalesce")
app.schedule(
    "orders/leap-day", "30 4 29 2 *", echo.job(text="leap"), time_zone="Europe/Berlin", tags=["rare"]
)
