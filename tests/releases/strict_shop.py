"""The shop with durable jobs, for `make upgrade`. The last release runs it too."""

from tests.releases.shop import app, note

from tidelog import CancelJob, StrictContext


def ship(ctx: StrictContext) -> None:
    note("runs.txt", f"{ctx.job_id} ship")
    ctx.emit("shipped")


@app.job("book", queue="trips", emits=str)
async def book(ctx: StrictContext) -> None:
    await ctx.step("charge", note, "runs.txt", ctx.job_id)
    await ctx.sleep("pause", 1)
    await ctx.step("ship", ship, ctx)


@app.job("refund", queue="trips")
def refund() -> None:
    note("saga.txt", "refund")


@app.job("saga", queue="trips")
async def saga(ctx: StrictContext) -> None:
    await ctx.on_cancel("charge", refund.job())
    await ctx.step("charge", note, "saga.txt", "charge")
    raise CancelJob
