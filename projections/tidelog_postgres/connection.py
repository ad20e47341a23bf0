"""The connection pool: retries after lost connections, and how values are encoded."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar, cast

import asyncpg

from tidelog_events.backoff import ExponentialDelay
from tidelog_events.instants import Instant
from tidelog_events.jsontext import JsonBytes
from tidelog_postgres.address import PostgresAddress
from tidelog_postgres.asyncpg_driver import CLOSED_ERRORS, ERRORS, ConnectFailed
from tidelog_postgres.connector import Connector, belongs_to_connection, is_outdated, is_refusal, is_transient
from tidelog_postgres.errors import ProjectionRefused, ProjectionUnavailable, QueryTimeout, no_free_connection
from tidelog_postgres.jit import PooledConnection
from tidelog_postgres.small_pools import (
    SMALL_POOL_CONNECTIONS,
    SMALL_POOL_IDLE_SECONDS,
    Places,
    StatementLimiter,
)

if TYPE_CHECKING:
    from asyncpg.pool import PoolConnectionProxy

    Connection: TypeAlias = "asyncpg.Connection[asyncpg.Record] | PoolConnectionProxy[asyncpg.Record]"
    Pool: TypeAlias = "asyncpg.Pool[asyncpg.Record]"

SCHEMA: Final = "tidelog"
_CONNECT_SECONDS: Final = 10.0
STATEMENT_SECONDS: Final = 60.0
_CLOSE_SECONDS: Final = 5.0
_FIRST_DELAY: Final = 0.05
_LAST_DELAY: Final = 1.0
_POSTGRES_EPOCH: Final = 946_684_800_000_000
"""2000-01-01T00:00:00Z in microseconds since 1970: where the binary form of a timestamptz counts from."""

T = TypeVar("T")


class Postgres:
    """A pool of connections to one database.

    Args:
        retry_seconds: how long to retry after a lost connection, before `ProjectionUnavailable`.
    """

    def __init__(self, pool: Pool, connector: Connector, *, retry_seconds: float) -> None:
        # Unlike appends to the log, reads are not sent in batches.
        self._permit = StatementLimiter(permits=2).permit
        self._places = Places()
        self._pool = pool
        self.connector = connector
        self.address = connector.address.shown
        self._retry_seconds = retry_seconds

    @classmethod
    async def connect(
        cls,
        dsn: str,
        *,
        max_connections: int,
        retry_seconds: float,
        statement_seconds: float = STATEMENT_SECONDS,
    ) -> Postgres:
        """Open the pool.

        A statement may take `statement_seconds`, and so may connecting, but no more than 10 seconds.

        Raises:
            ProjectionUnavailable: the server does not respond, or rejects the user or the database.
        """
        connector = Connector(
            PostgresAddress.resolve(dsn),
            timeout=min(_CONNECT_SECONDS, statement_seconds),
            statement_seconds=statement_seconds,
        )

        async def set_up(connection: Connection) -> None:
            await _set_codecs(connection)
            # For asyncpg, every connection is an instance of every subclass.
            if type(connection) is PooledConnection:
                connection.avoids_jit = connector.server is not None and connector.server.keeps_jit
            else:  # a plan that was kept from a quiet time would scan the tables during a burst
                await connection.execute("SET plan_cache_mode = force_custom_plan")

        pool = await asyncpg.create_pool(
            # The pool would try to keep a minimum while Postgres is down, and log a traceback each time.
            min_size=0,
            max_size=max_connections,
            max_inactive_connection_lifetime=SMALL_POOL_IDLE_SECONDS,
            connect=connector.connect,
            init=set_up,
            reset=_keep_session,
        )

        async def connect_once() -> None:
            await pool.release(await pool.acquire())

        try:
            await _retry(connect_once, retry_seconds)
        except BaseException as error:
            pool.terminate()
            if isinstance(error, ERRORS):
                failure = _unavailable(connector.address.shown, error)
                failure.is_refusal = is_refusal(error)
                raise failure from error
            raise
        return cls(pool, connector, retry_seconds=retry_seconds)

    async def run(self, work: Callable[[Connection], Awaitable[T]]) -> T:
        """Run `work` on a connection. If the connection is lost, run it again on another one.

        The work must be idempotent: if the connection is lost in a commit, the outcome is unknown.

        Raises:
            ProjectionUnavailable: Postgres was not available for `retry_seconds`.
            QueryTimeout: a statement took too long, or others did and used all connections.
            ProjectionRefused: Postgres returned an error that a retry would not avoid.
        """

        async def attempt() -> T:
            with self.connector.watching():
                async with self._permit(), self._acquire() as connection:
                    return await work(connection)

        try:
            return await _retry(attempt, self._retry_seconds)
        except ERRORS as error:
            raise self._explained(error) from error

    @asynccontextmanager
    async def session(self) -> AsyncIterator[Connection]:
        """Lend a connection for work that is not idempotent. Raises as `run` does, but never retries."""
        try:
            with self.connector.watching():
                async with self._permit(), self._acquire() as connection:
                    yield connection
        except ERRORS as error:
            raise self._explained(error) from error

    @asynccontextmanager
    async def own_connection(self) -> AsyncIterator[Connection]:
        """As `session`, outside of the pool and without its codecs. Held locks would use the pool up."""
        try:
            with self.connector.watching():
                connection = await self.connector.connect()
                try:
                    yield connection
                except CLOSED_ERRORS as error:
                    if connection.is_closed():
                        raise ConnectionResetError(f"the connection was lost: {error}") from error
                    raise
                finally:
                    connection.terminate()
        except ERRORS as error:
            raise self._explained(error) from error

    @asynccontextmanager
    async def _acquire(self) -> AsyncIterator[Connection]:
        """A connection of the pool. Raises `OSError` if it is lost, whatever asyncpg raises."""
        try:
            async with AsyncExitStack() as stack:
                try:
                    async with asyncio.timeout(_CONNECT_SECONDS):
                        await stack.enter_async_context(self._places.take())
                        connection = await self._take_connection()
                except TimeoutError as error:
                    raise self._no_connection_in_time() from error
                stack.push_async_callback(self._pool.release, connection)
                try:
                    yield connection
                except CLOSED_ERRORS as error:
                    if _is_lost(connection):
                        raise ConnectionResetError(f"the connection was lost: {error}") from error
                    raise
                except asyncpg.PostgresError as error:
                    if belongs_to_connection(error) and not _is_lost(connection):
                        connection.terminate()
                    raise
        except asyncpg.InternalClientError as error:
            # Raised if the connection is lost while the pool takes it back.
            raise ConnectionResetError(f"the connection was lost: {error}") from error

    async def _take_connection(self) -> PoolConnectionProxy[asyncpg.Record]:
        while True:  # each round closes a connection, and a new one is usable
            connection = await self._pool.acquire(timeout=_CONNECT_SECONDS)  # it also limits the release
            proxied = cast("asyncpg.Connection[asyncpg.Record]", connection)
            if _is_lost(connection) or await self.connector.is_usable(proxied):
                return connection

    def _no_connection_in_time(self) -> ConnectionError | QueryTimeout:
        size = self._pool.get_size()
        if size < min(SMALL_POOL_CONNECTIONS, self._pool.get_max_size()):
            return ConnectionError("no response in time")
        return QueryTimeout(
            f"Every connection of this process to Postgres at {self.address} was in use for"
            f" {_CONNECT_SECONDS:g} s (there are {size}). Make fewer calls at the same time, and look for"
            " slow queries"
        )

    def _explained(self, error: Exception) -> ProjectionUnavailable | ProjectionRefused:
        if isinstance(error, TimeoutError | asyncpg.QueryCanceledError):
            return QueryTimeout(
                f"Postgres at {self.address} took too long for a query. Try again. If that does not help,"
                " check the load of the server, and whether another session holds a lock. `tidelog doctor`"
                " names such a session, and any index that is missing"
            )
        if is_transient(error) or isinstance(error, ConnectFailed):
            return _unavailable(self.address, error)
        if is_outdated(error):
            return ProjectionRefused(
                f"The schema {SCHEMA!r} in Postgres at {self.address} is missing, older than this release, or"
                " was changed. If `tidelog up` or `tidelog init` has just started, try again in a"
                " moment. Otherwise check that TIDELOG_POSTGRES names the right database, then run `tidelog"
                " init`, which creates or upgrades the schema. If that does not help, run `tidelog rebuild`"
            )
        hint = ""
        if isinstance(error, asyncpg.InsufficientPrivilegeError):
            hint = (
                f". Grant the role its rights on the schema {SCHEMA!r}, and a policy on each table with row"
                " security, or run `tidelog init` as the owner of the database"
            )
        elif isinstance(error, asyncpg.InvalidColumnReferenceError) and error.detail:
            hint = (
                " If the table is published with REPLICA IDENTITY FULL, set publish_generated_columns ="
                " stored for the publication, or give the table REPLICA IDENTITY DEFAULT."
            )
        return ProjectionRefused(f"Postgres at {self.address} returned an error: {error}{hint}")

    async def close(self) -> None:
        """Close the connections. Those in use are terminated after a few seconds."""
        try:
            async with asyncio.timeout(_CLOSE_SECONDS):
                await self._pool.close()
        except TimeoutError:
            self._pool.terminate()
        finally:
            await self.connector.close()


async def _retry(attempt: Callable[[], Awaitable[T]], seconds: float) -> T:
    """Repeat `attempt` while it fails with a transient error, for at most `seconds`."""
    deadline = time.monotonic() + seconds
    delay = ExponentialDelay(_FIRST_DELAY, _LAST_DELAY)
    while True:
        try:
            return await attempt()
        except ERRORS as error:
            if not is_transient(error) or time.monotonic() + delay.seconds > deadline:
                raise
        await asyncio.sleep(delay.take())


def _is_lost(connection: Connection) -> bool:
    """Whether a connection was lost. The pool may have taken it back already, and then `is_closed` raises."""
    try:
        return connection.is_closed()
    except asyncpg.InterfaceError:
        return True


def _unavailable(address: str, error: Exception) -> ProjectionUnavailable:
    if isinstance(error, ConnectFailed):
        return ProjectionUnavailable(f"Cannot connect to Postgres at {address}: {error}")
    if isinstance(error, asyncpg.TooManyConnectionsError):
        return ProjectionUnavailable(no_free_connection(address, error))
    reason = "no response in time" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
    return ProjectionUnavailable(
        f"Postgres at {address} is not available ({reason}). Check that it runs, and that TIDELOG_POSTGRES "
        "names the right host, database, user and password"
    )


async def _keep_session(connection: Connection) -> None:
    """Reset nothing after a use, which saves a round trip. Settings and locks end with their transaction."""


async def _set_codecs(connection: Connection) -> None:
    """Pass instants as whole microseconds and JSON as bytes, so that nothing is rounded or parsed."""
    await connection.set_type_codec(
        "timestamptz",
        schema="pg_catalog",
        encoder=lambda instant: (instant - _POSTGRES_EPOCH,),
        decoder=lambda fields: Instant(fields[0] + _POSTGRES_EPOCH),
        format="tuple",
    )
    await connection.set_type_codec(
        "json", schema="pg_catalog", encoder=lambda text: text, decoder=JsonBytes, format="binary"
    )
