"""Keeps a process to few connections, for web servers, which multiply each one by their processes.

In a sparing pool, statements take turns on one or two connections. Only a statement that has waited long gets
another one, so a lock, a slow query or a distant server delays the others by a bounded time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final

SPARING_CONNECTIONS: Final = 3
SPARING_IDLE_SECONDS: Final = 5.0
_PATIENCE_SECONDS: Final = 0.5
_HURRY_SECONDS: Final = 3.0

_blocks: Final[list[None]] = []


@contextmanager
def sparing_connections() -> Iterator[None]:
    """Make the pools sparing that any thread opens during the block, such as those of a mounted dashboard."""
    _blocks.append(None)
    try:
        yield
    finally:
        _blocks.pop()


def turns_if_sparing(at_once: int) -> StatementTurns | None:
    """The turns for a new pool. None if its statements may all run at once."""
    return StatementTurns(at_once) if _blocks else None


class StatementTurns:
    """Lets few statements of a pool run at once. Use it on one event loop."""

    def __init__(self, at_once: int) -> None:
        self._free = asyncio.Semaphore(at_once)
        self._hurries_until = 0.0

    def hurry(self) -> None:
        """Let statements run without a turn for a few seconds."""
        self._hurries_until = time.monotonic() + _HURRY_SECONDS

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Wait for a turn, or continue without one after a while. A slow block loses its turn."""
        has_turn = False

        def pass_on() -> None:
            nonlocal has_turn
            if has_turn:
                has_turn = False
                self._free.release()

        with suppress(TimeoutError):
            async with asyncio.timeout(0 if time.monotonic() < self._hurries_until else _PATIENCE_SECONDS):
                has_turn = await self._free.acquire()
        timer = asyncio.get_running_loop().call_later(_PATIENCE_SECONDS, pass_on)
        try:
            yield
        finally:
            timer.cancel()
            pass_on()
