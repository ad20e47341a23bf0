"""Keeps all connection pools small, since hosts, roles and web processes multiply them.

A pool limits how many statements run concurrently, so they share one or two connections. The limit is
soft: a statement that has waited long gets another connection. So a lock, a slow query or a distant server
delays the other statements only by a bounded time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Final

SMALL_POOL_CONNECTIONS: Final = 3
GROWN_POOL_CONNECTIONS: Final = 5
SMALL_POOL_IDLE_SECONDS: Final = 5.0
_PATIENCE_SECONDS: Final = 0.5
_HURRY_SECONDS: Final = 3.0
_STUCK_SECONDS: Final = 2.0


class StatementLimiter:
    """A semaphore that lets few statements of a pool run concurrently. Use it on one event loop."""

    def __init__(self, permits: int) -> None:
        self._permits = asyncio.Semaphore(permits)
        self._hurries_until = 0.0

    def hurry(self) -> None:
        """For a few seconds, let no statement wait for a permit."""
        self._hurries_until = time.monotonic() + _HURRY_SECONDS

    @asynccontextmanager
    async def permit(self) -> AsyncIterator[None]:
        """Wait for a permit, or continue without one after a while. A slow block loses its permit."""
        has_permit = False

        def release() -> None:
            nonlocal has_permit
            if has_permit:
                has_permit = False
                self._permits.release()

        if not self._permits.locked():  # this saves most statements a timer
            has_permit = await self._permits.acquire()
        elif time.monotonic() >= self._hurries_until:
            with suppress(TimeoutError):
                async with asyncio.timeout(_PATIENCE_SECONDS):
                    has_permit = await self._permits.acquire()
        timer = asyncio.get_running_loop().call_later(_PATIENCE_SECONDS, release)
        try:
            yield
        finally:
            timer.cancel()
            release()


class Places:
    """Keeps a burst within three connections, but lets the pool grow once three statements are stuck.

    Each statement needs one of three places. A stuck statement gives its place up if other stuck ones hold
    the rest, so that the next one can take another connection. Use it on one event loop.
    """

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(SMALL_POOL_CONNECTIONS)
        self._stuck: set[ExitStack] = set()

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Wait for a place, without a time limit."""
        await self._free.acquire()
        with ExitStack() as place:
            place.callback(self._free.release)
            timer = asyncio.get_running_loop().call_later(_STUCK_SECONDS, self._on_stuck, place)
            place.callback(timer.cancel)
            yield

    def _on_stuck(self, place: ExitStack) -> None:
        if len(self._stuck) == SMALL_POOL_CONNECTIONS - 1:
            place.close()
        else:
            self._stuck.add(place)
            place.callback(self._stuck.remove, place)
