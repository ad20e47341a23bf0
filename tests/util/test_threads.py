"""Work on the event loop of another thread."""

import asyncio
from concurrent.futures import wait

import pytest

from tidelog.util.threads import LoopThread


@pytest.mark.parametrize("fails", [False, True])
async def test_the_caller_continues_after_the_calls_that_quick_work_has_sent_it(monkeypatch, fails):
    caller, calls, start = asyncio.get_running_loop(), [], asyncio.run_coroutine_threadsafe

    def start_and_fall_behind(work, loop):
        wait([started := start(work, loop)])
        return started

    async def work():
        caller.call_soon_threadsafe(calls.append, "sent")
        if fails:
            raise LookupError

    monkeypatch.setattr(asyncio, "run_coroutine_threadsafe", start_and_fall_behind)
    thread = LoopThread("quick")
    thread.start(asyncio.Event().wait)
    try:
        await thread.run(work())
        calls.append("returned")
    except LookupError:
        calls.append("raised")
    finally:
        thread.cancel()
        wait([thread.ended])
    assert calls == ["sent", "raised" if fails else "returned"]
