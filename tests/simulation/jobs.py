"""The application: jobs whose arguments say what they do, and an observer. All keep journals."""

import asyncio
import socket
import time
from contextlib import suppress

from tests.simulation.conditions import Fault
from tests.simulation.ledger import Invariant
from tests.torture.jobs import OBSERVED_STATES, RACE, SIGNAL, Kind
from tests.torture.journal import record_step, recorded

from tidelog import App, CallFailed, JobContext, ObserverContext, Retry, SignalTimeout, Snooze, StrictContext

RETRY = Retry(max_attempts=1_000, delays=[0.5, 2])
"""An expired lease counts as an attempt, and faults must not use up the attempts of a job."""
NEVER = 60 * 86_400
"""Seconds that no run lasts."""
OBSERVER = "simulation"
TIMEOUT_SECONDS = 16

app = App(redact=None)


@app.job("scripted", retry=RETRY, timeout=TIMEOUT_SECONDS)
async def scripted(ctx: JobContext, script: str, seconds: float, other_queue: str) -> int:
    """Work for some seconds, and do what the script says."""
    return await _run_script(ctx, script, seconds, other_queue, None)


@app.job("durable", retry=RETRY, timeout=TIMEOUT_SECONDS)
async def durable(
    ctx: StrictContext, script: str, seconds: float, other_queue: str, calls: dict | None = None
) -> int:
    """As `scripted`, after any `calls`. It also has the script "steps"."""
    return await _run_script(ctx, script, seconds, other_queue, calls)


def handler_of(payload):
    return durable if "calls" in payload or payload["script"] == "steps" else scripted


async def _run_script(ctx, script, seconds, other_queue, calls):
    """`ctx.state` is the installation."""
    ledger = ctx.state.ledger
    with recorded(ledger.handlers, ctx):
        if script in ("steps", "progress", "resume"):
            ledger.report(Invariant.PROMISES, *ledger.cursors.check_read(ctx))
        await hang_if_due(ctx.state.conditions)
        if calls is not None:
            await _make_calls(ctx, **calls)
        if script == "steps":
            await _run_steps(ctx, seconds)
        elif script == "spread":
            _follow_up(ctx, other_queue)
        elif script == "progress":
            ctx.progress(1, 2)
            _save_cursor(ctx, ctx.lease)
        await asyncio.sleep(seconds)
        if script == "kill":
            ctx.state.kill(socket.gethostname(), 1.0)
            await asyncio.sleep(NEVER)
        if script == "resume":
            _resume(ctx)
        if script in ("snooze", "pause") and ctx.attempt == 1:
            raise Snooze(delay=2, pause_queue=script == "pause")
        # After a requeue, the lease may be even.
        if {"fail": True, "fail once": ctx.attempt == 1, "gamble": ctx.lease % 2}.get(script):
            raise RuntimeError(script)
        return ctx.attempt


async def hang_if_due(conditions):
    """Ignore all cancellations, until some time after the handler's timeout."""
    if conditions.strikes(Fault.HANGING_HANDLERS, socket.gethostname()):
        until = time.monotonic() + TIMEOUT_SECONDS + conditions.rng.choice([2, 10, NEVER])
        while time.monotonic() < until:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(until - time.monotonic())


def _save_cursor(ctx, value):
    ctx.save_cursor(value)
    ctx.state.ledger.cursors.saved(ctx)


def _resume(ctx):
    """It fails, snoozes and succeeds. Only its cursor tells it which of these is next."""
    _save_cursor(ctx, (ctx.cursor or 0) + 1)
    if ctx.cursor == 1:
        raise RuntimeError("resume")
    if ctx.cursor == 2:
        raise Snooze(delay=0.5)


async def _step(ctx: JobContext, name: str, seconds: float) -> int:
    record_step(ctx.state.ledger.handlers, ctx, name)
    await asyncio.sleep(seconds)
    return ctx.attempt


async def _run_steps(ctx, seconds):
    await ctx.gather(*(ctx.step(name, _step, ctx, name, 1 + seconds / 2) for name in "ab"))
    _save_cursor(ctx, ctx.attempt)
    ctx.state.ledger.waits.begin(ctx, "sleeps", 2 if seconds else 1)
    await ctx.gather(ctx.sleep("nap", 1), *([ctx.sleep("rest", 2)] if seconds else []))
    ctx.state.ledger.waits.end(ctx, "sleeps")
    is_steered = f"/{Kind.STEERED}." in ctx.job_id
    with suppress(SignalTimeout):
        await ctx.wait_for(SIGNAL, timeout=4 if is_steered else NEVER)
    await ctx.step("c", _step, ctx, "c", 0)
    if is_steered and ctx.lease % 2:
        raise RuntimeError("so that it can be requeued with its steps")


async def _make_calls(ctx, how, children, catches):
    """Each child is the payload and the options of a call. `how` says how the handler waits for them."""
    ledger = ctx.state.ledger

    def call(name):
        payload, options = children[name]
        retry = Retry(max_attempts=options["retry"], delays=[0.5])
        return ctx.call(name, handler_of(payload).job(**payload), **options | {"retry": retry})

    async def checked(name):
        with suppress(*[CallFailed] * catches):
            ledger.report(Invariant.CALLS, *ledger.calls.check_output(ctx, name, await call(name)))

    if how == "in turn":
        for name in children:
            await checked(name)
    elif how == "all":  # without a function around them, so that the job waits with `all_calls`
        with suppress(*[CallFailed] * catches):
            for name, output in zip(children, await ctx.gather(*map(call, children)), strict=True):
                ledger.report(Invariant.CALLS, *ledger.calls.check_output(ctx, name, output))
    elif how == "beside a step":
        await ctx.gather(*map(checked, children), ctx.step("a", _step, ctx, "a", 1))
    else:
        await ctx.race(RACE, **{name: checked(name) for name in children}, nap=ctx.sleep("nap", 1.5))
    await ctx.step("c", _step, ctx, "c", 0)


def _follow_up(ctx, other_queue):
    """One job in its own queue and batch, and one in another queue."""
    key = ctx.job_id.partition("/")[2]
    job = scripted.job(script="work", seconds=0.0, other_queue="")
    own = ctx.follow_up(job, queue=ctx.queue, key=f"{Kind.ASYNC}.in-{key}", same_batch=bool(ctx.member_of))
    other = ctx.follow_up(job, queue=other_queue, key=f"{Kind.ASYNC}.after-{key}", parents=[ctx.job_id])
    ctx.state.ledger.audit.sent([own, other])


def observer_of(ledger, conditions, cycle):
    """It takes time for some events, and fails at others. Some of those succeed only in a redrive."""

    async def observe(ctx: ObserverContext) -> None:
        lot = ctx.sequence % cycle
        await hang_if_due(conditions)
        if (lot == 0 and not ctx.is_redrive) or (lot == 1 and ctx.try_number == 1):
            raise RuntimeError("not this time")
        if lot in (2, 3):
            await asyncio.sleep(3)
        if lot % 2 == 0:
            ledger.check_lookup(ctx.transition, await ctx.job())
        ledger.observed(ctx)

    observers = App(redact=None)
    retry = Retry(max_attempts=2, delays=[0.5])
    observers.observer(OBSERVER, states=OBSERVED_STATES, start="beginning", timeout=5, retry=retry)(observe)
    [definition] = observers.observers
    return definition
