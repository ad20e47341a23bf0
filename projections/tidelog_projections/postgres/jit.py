"""Keeps Postgres from compiling our statements behind a connection pooler.

JIT compiles a statement for every call if its estimated cost is high. That takes longer than running it, and
the estimates grow with the tables. A direct connection turns JIT off for its session, and the functions of
the log do so for each call. A pooler shares its sessions with the application, so there a setting may last
only for a transaction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import asyncpg

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    _Base = asyncpg.Connection[asyncpg.Record]
else:
    _Base = asyncpg.Connection

NO_JIT: Final = "SET LOCAL jit_above_cost = -1"
"""With `jit = off` instead, asyncpg would leave that setting in the session after it has looked up a type."""
_ARRAYS: Final = "SELECT NULL::integer[], NULL::bigint[], NULL::boolean[], NULL::bytea[]"


async def look_up_types(connection: _Base) -> None:
    """Let asyncpg look up the types of the log's arguments now, in a transaction.

    It turns JIT off before a lookup, and on again afterwards. Without a transaction, a pooler may send these
    three statements to three sessions.
    """
    await connection.execute("BEGIN")
    await connection.fetch(_ARRAYS)
    await connection.execute("COMMIT")


class PooledConnection(_Base):
    """With `avoids_jit`, it runs every query in a transaction that begins with `NO_JIT`."""

    avoids_jit = False

    async def execute(self, query: str, *args: Any, **options: Any) -> Any:
        if self.avoids_jit and query.startswith("BEGIN"):
            query = f"{query}; {NO_JIT}"
        if not args:  # a script, which may control transactions itself
            return await super().execute(query, **options)
        return await self._without_jit(super().execute, query, *args, **options)

    async def fetch(self, *args: Any, **options: Any) -> Any:
        return await self._without_jit(super().fetch, *args, **options)

    async def fetchrow(self, *args: Any, **options: Any) -> Any:
        return await self._without_jit(super().fetchrow, *args, **options)

    async def fetchval(self, *args: Any, **options: Any) -> Any:
        return await self._without_jit(super().fetchval, *args, **options)

    async def _without_jit(self, run: Callable[..., Awaitable[Any]], *args: Any, **options: Any) -> Any:
        if not self.avoids_jit or self.is_in_transaction():
            return await run(*args, **options)
        async with self.transaction():
            return await run(*args, **options)
