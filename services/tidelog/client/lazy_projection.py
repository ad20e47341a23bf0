"""A client's connection to Postgres, which its first read opens."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from tidelog.client.errors import ClientClosed, NoProjection
from tidelog.client.waiting import keep_on, run_on
from tidelog.util.lazy import Lazy

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

ProjectionOpener: TypeAlias = Callable[[], Awaitable["Projection"]]


class LazyProjection:
    """A client's connection to Postgres. The first read opens it.

    Args:
        opener: connects to Postgres. Without it, reads raise `NoProjection`.
        loop: the event loop that keeps the connection, if other event loops may use it too.
    """

    def __init__(
        self, opener: ProjectionOpener | None, loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        self._loop = loop
        self._opener = opener
        self._connection = Lazy["Projection"](self._connect)
        self._is_closed = False

    async def open(self) -> Projection:
        """Connect if necessary. Raises `NoProjection` or `ClientClosed`."""
        get = self._connection.get
        return await (get() if self._loop is None else run_on(self._loop, get)())

    async def _connect(self) -> Projection:
        if self._opener is None:
            raise NoProjection(
                "This client was opened without Postgres, so it cannot read jobs. Use App.client(), "
                "or pass a projection to Client.open()."
            )
        if self._is_closed:
            raise ClientClosed("The client was closed.")
        projection = await self._opener()
        return projection if self._loop is None else keep_on(self._loop, projection)

    async def close(self) -> None:
        """Close the connection. Later reads raise `ClientClosed`."""
        self._is_closed = True
        await self._connection.close()


@asynccontextmanager
async def lazy_projection(postgres: str) -> AsyncIterator[LazyProjection]:
    """A `LazyProjection` for code without a client. It is closed after the block."""
    from tidelog_projections.projection import Projection

    projection = LazyProjection(partial(Projection.connect, postgres))
    try:
        yield projection
    finally:
        await projection.close()
