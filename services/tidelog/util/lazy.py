"""`Lazy`: a connection that is opened on first use."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Generic, TypeVar

T = TypeVar("T")


class Lazy(Generic[T]):
    """A connection that is opened on first use, so that its owner also works while the service is away."""

    def __init__(self, open_it: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        self._open = open_it
        self._opening = asyncio.Lock()
        self._stack = AsyncExitStack()
        self._opened: T | None = None

    async def get(self) -> T:
        """The connection. If it cannot be opened, the next call tries again."""
        async with self._opening:
            if self._opened is None:
                self._opened = await self._stack.enter_async_context(self._open())
            return self._opened

    async def close(self) -> None:
        """Close it. The next use opens it again."""
        async with self._opening:
            self._opened = None
            await self._stack.aclose()
