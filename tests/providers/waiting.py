"""How a test waits for a condition that has no event: `wait_until` blocks, and `until` is awaited.

Both repeat a function until its result is true, and return that result. Neither suits virtual time.
"""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

_SECONDS = 60.0
_FIRST_PAUSE_SECONDS = 0.02
"""Asking again at once would take the CPU time of the processes that a test waits for."""
_LONGEST_PAUSE_SECONDS = 0.2
_PAUSE_FACTOR = 4
"""After a slow call, such as a command, the pause may be this many times as long as the call."""


def wait_until(condition: Callable[[], Any], seconds: float = _SECONDS) -> Any:
    """Wait in this thread. The test fails after `seconds`."""
    began = called_at = time.monotonic()
    while not (result := condition()):
        now = time.monotonic()
        waited = now - began
        assert waited < seconds, f"The result was still {result!r} after {seconds:g} s."
        longest = max(_LONGEST_PAUSE_SECONDS, _PAUSE_FACTOR * (now - called_at))
        time.sleep(min(_FIRST_PAUSE_SECONDS + waited / 5, longest))
        called_at = time.monotonic()
    return result


async def until(condition: Callable[[], Any], seconds: float = _SECONDS, *, pause: float = 0.01) -> Any:
    """Wait on the event loop for a function, async or not. Raises `TimeoutError` after `seconds`.

    With `pause=0`, the function is called in each pass of the event loop, so a test can act at once.
    """
    async with asyncio.timeout(seconds):
        while True:
            result = condition()
            if inspect.iscoroutine(result):
                result = await result
            if result:
                return result
            await asyncio.sleep(pause)
