"""The application of `test_advice.py`. A file `fixed-QUEUE` repairs the handlers of a queue."""

import asyncio
import os
from dataclasses import replace
from pathlib import Path

from tidelog import (
    App,
    CallFailed,
    CancelJob,
    GiveUp,
    JobContext,
    Retry,
    SignalTimeout,
    Snooze,
    StepFailed,
    StrictContext,
)
from tidelog.encryption import Encryption, Keys

IS_NEW = "TESTS_DEPLOYED" in os.environ
app = App(encryption=Encryption(Keys({"one": bytes(range(32))})) if "TESTS_ENCRYPTED" in os.environ else None)


def is_fixed(ctx) -> bool:
    return Path(f"fixed-{ctx.queue}").exists()


def check(ctx) -> None:
    if not is_fixed(ctx):
        raise ConnectionError("offline")


def effect(ctx, name: str) -> None:
    with Path(f"effects-{ctx.queue}").open("a") as file:
        file.write(f"{name} ")


@app.job("ok")
async def ok() -> None: ...


@app.job("breaks", retry=Retry(1))
def breaks(ctx: JobContext) -> None:
    check(ctx)


@app.job("holds")
async def holds() -> None:
    await asyncio.Event().wait()


@app.job("snoozes")
async def snoozes(ctx: JobContext) -> None:
    if ctx.attempt == 1:
        raise Snooze(3_600)


@app.job("sleeps")
async def sleeps(ctx: StrictContext) -> None:
    await ctx.race("first", early=ctx.sleep("early", 3_600), late=ctx.sleep("late", 7_200))


@app.job("retries", retry=Retry(2, delays=[3_600]))
async def retries(ctx: StrictContext) -> None:
    await ctx.step("ship", check, ctx)


@app.job("approves", retry=Retry(1))
async def approves(ctx: StrictContext, patient: bool = True) -> None:
    await ctx.step("ask", effect, ctx, "ask")
    if not await ctx.wait_for("approval", bool, timeout=3_600 if patient or is_fixed(ctx) else 0):
        raise GiveUp("refused")
    await ctx.step("ship", effect, ctx, "ship")


@app.job("approves-later", retry=Retry(2, delays=[3_600]))
async def approves_later(ctx: StrictContext) -> None:
    await ctx.step("ask", check, ctx)
    await ctx.wait_for("approval", bool, timeout=3_600)


@app.job("saga", retry=Retry(1))
async def saga(ctx: StrictContext) -> None:
    await ctx.step("charge", effect, ctx, "charge")
    try:
        await ctx.step("book", check, ctx)
    except StepFailed:
        await ctx.step("refund", effect, ctx, "refund")
        raise


@app.job("ships", retry=Retry(1))
async def ships(ctx: StrictContext, reports: bool = False) -> None:
    await ctx.step("charge", effect, ctx, "charge")
    try:
        await ctx.step("pack", check, ctx)
    except StepFailed:
        if reports:
            await ctx.step("ticket", effect, ctx, "ticket")
        raise
    await ctx.step("ship", effect, ctx, "ship")


@app.job("unbook", retry=Retry(1))
def unbook(ctx: JobContext, part: str, trouble: str) -> None:
    if trouble == "slow" and ctx.attempt == 1:
        raise Snooze(3_600)
    if trouble == "fails":
        check(ctx)
    effect(ctx, f"un{part}")


@app.job("trip", retry=Retry(1))
async def trip(ctx: StrictContext, trouble: str = "") -> None:
    def undo(part, trouble=""):
        return replace(unbook.job(part, trouble), queue=ctx.queue)

    await ctx.on_cancel("flight", undo("flight"))
    await ctx.step("flight", effect, ctx, "flight")
    await ctx.on_cancel("hotel", undo("hotel", trouble))
    if trouble:
        await ctx.wait_for("paid", timeout=3_600)
    await ctx.step("hotel", check, ctx)


@app.job("tour")
async def tour(ctx: StrictContext, trouble: str = "fails") -> None:
    await ctx.step("visa", str)
    await ctx.on_cancel("visa", None)
    await ctx.on_cancel("guide", replace(unbook.job("guide", ""), queue=ctx.queue))
    await ctx.call("trip", trip.job(trouble), queue=ctx.queue, key="child")


@app.job("pays", retry=Retry(1))
async def pays(ctx: StrictContext) -> None:
    await ctx.on_cancel("card", replace(unbook.job("card", "fails"), queue=ctx.queue))
    try:
        await ctx.call("card", breaks.job(), queue=ctx.queue, key="child")
    except CallFailed as failure:
        raise CancelJob from failure


@app.job("pinned", retry=Retry(1))
async def pinned(ctx: StrictContext, is_final: bool) -> None:
    await ctx.step("charge", effect, ctx, "charge")
    try:
        await ctx.wait_for("approval", timeout=0)
    except SignalTimeout:
        undo = replace(unbook.job("charge", ""), queue=ctx.queue)
        await ctx.on_cancel("charge", None if is_final else undo)
        raise


@app.job("reports", retry=Retry(1))
async def reports(ctx: StrictContext) -> None:
    await ctx.on_cancel("charge", replace(unbook.job("charge", ""), queue=ctx.queue))
    await ships(ctx, reports=True)


@app.job("expires", retry=Retry(1))
async def expires(ctx: StrictContext) -> None:
    await ctx.step("charge", effect, ctx, "charge")
    try:
        await ctx.wait_for("approval", timeout=0)
    except SignalTimeout:
        await ctx.step("refund", effect, ctx, "refund")
        raise


@app.job("escrow")
async def escrow(ctx: StrictContext) -> None:
    await ctx.step("charge", effect, ctx, "charge")
    await ctx.sleep("returns", 3_600)
    await ctx.step("pay", effect, ctx, "pay")


@app.job("grows", version=2 if IS_NEW else 1)
async def grows(ctx: StrictContext) -> None:
    if IS_NEW and (ctx.first_version >= 2 or "TESTS_GUARDED" not in os.environ):
        await ctx.step("check", effect, ctx, "check")
    await ctx.on_cancel("charge", replace(unbook.job("charge", ""), queue=ctx.queue))
    await escrow(ctx)


@app.job("family")
async def family(ctx: StrictContext) -> None:
    await ctx.call("child", "ok", queue=ctx.queue)
    ctx.follow_up(ok.job(), queue=ctx.queue, key="next")


@app.job("undoes", retry=Retry(1), version=2 if IS_NEW else 1)
async def undoes(ctx: StrictContext) -> None:
    await ctx.step("charge", effect, ctx, "charge")
    try:
        check(ctx)
    except ConnectionError:
        await ctx.step("refund", effect, ctx, "refund")
        raise
    await ctx.step("ship", effect, ctx, "ship")


@app.job("calls")
async def calls(ctx: StrictContext, path: list[str], race: bool = False, timeout: int | None = None) -> None:
    """Calls the first job type of the path, whose key is the number of types that are left."""
    await ctx.step("before", effect, ctx, f"before-{len(path)}")
    if race:
        await ctx.race("race", slow=ctx.call("loser", "sleeps", queue=ctx.queue), fast=ctx.sleep("fast", 0.1))
    payload = {"path": path[1:]} if path[1:] else None
    key = None if is_fixed(ctx) else f"child-{len(path)}"
    await ctx.call("child", path[0], payload, queue=ctx.queue, key=key, timeout=timeout)


@app.job("locks")
async def locks(ctx: StrictContext, other: str) -> None:
    await ctx.wait_for("go", timeout=3_600)
    await ctx.call("other", "ok", queue=ctx.queue, order_key=other)


@app.job("falls-back")
async def falls_back(ctx: StrictContext) -> None:
    try:
        await ctx.call("card", "breaks", queue=ctx.queue, key="child")
    except CallFailed:
        await ctx.step("invoice", effect, ctx, "invoice")


if IS_NEW:
    app.job("new")(lambda: None)


@app.job("converted")
async def converted(ctx: StrictContext) -> None:
    await ctx.step("card", effect, ctx, "card")
