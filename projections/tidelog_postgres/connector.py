"""Opens connections to Postgres, for the log and for the tables, and follows the primary when it moves.

An open connection stays on its server, even after the name has moved on. That server may have become a
standby, or may be silent. So while a statement is slow, or while the only server found is read-only, the
connector looks every few seconds where a new connection leads. Once that is another primary, it closes the
connections to all other servers, and their statements fail as after any lost connection. The other pools of
the process then replace their connections to the former primary too, since that may still be fast.

A slow statement may also wait for the lock of a frozen process, so each look ends those: see `silence.py`.
"""

import asyncio
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import asyncpg

from tidelog_postgres.address import provided
from tidelog_postgres.asyncpg_driver import (
    CLOSED_ERRORS,
    ERRORS,
    ConnectFailed,
    lose,
    open_connection,
    transport_of,
)
from tidelog_postgres.errors import InvalidAddress
from tidelog_postgres.jit import look_up_types
from tidelog_postgres.silence import KEEPALIVES, MARK_SESSION, SILENCE_SECONDS, end_silent

if TYPE_CHECKING:
    from tidelog_postgres.address import Host, PostgresAddress
    from tidelog_postgres.asyncpg_driver import Connection

APPLICATION_NAME: Final = "tidelog"
_SLOW_SECONDS: Final = 2.0
"""After so long, a statement or an attempt to connect may be waiting for a server that is gone."""
_RESTED_SECONDS: Final = SILENCE_SECONDS / 2
"""A connection that was used more recently cannot have been closed for the silence of this host."""
_MAX_ABANDONED: Final = 2
"""No connection is opened while the server still runs so many statements whose callers have given up."""

_DESCRIBE: Final = """
SELECT extract(epoch FROM pg_postmaster_start_time())::text, current_setting('transaction_read_only') = 'off',
    current_setting('default_transaction_isolation') = 'read committed', current_setting('jit') = 'on'
"""
_STILL_RUNNING: Final = """
SELECT pid FROM pg_stat_activity WHERE pid = ANY($1) AND state = 'active' AND pid <> pg_backend_pid()
    AND (wait_event = 'SyncRep' OR query_start < clock_timestamp() - interval '5 seconds')
"""
_OF_CONNECTION: Final = ("08", "25", "26", "0A000", "42P05", "55000", "57P")
"""SQLSTATEs that belong to a connection or its server: lost, read-only, prepared statements that are missing,
outdated or another client's, tables and functions that a standby does not have, shutting down."""
_TRANSIENT: Final = (*_OF_CONNECTION, "40", "53", "57")
"""The SQLSTATEs after which a retry may help.

Besides connection errors, these are rollbacks, insufficient resources and operator actions.
"""
_UNDEFINED: Final = ("3F000", "42P01", "42703", "42883")
"""SQLSTATEs of an unknown schema, table, column or function."""

_former_primaries: Final[list[str]] = []
"""The `started_at` of each server that a connector of this process has left for another primary."""


def belongs_to_connection(error: BaseException) -> bool:
    """Whether the statement may succeed on a new connection, but never on this one."""
    return isinstance(error, asyncpg.PostgresError) and (error.sqlstate or "").startswith(_OF_CONNECTION)


def is_outdated(error: Exception) -> bool:
    """Whether a statement names something that the schema lacks, for example before an upgrade.

    An error with a context comes from within a function, which may be the trigger of a user.
    """
    return isinstance(error, asyncpg.PostgresError) and error.sqlstate in _UNDEFINED and not error.context


def is_transient(error: Exception) -> bool:
    """Whether a retry may help."""
    if isinstance(error, asyncpg.PostgresError):
        return (error.sqlstate or "").startswith(_TRANSIENT)
    return isinstance(error, OSError)


def is_refusal(error: Exception) -> bool:
    """Whether only another address, password or right can help."""
    return isinstance(error, ConnectFailed | asyncpg.PostgresError) and not is_transient(error)


class Server(NamedTuple):
    """A server, as a new connection found it."""

    started_at: str
    """Tells servers apart, whatever name or proxy leads to them."""
    is_writable: bool
    is_read_committed: bool
    is_pooled: bool
    """Whether it is behind a pooler such as PgBouncer. Each transaction may then run on another connection of
    the server, where a prepared statement is missing or is another client's."""
    keeps_jit: bool
    """Whether JIT is on, and only a transaction can turn it off. See `jit.py`."""


_Attempt: TypeAlias = "asyncio.Task[tuple[Connection, Server]]"


class Connector:
    """Opens the connections of one pool. Use it on one event loop, and `close` it.

    Args:
        address: where to connect.
        timeout: seconds for connecting, unless the address has `connect_timeout`.
        statement_seconds: asyncpg's limit for each statement.
        session_settings: are set in each session, except behind a pooler.
    """

    def __init__(
        self,
        address: PostgresAddress,
        *,
        timeout: float,
        statement_seconds: float | None = None,
        session_settings: Mapping[str, str] | None = None,
    ) -> None:
        self._session_settings = session_settings or {}
        self.address = address
        self.settings: dict[str, str] = {}
        """The settings of new connections. They override those of the address."""
        self.given = address
        """The address as it was before any provider was asked."""
        self.server: Server | None = None
        """The server that the newest connection reached."""
        self._timeout = max(int(address.options.get("connect_timeout", 0)), 0) or timeout
        self._statement_seconds = statement_seconds
        self._hosts = deque(address.hosts)
        self._open: dict[Connection, Server] = {}
        self._used_at: dict[asyncio.Transport, float] = {}
        """By the wall clock, since the monotonic one stands still while a laptop sleeps."""
        self._found_dead_at = 0.0
        self._known_moves = len(_former_primaries)
        self._outdated: set[asyncio.Transport] = set()
        """The connections to a server that another connector has left. The next use replaces each."""
        self._abandoned: set[int] = set()
        self._refuses_until = 0.0
        self._began: dict[object, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._looking: asyncio.Task[None] | None = None

    async def connect(self, *_: object, **__: object) -> Connection:
        """Connect to the primary if a host is one, else to any host. Raises one of `ERRORS`."""
        if time.monotonic() < self._refuses_until:
            raise self._pile_up()
        connection = await self._find_server()
        try:
            if self._abandoned:
                async with asyncio.timeout(self._timeout):
                    asked = set(self._abandoned)
                    running = {pid for (pid,) in await connection.fetch(_STILL_RUNNING, list(asked))}
                self._abandoned -= asked - running
                if len(running) >= _MAX_ABANDONED:
                    self._refuses_until = time.monotonic() + 1.0
                    raise self._pile_up()  # noqa: TRY301
        except BaseException:
            connection.terminate()
            raise
        return connection

    async def is_usable(self, connection: Connection) -> bool:
        """Call this before each use of an idle, open connection. It closes an unusable one.

        A suspended host does not hear that the server has closed its connections, and the outcome of the next
        statement would be unknown. So a connection that has rested is tested first. Once a test has failed,
        the other rested ones are closed untested, because each might be silent.
        """
        if self._known_moves < len(_former_primaries):
            self._note_moves()
        transport, now = transport_of(connection), time.time()
        if transport in self._outdated:
            connection.terminate()
            return False
        used_at, self._used_at[transport] = self._used_at[transport], now
        if abs(now - used_at) < _RESTED_SECONDS:
            return True
        has_answered = False
        # A timeout of asyncpg would send a cancel request, and wait for that.
        limit = asyncio.get_running_loop().call_later(_SLOW_SECONDS, transport.abort)
        try:
            with suppress(*ERRORS, *CLOSED_ERRORS):
                has_answered = used_at > self._found_dead_at and bool(await connection.execute("SELECT"))
        finally:
            limit.cancel()
            if not has_answered:
                self._found_dead_at = now
                with suppress(*CLOSED_ERRORS):  # a pool may have taken it back
                    connection.terminate()
        return has_answered and not transport.is_closing()

    def _note_moves(self) -> None:
        former = _former_primaries[self._known_moves :]
        self._known_moves += len(former)
        self._outdated.update(
            transport_of(connection)
            for connection, server in self._open.items()
            if server.started_at in former
        )

    async def follow_primary(self) -> None:
        """Find out where a new connection leads, and close those to other servers. Raises one of `ERRORS`."""
        (await self._find_server()).terminate()
        if self.server is not None and not self.server.is_writable:
            raise asyncpg.ReadOnlySQLTransactionError("the server is a standby")

    def abandon(self, connection: Connection) -> None:
        """Close a connection whose statement may still run.

        The statement is not cancelled. A commit that waits for a synchronous standby would then be visible
        although the standby does not have it. Its backend stays until the standby is back, so it is counted.
        """
        server = self._open.get(connection)
        if server is not None and not server.is_pooled and not connection.is_closed():
            self._abandoned.add(connection.get_server_pid())
        connection.terminate()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Look for another primary, and for silent holders of locks, while the block is slow."""
        token = object()
        self._began[token] = time.monotonic()
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_SLOW_SECONDS, self._watch)
        try:
            yield
        finally:
            del self._began[token]

    async def close(self) -> None:
        """Stop looking for the primary. The connections are the caller's to close."""
        if self._timer is not None:
            self._timer.cancel()
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.wait([self._looking])

    def _watch(self) -> None:
        oldest = next(iter(self._began.values()), None)
        self._timer = None if oldest is None else asyncio.get_running_loop().call_later(1.0, self._watch)
        is_slow = oldest is not None and time.monotonic() - oldest >= _SLOW_SECONDS
        is_on_standby = self.server is not None and not self.server.is_writable
        if (is_slow or is_on_standby) and (self._looking is None or self._looking.done()):
            self._looking = asyncio.create_task(self._look(), name="tidelog looks for the primary")

    async def _look(self) -> None:
        with suppress(*ERRORS, *CLOSED_ERRORS):
            connection = await self._find_server()
            try:
                async with asyncio.timeout(_SLOW_SECONDS):
                    await end_silent(connection)
            finally:
                connection.terminate()
        await asyncio.sleep(_SLOW_SECONDS)

    async def _look_up_address(self) -> None:
        """Follow a provider or a changed service file, for example with a new password."""
        async with asyncio.timeout(self._timeout):
            text = await provided(self.given.text)
        if text != self.address.text or "service" in self.address.options:
            with suppress(InvalidAddress):  # the file may be half written
                address = self.address.resolve(text)
                if address.hosts != self.address.hosts:
                    self._hosts = deque(address.hosts)
                self.address = address

    async def _find_server(self) -> Connection:
        await self._look_up_address()
        attempts: dict[_Attempt, Host] = {}
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._timeout * len(self._hosts)):
                    await self._try_hosts(attempts)
            await _cancel(attempts)
        except BaseException:
            try:
                await _cancel(attempts)
            finally:  # a second cancellation may come
                for attempt in _successful(attempts):
                    attempt.result()[0].terminate()
            raise
        found = sorted(_successful(attempts), key=lambda attempt: not self._is_wanted(attempt))
        if not found:
            errors = [error for task in attempts if not task.cancelled() and (error := task.exception())]
            # An error from a server is more useful than the news that another host is down.
            raise min(errors, key=lambda error: isinstance(error, OSError), default=TimeoutError())
        for attempt in found[1:]:
            attempt.result()[0].terminate()
        if attempts[found[0]] in self._hosts:
            self._hosts.rotate(-self._hosts.index(attempts[found[0]]))
        self._adopt(*found[0].result())
        return found[0].result()[0]

    async def _try_hosts(self, attempts: dict[_Attempt, Host]) -> None:
        """Try the hosts in turn, the last good one first. A silent attempt does not hold up the next one."""
        hosts = list(self._hosts)
        while {host for attempt, host in attempts.items() if attempt.done()} != set(hosts):
            host = hosts[len(attempts) % len(hosts)]
            attempts[asyncio.create_task(self._attempt(host))] = host
            running = [attempt for attempt in attempts if not attempt.done()]
            await asyncio.wait(running, timeout=_SLOW_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            found = _successful(attempts)
            if any(map(self._is_wanted, found)) or (found and len(attempts) >= len(hosts)):
                return

    def _is_wanted(self, attempt: _Attempt) -> bool:
        wanted = self.address.options.get("target_session_attrs")
        return attempt.result()[1].is_writable != (wanted in {"read-only", "standby", "prefer-standby"})

    def _adopt(self, connection: Connection, server: Server) -> None:
        if self.server is not None and self.server.started_at != server.started_at:
            self._abandoned.clear()
            self._refuses_until = 0.0
        for other, its_server in tuple(self._open.items()):
            if other.is_closed():
                del self._open[other], self._used_at[transport_of(other)]
                self._outdated.discard(transport_of(other))
            elif server.is_writable and its_server.started_at != server.started_at:
                lose(other)
                if its_server.started_at not in _former_primaries:
                    _former_primaries.append(its_server.started_at)
        self._note_moves()  # before the new connection is added, which leads where the address does
        self._open[connection] = self.server = server
        self._used_at[transport_of(connection)] = time.time()

    async def _attempt(self, host: Host) -> tuple[Connection, Server]:
        was_pooled = self.server is not None and self.server.is_pooled
        connection = await self._open_connection(host, is_pooled=was_pooled)
        try:
            is_pooled = not await _set_up_if_direct(connection, self.address, self._session_settings)
            if is_pooled and not was_pooled:
                connection.terminate()
                connection = await self._open_connection(host, is_pooled=True)
            ((started_at, is_writable, is_read_committed, has_jit),) = await connection.fetch(_DESCRIBE)
            if is_pooled and has_jit:
                try:
                    await look_up_types(connection)
                except asyncpg.PostgresConnectionError:  # a pooler in statement mode allows no transactions
                    connection.terminate()
                    connection, has_jit = await self._open_connection(host, is_pooled=True), False
        except BaseException:
            connection.terminate()
            raise
        return connection, Server(
            started_at, is_writable, is_read_committed, is_pooled, is_pooled and has_jit
        )

    async def _open_connection(self, host: Host, *, is_pooled: bool) -> Connection:
        return await open_connection(
            self.address,
            host,
            settings={"application_name": APPLICATION_NAME, **self.address.settings, **self.settings},
            timeout=self._timeout,
            statement_seconds=self._statement_seconds,
            is_pooled=is_pooled,
        )

    def _pile_up(self) -> ConnectionError:
        return ConnectionError(
            "it has not finished earlier statements of this process, so no more connections are opened. If it"
            " has a synchronous standby, that one is probably away"
        )


async def _set_up_if_direct(
    connection: Connection, address: PostgresAddress, settings: Mapping[str, str]
) -> bool:
    """Change the settings of a session in one round trip. Behind a pooler, return False instead."""
    given = " ".join([*address.settings, address.settings.get("options", "")])
    wanted = {name: value for name, value in KEEPALIVES.items() if name not in given} | dict(settings)
    changes = "".join(f"set_config('{name}', '{value}', false), " for name, value in wanted.items())
    # A pooler gives its clients a made-up process id. Without arguments, nothing is prepared.
    changes += f"{MARK_SESSION}, set_config('jit', 'off', false)"
    changes += f" WHERE pg_backend_pid() = {connection.get_server_pid()}"
    with suppress(asyncpg.InvalidParameterValueError, asyncpg.UndefinedObjectError):
        # Ends a statement that waits for a lock after its client has gone. Some systems lack it.
        check = "set_config('client_connection_check_interval', '2s', false)"
        return await connection.execute(f"SELECT {check}, {changes}") == "SELECT 1"
    return await connection.execute(f"SELECT {changes}") == "SELECT 1"


def _successful(attempts: Iterable[_Attempt]) -> list[_Attempt]:
    return [task for task in attempts if task.done() and not task.cancelled() and task.exception() is None]


async def _cancel(attempts: Iterable[_Attempt]) -> None:
    if running := [attempt for attempt in attempts if attempt.cancel()]:
        await asyncio.wait(running)
