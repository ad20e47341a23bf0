"""A requeue that tries the caught failures again, and keeps what has succeeded."""

from contextlib import suppress

import pytest
from tests.handler.durable.test_steps import JOB, recorded, started

from tidelog import App, CallFailed, GiveUp, StepFailed, StrictContext
from tidelog.encryption import Encryption, Keys


@pytest.mark.parametrize("encryption", [None, Encryption(Keys({"1": bytes(32)}))], ids=["plain", "encrypted"])
async def test_a_loop_sends_only_its_missing_letters(encryption) -> None:
    sent, unreachable = [], {"bob", "dan"}

    def send(to: str) -> None:
        if to in unreachable:
            raise ConnectionError(to)
        sent.append(to)

    async def handler(ctx: StrictContext) -> None:
        for to in ("ann", "bob", "cy", "dan", "eve"):
            with suppress(StepFailed):
                await ctx.step(to, send, to)
        if len(sent) < 5:
            raise GiveUp

    async with await started(handler, app=App(encryption=encryption)) as h:
        await h.run_until_idle()
        for name in ("dan", "bob"):
            unreachable.remove(name)
            await h.requeue(JOB, retry_failed=True)
            await h.run_until_idle()
        assert (await h.get(JOB)).state == "Succeeded"
        assert sent == [name for name, _ in await recorded(h)] == ["ann", "cy", "eve", "dan", "bob"]


async def test_a_call_whose_failure_was_caught_gets_its_next_try() -> None:
    app, tries, notes = App(), [], []

    @app.job("ship")
    async def ship() -> None:
        tries.append(len(tries) + 1)
        if len(tries) == 1:
            raise GiveUp

    async def handler(ctx: StrictContext) -> None:
        with suppress(CallFailed):
            await ctx.call("ship", ship.job())
        await ctx.step("note", notes.append, "noted")
        if len(tries) == 1:
            raise GiveUp

    async with await started(handler, app=app) as h:
        await h.run_until_idle()
        await h.requeue(JOB)
        await h.run_until_idle()
        assert tries == [1]
        await h.requeue(JOB, retry_failed=True)
        await h.run_until_idle()
        assert (tries, notes, (await h.get(JOB)).state) == ([1, 2], ["noted"], "Succeeded")
