"""Keeps the connection pools of a web process small, since a web server multiplies them by its processes.

A small pool limits how many statements run concurrently, so they share one or two connections. The limit is
soft: a statement that has waited long gets another connection. So a lock, a slow query or a distant server
delays the other statements only by a bounded time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final

SMALL_POOL_CONNECTIONS: Final = 3
SMALL_POOL_IDLE_SECONDS: Final = 5.0
_PATIENCE_SECONDS: Final = 0.5
_HURRY_SECONDS: Final = 3.0

_blocks: Final[list[None]] = []
"""One item for each open block of `small_pools`."""


@contextmanager
def small_pools() -> Iterator[None]:
    """Keep each pool small that any thread opens during the block, such as that of a mounted dashboard."""
    _blocks.append(None)
    try:
        yield
    finally:
        _blocks.pop()


def limiter_for_new_pool(permits: int) -> StatementLimiter | None:
    """The limiter of a pool that must be small. Outside of `small_pools`, a pool has none."""
    return StatementLimiter(permits) if _blocks else None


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

        with suppress(TimeoutError):
            async with asyncio.timeout(0 if time.monotonic() < self._hurries_until else _PATIENCE_SECONDS):
                has_permit = await self._permits.acquire()
        timer = asyncio.get_running_loop().call_later(_PATIENCE_SECONDS, release)
        try:
            yield
        finally:
            timer.cancel()
            release()
