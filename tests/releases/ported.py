"""The handlers of `recording/old_jobs.py`, ported as the changelog says. A few have a mistake on purpose.

Nothing fails any more, so a job that forgets a recorded failure takes another branch.
Each step and each child appends a line to `steps.txt` in the working directory.
"""

from contextlib import suppress
from pathlib import Path

from tidelog import App, CallFailed, CancelJob, GiveUp, JobContext, Retry, Step, StepFailed, StrictContext
from tidelog.encryption import Encryption, Keys

DECADES = 30 * 365 * 86_400

app = App(name="old", encryption=Encryption(Keys({"first": bytes(range(32))}, current="first")))


def scene(handler, *names, **options):
    for name in names or [handler.__name__]:
        app.job(name, queue="old", **options)(handler)


def note(job_id: str, step: str) -> str:
    with Path("steps.txt").open("a", encoding="utf-8") as journal:
        journal.write(f"{job_id}:{step}\n")
    return step


def step(ctx, name, tries=1):
    return ctx.step(Step(name, retry=Retry(tries)), note, ctx.job_id, name)


async def go(ctx):
    await ctx.wait_for("go", timeout=DECADES)
    return await step(ctx, "last")


@app.job("child", queue="children")
async def child(caller: str, what: str) -> str:
    return note(caller, what)


@app.job("child-once", queue="children")
async def child_once(caller: str, what: str) -> str:
    return note(caller, what)


@app.job("slow-child", queue="children")
async def slow_child(ctx: StrictContext) -> str:
    return await go(ctx)


@scene
async def steps(ctx: StrictContext):
    first = await step(ctx, "first")
    await ctx.sleep("nap", 0.01)
    both = await ctx.gather(step(ctx, "left"), step(ctx, "right"))
    return [ctx.first_version, first, *both, await go(ctx)]


@scene
async def inserted(ctx: StrictContext):
    await step(ctx, "new")
    await steps_of(ctx)


@scene
async def guarded(ctx: StrictContext):
    if ctx.first_version >= 1:
        await step(ctx, "new")
    return await steps_of(ctx)


async def steps_of(ctx):
    await step(ctx, "first")
    await ctx.gather(step(ctx, "left"), step(ctx, "right"))
    return await go(ctx)


async def unported(ctx: JobContext):
    note(ctx.job_id, "outside")
    await steps_of(ctx)


scene(unported, "unported", "unported_wait")


@scene
async def only_a_wait(ctx: StrictContext):
    return await go(ctx)


@scene
def plain(ctx: StrictContext):
    with suppress(StepFailed):
        ctx.step_blocking("card", note, ctx.job_id, "card")
    voucher = ctx.call_blocking("voucher", slow_child.job(), key="voucher")
    return [voucher, ctx.step_blocking("cursor", lambda: ctx.cursor)]


@scene
async def passed_race(ctx: StrictContext):
    winner, _ = await ctx.race("race", soon=ctx.sleep("soon", 0.01), late=ctx.sleep("late", DECADES))
    await step(ctx, "first")
    return [winner, await go(ctx)]


async def failure_of(ctx, name, fallback, tries=1):
    try:
        return await step(ctx, name, tries)
    except StepFailed as error:
        return [error.error_type, error.message, await step(ctx, fallback), await go(ctx)]


@scene
async def fallback(ctx: StrictContext):
    return await failure_of(ctx, "card", "invoice")


@scene
async def loop_exhausted(ctx: StrictContext):
    return await failure_of(ctx, "card", "invoice", tries=3)


@scene
async def timed_out(ctx: StrictContext):
    return await failure_of(ctx, "bank", "invoice")


@scene
async def lost_race(ctx: StrictContext):
    await ctx.race("race", bank=step(ctx, "bank"), late=ctx.sleep("late", 0.2))
    await step(ctx, "invoice")


@scene
async def uncaught_now(ctx: StrictContext):
    await step(ctx, "card")


@scene
async def fallback_waits(ctx: StrictContext):
    try:
        return await step(ctx, "card")
    except StepFailed:
        return await go(ctx)


@scene
async def call_fallback(ctx: StrictContext):
    with suppress(StepFailed):
        await step(ctx, "card")
    try:
        return await ctx.call("flight", child.job(ctx.job_id, "flight"))
    except CallFailed as error:
        return [error.state, await step(ctx, "train"), await go(ctx)]


@scene
async def side_by_side(ctx: StrictContext):
    async def card():
        with suppress(StepFailed):
            return await step(ctx, "card")

    return [*await ctx.gather(card(), step(ctx, "first")), await go(ctx)]


@scene
async def loop_succeeded(ctx: StrictContext):
    return [await step(ctx, "card", tries=3), await go(ctx)]


async def in_a_pause(ctx: StrictContext):
    try:
        await step(ctx, "card", tries=3)
    except StepFailed:
        await step(ctx, "invoice")


scene(in_a_pause)
scene(in_a_pause, "pause_removed", removed_steps=["pause-*"])


@scene
async def pause_then_cancel(ctx: StrictContext):
    try:
        await step(ctx, "card", tries=3)
    except StepFailed as error:
        raise CancelJob from error


async def withdrawn(ctx: StrictContext):
    try:
        card = await step(ctx, "card")
    except StepFailed:
        await step(ctx, "apology")
        raise
    return [card, await step(ctx, "last")]


scene(withdrawn, "withdrawn", "withdrawn_dead")


@scene
async def failed_call(ctx: StrictContext):
    return await ctx.call("flight", child.job(ctx.job_id, "flight"))


async def withdrawn_call(ctx: StrictContext):
    try:
        flight = await ctx.call("flight", child_once.job(ctx.job_id, "flight"))
    except CallFailed:
        await step(ctx, "apology")
        raise
    return [flight, await go(ctx)]


scene(withdrawn_call, "withdrawn_call", "repaired_call")


@scene
async def newsletter(ctx: StrictContext):
    sent = []
    for number in range(4):
        with suppress(StepFailed):
            sent.append(await step(ctx, f"mail-{number}"))
    if len(sent) < 4:
        raise GiveUp("a mail has failed")
    return sent


@scene
async def cancelled_wait(ctx: StrictContext):
    await ctx.race("race", ok=ctx.wait_for("ok", timeout=DECADES), late=ctx.sleep("late", 0.2))
    await step(ctx, "first")


@scene
async def cancelled_call(ctx: StrictContext):
    with suppress(CallFailed):
        await ctx.call("flight", "unserved", queue="nowhere", timeout=0.5)
    await step(ctx, "train")
