"""An application with what came with 0.12.0: job types, declared limits, controls of keys, and debounces.

As in `travel.py`, each job and each step appends a line to `steps.txt`, and a file `repaired` ends all
failures. That file also stands for a deploy, which raises a handler's version. With the variable `CANARY`,
the application declares other limits and one more schedule.
"""

import asyncio
import os
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Literal
from uuid import UUID

from pydantic import BaseModel
from tests.releases.travel import DECADES, FAR_FUTURE, is_repaired, note

from tidelog import (
    App,
    Debounce,
    GiveUp,
    JobContext,
    ObserverContext,
    Retry,
    Snooze,
    Step,
    StrictContext,
    TryAgain,
    job_type,
)

APP = "tests.releases.hosting:app"
QUEUES = ("hooks", "quota", "trials", "exports", "pings", "meters", "forms", "suites", "annex", "rush")
PARTS = [f"part-{number}" for number in range(17)]
"""A job has at most 16 parents, so a workflow needs joins to wait for these."""

app = App(name="hosting", retry=Retry(5, delays=[0.1]), timeout=600)
app.queue("hooks", limit=20, key_limit=2, rate="1000/min", key_rate="500/min burst 50", fair=True)
app.queue("trials", key_rate="2/30d")
app.queue("pings", retention="1s")
app.queue("suites", key_limit=1)
app.queue("annex", key_limit=1)
if "CANARY" in os.environ:
    app.queue("quota", rate="1/30d burst 2")
    app.queue("exports", limit=2, retention="10000d")
else:
    app.queue("quota", rate="2/30d")
    app.queue("exports", limit=4, fair=True, retention="9000d")


class Address(BaseModel):
    city: str = "Oslo"
    street: str | None = None


class Patch(BaseModel):
    kind: Literal["patch"] = "patch"
    name: str | None = None
    plan: str = "free"
    labels: list[str] = []
    address: Address | None = None


def given(patch: Patch) -> dict:
    return patch.model_dump(exclude_unset=True)


async def hang_until(file: str) -> None:
    while not Path(file).exists():  # noqa: ASYNC110, ASYNC240  another process creates it
        await asyncio.sleep(0.01)


@job_type(
    "send-hook",
    queue="hooks",
    priority="high",
    concurrency_key="{tenant}",
    order_key="{endpoint}",
    continue_on_failure=True,
    tags=[{"tenant": "{tenant}"}],
)
def send_hook(tenant: str, endpoint: str | None = None, answer: int = 200) -> str:
    raise NotImplementedError


@job_type("update-meter", queue="meters", debounce=Debounce("{customer}", quiet=DECADES / 2, at_most=DECADES))
def update_meter(customer: str, usage: int, trouble: str = "") -> int:
    raise NotImplementedError


@app.handle(send_hook)
async def handle_hook(ctx: JobContext, tenant: str, endpoint: str | None = None, answer: int = 200) -> str:
    note(ctx.job_id, "run")
    if answer == 429 and not is_repaired():
        raise Snooze(at=FAR_FUTURE, pause_key=True)
    if answer == 503 and not is_repaired():
        raise TryAgain("the endpoint is down", at=FAR_FUTURE)
    if answer in (410, 503):
        raise GiveUp(f"{endpoint} is gone")
    return tenant


@app.handle(update_meter)
async def handle_meter(ctx: StrictContext, customer: str, usage: int, trouble: str = "") -> int:
    await ctx.step("read", note, ctx.job_id, "read")
    if trouble == "sleeps":
        await ctx.sleep("settle", FAR_FUTURE)
    if trouble == "fails" and not is_repaired():
        raise TryAgain(f"the meter of {customer} is locked", at=FAR_FUTURE)
    await ctx.step("write", note, ctx.job_id, "write")
    return usage


@app.job("work", queue="exports")
async def work(ctx: JobContext) -> str | None:
    note(ctx.job_id, "run")
    return ctx.concurrency_key


@app.job("edit", queue="forms")
async def edit(
    ctx: JobContext, patch: Patch, price: Decimal, at: datetime, ids: set[UUID], copies: int = 1
) -> list:
    note(ctx.job_id, "run")
    return [given(patch), repr(price), at.isoformat(), [each.int for each in ids], copies]


@app.job("suggest", queue="forms")
async def suggest(ctx: JobContext, patch: Patch) -> Patch:
    note(ctx.job_id, "run")
    return patch


@app.job("review", queue="forms")
async def review(ctx: StrictContext, patch: Patch) -> list[dict]:
    """Has a model as its argument, as the value of a step, as a child's output and in a signal."""

    def draft() -> Patch:
        note(ctx.job_id, "draft")
        return Patch(name="draft")

    drafted = await ctx.step("draft", draft)
    suggested = await ctx.call("suggest", suggest.job(patch), key="suggestion")
    await ctx.sleep("night", FAR_FUTURE)
    return [*map(given, (patch, drafted, suggested, await ctx.wait_for("remark", Patch, timeout=DECADES)))]


@app.job("ask", queue="suites")
async def ask(ctx: StrictContext) -> str:
    await ctx.step("ask", note, ctx.job_id, "ask")
    return f"{await ctx.wait_for('answer', timeout=DECADES)} for {ctx.concurrency_key}"


@app.job("provision", queue="suites", concurrency_key="{tenant}")
async def provision(ctx: StrictContext, tenant: str) -> list:
    """Its undo, its follow-up and two of its three children inherit its key."""
    await ctx.on_cancel("release", work.job())
    answer = await ctx.call("ask", ask.job(), key=f"ask-{tenant}", timeout=DECADES)
    keys = await ctx.gather(
        ctx.call("own", work.job(), key=f"own-{tenant}"),
        ctx.call("keyless", work.job(), key=f"keyless-{tenant}", concurrency_key=False),
    )
    ctx.follow_up(work.job(), key=f"after-{tenant}")
    return [answer, *keys]


@app.job("survey", queue="suites", concurrency_key="acme")
async def survey(ctx: StrictContext) -> list[str]:
    """Has two calls open at a time."""
    calls = [ctx.call(f"ask-{number}", ask.job(), key=f"question-{number}") for number in range(4)]
    return list(await ctx.gather(*calls, limit=2))


@app.job("charge", queue="forms", version=2 if is_repaired() else 1)
async def charge(ctx: StrictContext) -> str:
    def pay() -> str:
        note(ctx.job_id, "pay")
        if not is_repaired():
            raise ConnectionError("the bank is closed")
        return "paid"

    await ctx.step("quote", note, ctx.job_id, "quote")
    return await ctx.step(Step("pay", retry=Retry(1)), pay)


@app.job("guest", queue="annex")
async def guest(ctx: JobContext) -> str | None:
    note(ctx.job_id, "run")
    await hang_until("repaired")
    return ctx.concurrency_key


@app.job("host", queue="annex", concurrency_key="acme")
async def host(ctx: StrictContext) -> str | None:
    """Its step keeps it leased, so its child needs its slot."""
    _, key = await ctx.gather(
        ctx.step("watch", hang_until, "repaired"), ctx.call("guest", guest.job(), key="guest")
    )
    return key


@app.job("laps", queue="annex")
async def laps(ctx: StrictContext) -> list[str]:
    """Three laps wait for a file. The engine confirms the slow first one, so the next records go ahead."""
    gates = {"lap-1": "started", "lap-2": "engine-is-gone", "lap-5": "repaired"}

    async def run(lap: str) -> str:
        note(ctx.job_id, lap)
        if lap in gates and not is_repaired():
            await hang_until(gates[lap])
        return lap

    return [await ctx.step(f"lap-{number}", run, f"lap-{number}") for number in range(1, 7)]


async def enter(ctx: ObserverContext) -> None:
    note((await ctx.job()).job_id, "observed")


app.observer("ledger", states=["Succeeded"], queue="forms", start="beginning")(enter)
app.observer("archive", states=["DeadLettered"], queue="rush")(enter)
app.observer("newcomer", states=["Succeeded"], queue="rush")(enter)

app.schedule("hooks/renewal", "0 0 29 2 *", send_hook.job("paused", "renewals"))
if "CANARY" in os.environ:
    app.schedule("exports/experiment", "0 0 29 2 *", work.job(), concurrency_key="acme")
