"""Keeps all connection pools small, since hosts, roles and web processes multiply them.

A pool limits how many statements run concurrently, so they share one or two connections. The limit is
soft: a statement that has waited long gets another connection. So a lock, a slow query or a distant server
delays the other statements only by a bounded time.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

SMALL_POOL_CONNECTIONS: Final = 3
GROWN_POOL_CONNECTIONS: Final = 5
SMALL_POOL_IDLE_SECONDS: Final = 5.0
_PATIENCE_SECONDS: Final = 0.5
_HURRY_SECONDS: Final = 3.0
_STUCK_SECONDS: Final = 2.0


@dataclass(slots=True, eq=False)
class _Permit:
    """The block of one statement."""

    acquire: Callable[[_Permit], Awaitable[None]]
    release: Callable[[_Permit], None]

    async def __aenter__(self) -> None:
        await self.acquire(self)

    async def __aexit__(self, *_: object) -> None:
        self.release(self)


class StatementLimiter:
    """A semaphore that lets few statements of a pool run concurrently. Use it on one event loop.

    Every statement passes it, so its cost counts: one that need not wait gets no timer and no generator.
    """

    def __init__(self, permits: int) -> None:
        self._permits = asyncio.Semaphore(permits)
        self._expiries: dict[_Permit, float] = {}
        """The permits that are taken, the oldest first, and when each of them is taken back."""
        self._timer: asyncio.TimerHandle | None = None
        self._hurries_until = 0.0

    def hurry(self) -> None:
        """For a few seconds, let no statement wait for a permit."""
        self._hurries_until = time.monotonic() + _HURRY_SECONDS

    def permit(self) -> AbstractAsyncContextManager[None]:
        """Wait for a permit, or continue without one after a while. A slow block loses its permit."""
        return _Permit(self._acquire, self._release)

    async def _acquire(self, permit: _Permit) -> None:
        if await self._wait_for_permit():
            self._expiries[permit] = time.monotonic() + _PATIENCE_SECONDS
            if self._timer is None:
                self._expire_permits()

    def _release(self, permit: _Permit) -> None:
        if self._expiries.pop(permit, None) is not None:
            self._permits.release()

    async def _wait_for_permit(self) -> bool:
        if not self._permits.locked():
            return await self._permits.acquire()
        if time.monotonic() >= self._hurries_until:
            with suppress(TimeoutError):
                async with asyncio.timeout(_PATIENCE_SECONDS):
                    return await self._permits.acquire()
        return False

    def _expire_permits(self) -> None:
        """Take back the permits of slow statements, and set the timer for the oldest other one."""
        self._timer = None
        for permit, expiry in list(self._expiries.items()):
            if (seconds := expiry - time.monotonic()) > 0:
                self._timer = asyncio.get_running_loop().call_later(seconds, self._expire_permits)
                return
            self._release(permit)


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
