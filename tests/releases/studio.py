"""An application with what came with 0.5.0: durable handlers and large values.

`plain` and `encrypted` have the same handlers, each in queues of its own. Each step and each child appends a
line to `steps.txt` in the working directory. As in `travel.py`, the unreliable ones fail until a file
`repaired` exists there.
"""

import asyncio
from decimal import Decimal

from tests.releases.travel import DECADES, FAR_FUTURE, Declined, ask_bank, charge_card, is_repaired, note

from tidelog import App, CallFailed, GiveUp, Retry, SignalTimeout, Step, StepFailed, StrictContext, TryAgain
from tidelog.encryption import Encryption, Keys

SCRIPT = "Zoë enters. " * 5_100
"""Too large for the log."""
REMARKS = "Louder! " * 100
"""Too large for the log as a signal to a job, or as the output of a child."""
ONCE = Retry(max_attempts=1)


def estimate(job_id: str) -> Decimal:
    note(job_id, "estimate")
    return Decimal("19.99")


def ask_agent(job_id: str) -> None:
    note(job_id, "agent")
    if is_repaired():  # `TryAgain` would get a further try, whatever the policy says
        raise ConnectionError("the agent has left")
    raise TryAgain("the agent is away", at=FAR_FUTURE)


def shout(job_id: str, text: str) -> str:
    note(job_id, "shout")
    return text.upper()


async def crashed(ctx: StrictContext) -> str:
    """Its worker is killed in the second step."""
    amount = await ctx.step("estimate", estimate, ctx.job_id)
    return f"{2 * amount} from the {await ctx.step('bank', ask_bank, ctx.job_id)}"


async def sleeping(ctx: StrictContext) -> str:
    """Sleeps after a step and a caught failure."""
    amount = await ctx.step("estimate", estimate, ctx.job_id)
    try:
        paid = await ctx.step(Step("card", retry=Retry(give_up_on=(Declined,))), charge_card, ctx.job_id)
    except StepFailed as failure:
        paid = f"{failure.error_type}: {failure.message}"
    await ctx.sleep("premiere", FAR_FUTURE)
    return f"{await ctx.step('bill', note, ctx.job_id, 'bill')} of {2 * amount} after {paid}"


async def between_tries(ctx: StrictContext) -> str:
    """Has one of two tries left."""
    try:
        await ctx.step(Step("agent", retry=Retry(max_attempts=2)), ask_agent, ctx.job_id)
    except StepFailed as failure:
        return failure.message
    return "answered"


async def failed(ctx: StrictContext) -> str:
    """Is dead-lettered by its second step."""
    amount = await ctx.step("estimate", estimate, ctx.job_id)
    return f"{amount} by {await ctx.step(Step('card', retry=ONCE), charge_card, ctx.job_id)}"


def waiting(ctx: StrictContext) -> str:
    """Waits in a thread, after a wait that has timed out."""
    amount = ctx.step_blocking("estimate", estimate, ctx.job_id)
    try:
        return ctx.wait_for_blocking("early", str, timeout=0)
    except SignalTimeout:
        return f"{amount} approved by {ctx.wait_for_blocking('approval', str, timeout=DECADES)}"


async def racing(ctx: StrictContext) -> str:
    """Has a race that is decided, although the loser would win after the repair, and an open one."""

    async def ask() -> str:
        await ctx.step("ask", note, ctx.job_id, "ask")
        return await ctx.wait_for("approval", str, timeout=DECADES)

    first, _ = await ctx.race(
        "funding", bank=ctx.step("bank", ask_bank, ctx.job_id), savings=ctx.step("savings", count_savings)
    )
    second, name = await ctx.race("review", expired=ctx.sleep("patience", FAR_FUTURE), approved=ask())
    return f"{first}, {second} by {name}"


async def count_savings() -> None:
    if is_repaired():
        await asyncio.Event().wait()


async def large(ctx: StrictContext, script: str) -> list[str]:
    """Sleeps with a large payload, a large step and a large signal."""
    loud = await ctx.step("shout", shout, ctx.job_id, script)
    remarks = await ctx.wait_for("remarks", str, timeout=DECADES)
    await ctx.sleep("premiere", FAR_FUTURE)
    return [script, loud, remarks]


async def large_output() -> str:
    return SCRIPT


async def film(ctx: StrictContext, caller: str, scene: str) -> str:
    """The child of calls. The name of the scene says what it does."""
    await ctx.step("film", note, caller, scene)
    if scene == "failing" and not is_repaired():
        raise GiveUp("it rains")
    if scene.startswith("open"):
        return await ctx.wait_for("approval", str, timeout=DECADES)
    return REMARKS if scene == "large" else scene


def declare(queue: str, encryption: Encryption | None) -> App:
    app = App(name=queue, encryption=encryption)
    child = app.job("film", queue=f"{queue}-set")(film)

    def call(ctx: StrictContext, scene: str):
        return ctx.call(scene, child.job(ctx.job_id, scene), key=scene)

    async def gathering(ctx: StrictContext) -> tuple[str, ...]:
        """Has a finished call, two open ones, and one that waits in the engine for the limit."""
        scenes = ("large", "open-1", "open-2", "last")
        return await ctx.gather(*(call(ctx, scene) for scene in scenes), limit=2)

    async def branching(ctx: StrictContext) -> tuple[str, ...]:
        """Has branches with a finished, a failed and an open call."""

        async def film_and_cut(scene: str) -> str:
            try:
                filmed = await call(ctx, scene)
            except CallFailed as failure:
                filmed = f"{failure.state}"
            await ctx.step(f"cut-{scene}", note, ctx.job_id, f"cut-{scene}")
            return filmed

        return await ctx.gather(*map(film_and_cut, ("open-3", "failing", "short")))

    for handler in (
        crashed,
        between_tries,
        failed,
        waiting,
        racing,
        large,
        large_output,
        gathering,
        branching,
    ):
        app.job(handler.__name__, queue=queue, retry=Retry(max_attempts=5, delays=[0.1]))(handler)
    app.job("sleeping", queue=queue, version=2)(sleeping)
    return app


plain = declare("plain", None)
encrypted = declare("encrypted", Encryption(Keys({"first": bytes(range(32))}, current="first")))
APPS = {"plain": plain, "encrypted": encrypted}
