"""An application that fails in every place, and reports to Sentry.

The tests enqueue the value. The secrets are computed, so that Sentry cannot quote them from this file.
"""
# ruff: noqa: ARG001  Sentry reads the arguments

import asyncio
import logging
import os
from contextlib import contextmanager
from dataclasses import dataclass

from sentry_file import start_sentry

from tidelog import App, ObserverContext, Redactor, Retry, Sink, StrictContext, current_job
from tidelog.encryption import Encryption, Keys

ONCE = Retry(1)
logger = logging.getLogger("shop")


@dataclass
class Payment:
    value: str


def refuse(value):
    password = "2retnuh"[::-1]
    raise ConnectionError(f"no answer from https://shop:{password}@bank.example, pin={password}")


async def capture(ctx, call_next):
    try:
        await call_next()
    except Exception:
        if ctx.wire_name == "captured":
            sentry.capture_exception()
        raise


@contextmanager
def hook():
    yield
    if current_job().wire_name == "hook":
        refuse(None)


encryption = Encryption(Keys({"k": bytes(32)})) if os.environ.get("ENCRYPT") else None
app = App(encryption=encryption, redact=Redactor(names=["pin"]), middleware=[capture], thread_hooks=[hook])
# Only now, as in an application that does it in its lifespan.
sentry = start_sentry(
    logging.WARNING if "SINK" in os.environ else logging.ERROR,
    attach_stacktrace=True,
    before_send=lambda event, _: event | {"release": "seen by the application"},
)


@app.job("async", retry=ONCE)
async def in_task(value: str) -> None:
    refuse(value)


@app.job("thread", retry=ONCE)
def in_thread(value: str) -> None:
    refuse(value)


@app.job("hook", retry=ONCE)
def in_hook(value: str) -> None:
    pass


@app.job("step", retry=ONCE)
async def in_step(ctx: StrictContext, value: str) -> None:
    await ctx.step("pay", lambda: refuse(value))


@app.chunk("chunk", size=1, wait=0.01, retry=Retry(2, delays=[0]))
def in_chunk(values: list[Payment]) -> None:
    refuse(values)


@app.job("timeout", retry=ONCE, timeout=0.1)
async def too_slow(value: str) -> None:
    await asyncio.Event().wait()


@app.job("mistyped", retry=ONCE)
def mistyped(value: int) -> None:
    pass


@app.job("harmless", retry=ONCE)
def harmless(value: str) -> None:
    raise LookupError("no such customer")


@app.job("captured", retry=ONCE)
async def captured(value: str) -> None:
    raise LookupError


@app.job("logs")
async def logs(value: str) -> None:
    def complain(passed: str) -> None:
        logger.error("The bank is slow.")

    complain(value)
    await asyncio.to_thread(complain, value)


@app.job("observed", sink=Sink(os.environ["SINK"], encode=refuse) if "SINK" in os.environ else None)
def observed(value: str) -> str:
    return value


@app.observer("ledger", states=["Succeeded"], retry=ONCE, start="beginning")
async def ledger(ctx: ObserverContext) -> None:
    refuse(ctx.transition.output)
