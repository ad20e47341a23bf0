"""The class of all of Tidelog's own connections, whose statements Sentry does not record."""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from inspect import getmembers, iscoroutinefunction, markcoroutinefunction
from typing import TYPE_CHECKING, Any

import asyncpg

from tidelog_postgres.unrecorded import unrecorded

if TYPE_CHECKING:
    _Base = asyncpg.Connection[asyncpg.Record]
else:
    _Base = asyncpg.Connection


class UnrecordedConnection(_Base):
    """A connection whose async methods all run within `unrecorded`."""

    async def cursor(self, *args: Any, **options: Any) -> AsyncIterator[asyncpg.Record]:  # type: ignore[override]
        """Iterate over the rows of a query, within a transaction."""
        rows = aiter(super().cursor(*args, **options))
        while (row := await _await_unrecorded(anext(rows, None))) is not None:
            yield row


async def _await_unrecorded[T](call: Awaitable[T]) -> T:
    with unrecorded():
        return await call


def _unrecorded_method(name: str) -> Callable[..., Awaitable[Any]]:
    @markcoroutinefunction
    def method(self: _Base, *args: Any, **options: Any) -> Awaitable[Any]:
        # Sentry may replace asyncpg's method at any time.
        call: Awaitable[Any] = getattr(_Base, name)(self, *args, **options)
        return _await_unrecorded(call) if "sentry_sdk" in sys.modules else call

    return method


for _name, _ in getmembers(_Base, iscoroutinefunction):
    if not _name.startswith("_"):
        setattr(UnrecordedConnection, _name, _unrecorded_method(_name))
