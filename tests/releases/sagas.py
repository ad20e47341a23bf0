"""An application with what came with 0.7.0: undos, and points of no return.

As in `travel.py`, each step and each undo appends a line to `steps.txt`. The undo of the seat fails or sleeps
in the jobs that ask for it, until a file `repaired` exists.
"""

from tests.releases.travel import DECADES, FAR_FUTURE, is_repaired, note

from tidelog import App, CancelJob, GiveUp, StrictContext
from tidelog.encryption import Encryption, Keys

app = App(name="sagas", encryption=Encryption(Keys({"first": bytes(range(32))}, current="first")))


@app.job("undo", queue="undos")
async def undo(ctx: StrictContext, saga: str, item: str, trouble: str) -> None:
    if item == "seat" and trouble == "sleeps":
        await ctx.sleep("outage", FAR_FUTURE)
    if item == "seat" and trouble == "fails" and not is_repaired():
        raise GiveUp("the airline refuses")
    await ctx.step("undo", note, saga, f"undo-{item}")


@app.job("book", queue="sagas")
async def book(ctx: StrictContext, end: str = "waits", trouble: str = "", pivot: str = "") -> str:
    """Books three items. The point of no return comes before the item `pivot`."""
    for item in ("room", "seat", "car"):
        if item == pivot:
            await ctx.on_cancel("pivot", None)
        await ctx.on_cancel(item, undo.job(ctx.job_id, item, trouble))
        await ctx.step(item, note, ctx.job_id, item)
    if end == "cancels":
        raise CancelJob("the trip is off")
    if end == "fails":
        raise GiveUp("the agency refuses")
    return f"approved by {await ctx.wait_for('approval', timeout=DECADES)}"
