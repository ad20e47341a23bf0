"""Keeps Postgres from compiling our statements behind a connection pooler.

JIT compiles a statement for every call if its estimated cost is high. That takes longer than running it, and
the estimates grow with the tables. A direct connection turns JIT off for its session, and the functions of
the log do so for each call. A pooler shares its sessions with the application, so there a setting may last
only for a transaction.
"""

import asyncio
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from tidelog_postgres.silence import MARK_TRANSACTION
from tidelog_postgres.unrecorded_connection import UnrecordedConnection

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from asyncpg import Connection, Record

NO_JIT: Final = "SET LOCAL jit_above_cost = -1"
"""With `jit = off` instead, asyncpg would leave that setting in the session after it has looked up a type."""
_BEGIN: Final = f"START TRANSACTION; {NO_JIT}; {MARK_TRANSACTION}"
_ROLLBACK_SECONDS: Final = 2.0
_ARRAYS: Final = "SELECT NULL::integer[], NULL::bigint[], NULL::boolean[], NULL::bytea[]"


@asynccontextmanager
async def without_jit(connection: Connection[Record]) -> AsyncIterator[None]:
    """A transaction without JIT. Unlike asyncpg's, it does not keep a cancelled caller waiting for long."""
    try:
        await connection.execute(_BEGIN)
        yield
        await connection.execute("COMMIT")
    except BaseException:
        with suppress(Exception), ExitStack() as unless_rolled_back:
            unless_rolled_back.callback(connection.terminate)
            async with asyncio.timeout(_ROLLBACK_SECONDS):
                await connection.execute("ROLLBACK")
            unless_rolled_back.pop_all()
        raise


async def look_up_types(connection: Connection[Record]) -> None:
    """Let asyncpg look up the types of the log's arguments now, in a transaction.

    It turns JIT off before a lookup, and on again afterwards. Without a transaction, a pooler may send these
    three statements to three sessions.

    After an error or a cancellation, the caller must terminate the connection at once. A `ROLLBACK` would
    wait for asyncpg's cancel request, and such requests can crash PgBouncer 1.18.
    """
    await connection.execute(_BEGIN)
    await connection.fetch(_ARRAYS)
    await connection.execute("COMMIT")


class PooledConnection(UnrecordedConnection):
    """Marks its transactions as Tidelog's. With `avoids_jit`, every query runs in one with `NO_JIT`."""

    avoids_jit = False

    async def execute(self, query: str, *args: Any, **options: Any) -> Any:
        if self.avoids_jit and query.startswith("BEGIN"):
            query = f"{query}; {NO_JIT}"
        # The mark takes the snapshot, which a writer in "repeatable read" must take after its locks.
        if query.startswith("BEGIN") and "REPEATABLE READ;" not in query:
            query = f"{query}; {MARK_TRANSACTION}"
        if not args:  # a script, which may control transactions itself
            return await super().execute(query, **options)
        return await self._query(super().execute, query, *args, **options)

    async def fetch(self, *args: Any, **options: Any) -> Any:
        return await self._query(super().fetch, *args, **options)

    async def fetchrow(self, *args: Any, **options: Any) -> Any:
        return await self._query(super().fetchrow, *args, **options)

    async def fetchval(self, *args: Any, **options: Any) -> Any:
        return await self._query(super().fetchval, *args, **options)

    async def _query(self, run: Callable[..., Awaitable[Any]], *args: Any, **options: Any) -> Any:
        if not self.avoids_jit or self.is_in_transaction():
            return await run(*args, **options)
        async with without_jit(self):
            return await run(*args, **options)
