"""The shop with a strict job, for `make upgrade`. Releases before 0.5.0 can only enqueue that job."""

from tests.releases.shop import app, note

import tidelog

Context = getattr(tidelog, "StrictContext", tidelog.JobContext)
EMITS = {"emits": str} if hasattr(Context, "emit") else {}


def ship(ctx: Context) -> None:
    note("runs.txt", f"{ctx.job_id} ship")
    if EMITS:
        ctx.emit("shipped")


@(tidelog.App() if Context is tidelog.JobContext else app).job("book", queue="trips", **EMITS)
async def book(ctx: Context) -> None:
    await ctx.step("charge", note, "runs.txt", ctx.job_id)
    await ctx.sleep("pause", 1)
    await ctx.step("ship", ship, ctx)


if hasattr(Context, "on_cancel"):

    @app.job("refund", queue="trips")
    def refund() -> None:
        note("saga.txt", "refund")

    @app.job("saga", queue="trips")
    async def saga(ctx: Context) -> None:
        await ctx.on_cancel("charge", refund.job())
        await ctx.step("charge", note, "saga.txt", "charge")
        raise tidelog.CancelJob
