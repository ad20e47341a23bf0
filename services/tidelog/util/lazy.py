"""`Lazy`: a connection that is opened on first use."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any, Generic, Self, TypeVar, cast

T = TypeVar("T")


class Lazy(Generic[T]):
    """A connection that is opened on first use, so that its owner also works while the service is away.

    `open_it` returns a context manager. Or it is an async function, whose result has an async `close`.
    """

    def __init__(self, open_it: Callable[[], AbstractAsyncContextManager[T] | Awaitable[T]]) -> None:
        self._open = open_it
        self._opening = asyncio.Lock()
        self._stack = AsyncExitStack()
        self._opened: T | None = None

    async def get(self) -> T:
        """The connection. If it cannot be opened, the next call tries again."""
        async with self._opening:
            if self._opened is None:
                self._opened = await self._enter(self._open())
            return self._opened

    async def _enter(self, opening: AbstractAsyncContextManager[T] | Awaitable[T]) -> T:
        if isinstance(opening, AbstractAsyncContextManager):
            return await self._stack.enter_async_context(opening)
        connection = await opening
        self._stack.push_async_callback(cast("Any", connection).close)
        return connection

    async def close(self) -> None:
        """Close it. The next use opens it again."""
        async with self._opening:
            self._opened = None
            await self._stack.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
