"""Keeps roles running in a process that has no supervisor."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from tidelog.runtime.health import RoleWatch
from tidelog.runtime.roles import OpenRole
from tidelog.util.clock import Backoff, gather, pause, unless_stopped
from tidelog.util.together import meanwhile
from tidelog_events.errors import TidelogError

_logger: Final = logging.getLogger("tidelog")

_LONGEST_PAUSE: Final = 30.0
_EFFECTS: Final = {"worker": ", so this process runs no jobs", "engine": ", so jobs and enqueues may wait"}


@asynccontextmanager
async def kept_running(
    roles: Mapping[str, OpenRole], watch: RoleWatch, *, must_start: bool = True
) -> AsyncIterator[None]:
    """Run roles during the block, and restart each one that fails. Raises the errors of their stop.

    With `must_start`, the block begins when all are open, and an error before that is raised.
    An exception in the block stops them without a grace time.
    """
    stop, unopened = asyncio.Event(), set(roles if must_start else ())
    are_open = asyncio.Event()

    async def keep(name: str) -> None:
        backoff = Backoff(1.0, _LONGEST_PAUSE)
        while not stop.is_set():
            began = time.monotonic()
            try:
                async with AsyncExitStack() as stack:
                    opening = stack.enter_async_context(roles[name]())
                    # A restart may hang on the service that has made the role fail.
                    role = await (unless_stopped(stop, opening) if name in watch.failures else opening)
                    if role is None:
                        return
                    watch.failures.pop(name, None)
                    unopened.discard(name)
                    if not unopened:
                        are_open.set()
                    await role(stop)
            except Exception as error:
                if name in unopened or (stop.is_set() and name not in watch.failures):
                    raise
                if time.monotonic() - began > _LONGEST_PAUSE:
                    backoff.reset()
                seconds = backoff.take()
                watch.failures[name] = str(error) if isinstance(error, TidelogError) else type(error).__name__
                message = "Tidelog's %s has failed%s. It restarts in %.0f s."
                _logger.exception(message, name, _EFFECTS.get(name, ""), seconds)
                await pause(stop, seconds)

    async def keep_all() -> None:
        try:
            await gather(map(keep, roles))
        finally:
            are_open.set()
            for name in roles:
                watch.failures.pop(name, None)

    async with meanwhile(keep_all()) as ended:
        if unopened:
            await are_open.wait()
        if unopened:
            await ended
        yield
        stop.set()
        await ended
