"""The one loop that restarts roles. Its callers say which failures it survives, and what they log."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from tidelog.util.clock import Backoff, pause


async def keep_running(
    run: Callable[[], Awaitable[bool | None]],
    stop: asyncio.Event,
    on_failure: Callable[[Exception, float], float | None],
    pauses: tuple[float, float],
) -> None:
    """Call `run` again after each failure, until it returns or `stop` is set.

    Args:
        run: opens the role and runs it. It returns True to be called again at once.
        stop: ends a pause, and prevents the next call.
        on_failure: gets the error and the seconds until the next call. It may return other seconds, and
            raises the error to give up.
        pauses: the first and the longest pause. They double, unless the role ran for longer than the longest.
    """
    backoff = Backoff(*pauses)
    while not stop.is_set():
        began = time.monotonic()
        try:
            if not await run():
                return
            backoff.reset()
        except Exception as error:  # noqa: BLE001  `on_failure` decides
            if time.monotonic() - began > pauses[1]:
                backoff.reset()
            await pause(stop, on_failure(error, backoff.seconds) or backoff.take())
