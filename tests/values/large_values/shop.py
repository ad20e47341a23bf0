"""The application of `test_processes.py`. Files in its folder tell it when to fail."""

import os
import signal
from pathlib import Path

from tidelog import App, ObserverContext, Retry, Source, StrictContext
from tidelog.encryption import Encryption, Keys
from tidelog.values.large import LargeValues


def make_app(settings=None, *, encrypts=False):
    keys = Keys({"k": bytes(range(32))}, current="k")
    app = App(settings, encryption=Encryption(keys) if encrypts else None)

    @app.job("shout", retry=Retry(20, delays=[0]))
    def shout(ctx: StrictContext, text: str) -> str:
        return ctx.step_blocking("upper", lambda: text.upper()) + "!"

    @app.job("repeat", retry=Retry(1))
    def repeat(times: int) -> str:
        return "r" * times

    @app.job("caller")
    async def caller(ctx: StrictContext) -> int:
        text = await ctx.call("child", repeat.job(times=100_000), key="child")
        await ctx.wait_for("go", timeout=3_600)
        return len(text)

    @app.observer("watch", states=["Succeeded"], wire_names=["repeat"], retry=Retry(1))
    def watch(ctx: ObserverContext) -> None:
        assert not Path("refuse").exists()
        Path(f"seen-{len(ctx.transition.output) - 2}").touch()

    if topic := os.environ.get("TIDELOG_TEST_TOPIC"):

        @app.job("pipe", source=Source(f"{topic}-in", start="beginning"), sink=f"{topic}-out")
        def pipe(text: str) -> str:
            return text.upper()

    app.shout = shout
    return app


def die_after_put(number):
    """Kill this process between the store and the log."""
    put, done = LargeValues.put, []

    async def put_and_die(*arguments):
        done.append(await put(*arguments))
        if len(done) == number:
            os.kill(os.getpid(), signal.SIGKILL)
        return done[-1]

    LargeValues.put = put_and_die


if "TIDELOG_TEST_DIE_AFTER" in os.environ:
    die_after_put(int(os.environ["TIDELOG_TEST_DIE_AFTER"]))
app = make_app(encrypts=bool(os.environ.get("TIDELOG_TEST_ENCRYPTS")))
