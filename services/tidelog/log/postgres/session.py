"""The connections of one process to the log in Postgres.

One waits for notifications, and runs statements while there are few: that is all an idle process has. Under
load there are others. Notifications are not part of the transaction of an append: they would make all appends
to the database wait for each other's commit.
"""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar

import asyncpg

from tidelog.log.adapter import log_moved
from tidelog.log.port import LogError, LogNotFound, LogOutdated, LogUnavailable, OutcomeUnknown
from tidelog.log.postgres.standby import SESSION_SETTINGS, CancelledWaits
from tidelog.log.traffic import SilenceTimeout, Traffic
from tidelog.util.clock import Backoff, shared_result
from tidelog_postgres.address import PostgresAddress
from tidelog_postgres.asyncpg_driver import CLOSED_ERRORS, ERRORS, ConnectFailed, transport_of
from tidelog_postgres.connector import Connector, belongs_to_connection, is_outdated, is_refusal, is_transient
from tidelog_postgres.embedded import EmbeddedPostgres
from tidelog_postgres.errors import EmbeddedPostgresError, InvalidAddress, ProjectionError, no_free_connection
from tidelog_postgres.jit import without_jit
from tidelog_postgres.migration import Schema, upgrade
from tidelog_postgres.small_pools import SMALL_POOL_CONNECTIONS, SMALL_POOL_IDLE_SECONDS, StatementLimiter

if TYPE_CHECKING:
    Connection: TypeAlias = "asyncpg.Connection[asyncpg.Record]"
    Rows: TypeAlias = list[asyncpg.Record]

logger = logging.getLogger(__name__)

SCHEMA: Final = "tidelog_log"
MOVED: Final = "moved to "
"""The prefix of the notification that `tidelog move-log` sends to readers. The new address follows."""
_AGAIN: Final = "again"
"""A notification that also stands for transactions that may commit later: see `notify_at_commit`."""
STATEMENT_SECONDS: Final = 10.0
_FIND_SCHEMA: Final = (
    "SELECT to_regclass('tidelog_log.schema_version') IS NOT NULL,"
    " to_regproc('tidelog_log.fetch_newest') IS NOT NULL"
)
_PREPARE_SECONDS: Final = 60.0
_LOOKUP_SECONDS: Final = 5.0
_FULL_SECONDS: Final = 5.0
_CLOSE_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 5.0
"""How often readers look even without a notification: one is lost if its sender dies after the commit."""
_POLL_SECONDS_WITHOUT_NOTIFICATIONS: Final = 0.2
"""How often readers look behind a connection pooler, which passes on no notifications."""
_QUIET_SECONDS: Final = 1.0
"""After this long without statements, the listener runs the next statement, so idle connections can close."""
_LONGEST_PAUSE_SECONDS: Final = 2.0
_FIRST_REPEAT_SECONDS: Final = 0.01
_LAST_ROW: Final = 9
"""Every stored log has its later versions in this row of `schema_version`: see `stored_version.py`."""
_LACKS_ENQUEUE: Final = """
SELECT NOT EXISTS (SELECT FROM pg_proc WHERE proname = 'enqueue'
    AND pronamespace = to_regnamespace('tidelog'))
"""
"""The log's function `enqueue` is in the schema of the tables, and is lost if a user drops that schema."""

_GRANT: Final = (
    f". Use the role that ran `tidelog init` and owns the schema {SCHEMA}, or make this role a member of it:"
    " GRANT owner TO role"
)

_MAY_FOLLOW_COMMIT: Final = frozenset({"53", "54", "57", "58"})
"""Classes of SQLSTATE: resources, limits, interventions, system errors. An append may fail with them while it
notifies, after its commit."""

# A lost notification costs a few seconds. A commit that waits for the disk would delay each one.
_NOTIFY: Final = """
SELECT set_config('synchronous_commit', 'off', true), pg_notify(channel, '')
FROM unnest($1::text[]) AS channel
"""
_HAS_MOVED: Final = "SELECT true FROM tidelog_log.topics WHERE moved_to = $1"
_NOTIFY_STEADILY: Final = "CALL tidelog_log.notify_steadily($1)"

_warned: Final[set[str]] = set()
"""The addresses of poolers that this process has warned of."""

T = TypeVar("T")

Callback: TypeAlias = Callable[[str], object]
"""Gets what a notification says about the new records; an empty string if the reader must look."""


class Purpose(NamedTuple):
    """What messages call the schema, the settings with its address, and the command that upgrades it."""

    noun: str
    settings: str
    upgrade: str


AS_LOG: Final = Purpose("log", "TIDELOG_LOG or TIDELOG_POSTGRES", "`tidelog init`")
AS_OUTBOX: Final = Purpose(
    "outbox", "TIDELOG_POSTGRES or TIDELOG_OUTBOX", "`tidelog init` or `tidelog outbox init DSN`"
)


def read_schema() -> Schema:
    """The SQL that creates and upgrades the log."""
    return Schema.read(SCHEMA, "tidelog.log.postgres", last_row=_LAST_ROW, is_damaged=_LACKS_ENQUEUE)


def channel_of(partition_id: int) -> str:
    """The NOTIFY channel for the new records of a partition."""
    return f"{SCHEMA}_{partition_id}"


def as_array(numbers: Iterable[int]) -> list[str]:
    """Numbers as a `text[]`. For an array of integers, asyncpg asks each new connection about that type."""
    return list(map(str, numbers))


class Session:
    """The connections of a `PostgresLog`. Use `open`.

    Args:
        connector: opens connections.
        listener: the first one. None behind a connection pooler, which passes on no notifications.
        server: the embedded server. It is started again if it dies.
        purpose: whether messages call it a log or an outbox.
    """

    def __init__(
        self,
        connector: Connector,
        listener: Connection | None,
        server: EmbeddedPostgres | None,
        purpose: Purpose,
    ) -> None:
        self.traffic = Traffic()
        self._purpose = purpose
        self._connector = connector
        self._cancelled_waits = CancelledWaits()
        if listener is not None:
            self._cancelled_waits.watch(listener)
        self._limiter = StatementLimiter(permits=1)
        self._size = SMALL_POOL_CONNECTIONS if listener is None else SMALL_POOL_CONNECTIONS - 1
        """How many connections it may have beside the listener."""
        self._places = asyncio.Semaphore(self._size)
        self._has_many_readers = False
        self._listener_is_taken = False
        """Whether a statement runs on the listener. Notifications take its lock only for a moment."""
        self._connections: set[Connection] = set()
        """All connections except the listener."""
        self._free: list[Connection] = []
        """The idle connections. The one used last is at the end, and is taken first."""
        self._unused = 0
        """How many idle connections have not been used since `_close_unused`."""
        self._closing: asyncio.TimerHandle | None = None
        self.address = connector.address.shown
        self.has_record_times = True
        """Whether the functions return the times of records. Those of 0.12.0 do not."""
        self._server = server
        self._callbacks: defaultdict[str, set[Callback]] = defaultdict(set)
        self._together: dict[str, tuple[set[tuple[int, ...]], asyncio.Task[Rows]]] = {}
        self._unsent: set[str] = set()
        self._has_work = asyncio.Event()
        self._listener = listener
        self._listener_lock = asyncio.Lock()
        self._used_at = 0.0
        self._full_until = 0.0
        """Until then, statements wait for the listener, because Postgres has refused another connection."""
        self._repeats: dict[str, asyncio.TimerHandle] = {}
        self._claimed_address: str | None = None
        """Where the log has moved to, according to a notification that is not verified yet."""
        self.knows_of_move = False
        self._is_closed = False
        work = self._keep_sending() if listener is None else self._keep_listening(listener)
        self._signalling = asyncio.create_task(work, name="tidelog log notifications")

    @classmethod
    async def open(
        cls, dsn: str, server: EmbeddedPostgres | None = None, purpose: Purpose = AS_LOG
    ) -> Session:
        """Connect. `server` is the embedded one, if there is one.

        Raises:
            LogUnavailable: Postgres does not respond.
            LogError: its settings do not suit the log.
        """
        try:
            connector = Connector(
                PostgresAddress.resolve(dsn), timeout=STATEMENT_SECONDS, session_settings=SESSION_SETTINGS
            )
        except InvalidAddress as error:
            raise LogError(str(error)) from None
        address = connector.address.shown
        listener: Connection | None = None
        try:
            listener = await connector.connect()
            assert connector.server is not None  # noqa: S101  set by each connection
            is_pooled, is_read_committed = connector.server.is_pooled, connector.server.is_read_committed
            if is_pooled or not is_read_committed:
                listener.terminate()
                listener = None
            if not is_read_committed and not is_pooled:
                # The statements of the log wait for locks, and must then see what was committed before.
                connector.settings["default_transaction_isolation"] = "read committed"
                listener = await connector.connect()
        except ERRORS as error:
            failure = _unavailable(address, purpose, error, STATEMENT_SECONDS)
            failure.is_refusal = is_refusal(error)
            raise failure from error
        if is_pooled:
            _warn_of_pooler(address, purpose)
            if not is_read_committed:
                raise LogError(
                    f"Transactions of Postgres at {address} are not 'read committed' by default, and a"
                    " connection pooler does not let Tidelog change it. Run ALTER ROLE ... SET"
                    " default_transaction_isolation = 'read committed' for the role of Tidelog."
                )
        return cls(connector, listener, server, purpose)

    async def prepare(self, *, create: bool) -> None:
        """Create or upgrade the schema; or only check that it is there, and what it offers.

        Raises:
            LogUnavailable: Postgres does not respond.
            LogError: the schema is missing, or newer than this release.
        """
        if not create:
            ((exists, self.has_record_times),) = await self.fetch(_FIND_SCHEMA)
            if not exists:
                raise LogNotFound(
                    f"There is no log in Postgres at {self.address}. If TIDELOG_LOG and TIDELOG_POSTGRES name"
                    " the right database, run `tidelog up` or `tidelog init`."
                )
            return
        try:
            await upgrade(partial(self.run, timeout=_PREPARE_SECONDS), read_schema())
        except ProjectionError as error:
            raise LogError(
                f"Postgres at {self.address} cannot hold the {self._purpose.noun}: {error}"
            ) from error

    @property
    def is_embedded(self) -> bool:
        """Whether the server is the embedded one."""
        return self._server is not None

    @property
    def is_pooled(self) -> bool:
        """Whether the server is behind a connection pooler."""
        return self._connector.server is not None and self._connector.server.is_pooled

    @property
    def poll_seconds(self) -> float:
        """How long a reader may rely on notifications."""
        return _POLL_SECONDS_WITHOUT_NOTIFICATIONS if self._listener is None else _POLL_SECONDS

    async def fetch(
        self, sql: str, *arguments: Any, timeout: float = STATEMENT_SECONDS, is_short: bool = False
    ) -> Rows:
        """Run a statement that may be repeated, and return its rows. Raises as `run`."""
        return await self.run(
            lambda connection: connection.fetch(sql, *arguments), timeout=timeout, is_short=is_short
        )

    async def fetch_together(self, sql: str, *numbers: int) -> Rows:
        """Like `fetch`, but the calls of one turn of the event loop share a statement.

        The statement gets each argument `as_array`, with the calls in sorted order. Each row must begin with
        the arguments of its call.
        """

        async def fetch_all() -> Rows:
            await asyncio.sleep(0)  # an eager task starts before the first call is added
            calls, _ = self._together.pop(sql)
            return await self.fetch(sql, *map(as_array, zip(*sorted(calls), strict=True)))

        if sql not in self._together:
            task = asyncio.create_task(fetch_all())
            task.add_done_callback(lambda done: done.cancelled() or done.exception())  # all callers may leave
            self._together[sql] = set(), task
        calls, task = self._together[sql]
        calls.add(numbers)
        return [row for row in await shared_result(task) if row[: len(numbers)] == numbers]

    async def scan(self, sql: str, *arguments: Any) -> Rows:
        """Like `fetch`, for a query outside the log's functions whose estimated cost grows with the log."""
        if self._connector.server is None or not self._connector.server.keeps_jit:
            return await self.fetch(sql, *arguments)

        async def work(connection: Connection) -> Rows:
            async with without_jit(connection):
                return await connection.fetch(sql, *arguments)

        return await self.run(work, timeout=STATEMENT_SECONDS)

    async def run(
        self, work: Callable[[Connection], Awaitable[T]], *, timeout: float, is_short: bool = False
    ) -> T:
        """Do work that may be repeated, on one connection.

        If it `is_short`, notifications may wait for it. Then it runs on the connection that listens, whose
        process in the server is awake after a notification.

        Raises:
            LogUnavailable: Postgres does not respond, or cannot do it now.
            LogError: Postgres rejected it.
        """
        try:
            return await self.run_once(work, timeout=timeout, is_short=is_short)
        except OutcomeUnknown as error:
            raise LogUnavailable(str(error)) from error

    async def run_once(
        self, work: Callable[[Connection], Awaitable[T]], *, timeout: float, is_short: bool = False
    ) -> T:
        """Do work that must not be repeated if it was committed.

        Raises:
            LogUnavailable: it was rolled back, or did not begin. A retry may help.
            LogError: Postgres rejected it, and it was rolled back.
            OutcomeUnknown: the connection was lost, or was silent for `timeout` seconds. Or Postgres has
                stopped waiting for its synchronous standby.
        """
        async with self._limiter.permit():
            if self._listener_is_taken or not self._has_listener:
                return await self._run_on(self._choose_listener(is_short=is_short), work, timeout)
            self._listener_is_taken = True
            try:
                return await self._run_on(self._listener, work, timeout)
            finally:
                self._listener_is_taken = False

    async def _run_on(
        self, listener: Connection | None, work: Callable[[Connection], Awaitable[T]], timeout: float
    ) -> T:
        """Do the work on the listener, or without it on another connection."""
        self.check_open()
        has_begun = False
        try:
            async with (
                SilenceTimeout(self.traffic, timeout) as limit,
                self._places if listener is None else self._listener_lock,
            ):
                connection = listener or await self._take_connection()
                if listener is not None and not await self._is_usable(listener):
                    raise ConnectionResetError("the connection was lost")
                limit.transport = transport_of(connection)
                has_begun = True
                try:
                    with self._connector.watching():
                        result = await work(connection)
                except BaseException as error:
                    if isinstance(error, CLOSED_ERRORS) and connection.is_closed():
                        raise ConnectionResetError("the connection was lost") from error
                    self._close_if_unfit(connection, error)
                    raise
                finally:
                    lacks_standby = self._cancelled_waits.take(connection)
                    if listener is None:
                        self._put_back(connection)
        except ERRORS as error:
            if has_begun:
                raise self._explain_failed_work(error, timeout) from error
            # Nothing was sent yet, so another connection may do the work.
            if listener is not None and isinstance(error, ConnectionResetError):
                return await self._run_on(None, work, timeout)
            if isinstance(error, asyncpg.TooManyConnectionsError) and self._has_listener:
                self._full_until = time.monotonic() + _FULL_SECONDS
                return await self._run_on(self._choose_listener(is_short=False), work, timeout)
            raise _unavailable(self.address, self._purpose, error, timeout) from error
        if lacks_standby:
            raise OutcomeUnknown(
                f"Postgres at {self.address} has committed, but its wait for the synchronous standby was"
                " cancelled, so a failover may lose the commit. Check that the standby runs."
            )
        return result

    def _close_if_unfit(self, connection: Connection, error: BaseException) -> None:
        """After an error, keep a connection only if the server has rejected just that one statement."""
        if getattr(error, "severity_en", None) != "ERROR":
            self._connector.abandon(connection)
        elif belongs_to_connection(error):
            connection.terminate()

    def _explain_failed_work(self, error: Exception, timeout: float) -> LogError:
        """The error of `run_once` for work that has begun, and so may have been committed."""
        if _is_rolled_back(error) and is_transient(error):
            return _unavailable(self.address, self._purpose, error, timeout)
        if is_outdated(error):
            return LogOutdated(
                f"The {self._purpose.noun} in Postgres at {self.address} is older than this release, or"
                f" was changed. Run {self._purpose.upgrade}, which upgrades it."
            )
        reason = _reason(error, timeout)
        if _is_rolled_back(error):
            hint = _GRANT if isinstance(error, asyncpg.InsufficientPrivilegeError) else ""
            return LogError(f"Postgres at {self.address} refused: {reason}{hint}")
        return OutcomeUnknown(f"Postgres at {self.address} did not confirm: {reason}")

    def expect_many_readers(self) -> None:
        """Hold no connection for long."""
        self._has_many_readers = True

    async def follow_primary(self) -> None:
        """See `Log.follow_primary`."""
        self.check_open()
        try:
            async with asyncio.timeout(_LOOKUP_SECONDS):
                await self._connector.follow_primary()
        except ERRORS as error:
            raise _unavailable(self.address, self._purpose, error, _LOOKUP_SECONDS) from error

    def hurry(self) -> None:
        """Use all connections for a moment."""
        self._limiter.hurry()

    def check_open(self) -> None:
        """Raise `LogUnavailable` after `close`."""
        if self._is_closed:
            raise LogUnavailable("This connection to the log is closed. Open another one.")

    @property
    def _has_listener(self) -> bool:
        return self._listener is not None and not self._listener.is_closed()

    def _choose_listener(self, *, is_short: bool) -> Connection | None:
        """The listener, if the next statement should run on it."""
        now = time.monotonic()
        is_quiet = now - self._used_at > _QUIET_SECONDS
        self._used_at = now
        may_wait = now < self._full_until and not self._free
        if not self._has_listener or (self._listener_lock.locked() and not may_wait):
            return None
        return self._listener if is_short or is_quiet or not self._free else None

    async def _take_connection(self) -> Connection:
        """Take a connection that does not listen. asyncpg's pool takes longer than a short statement."""
        while self._free:
            connection = self._free.pop()
            self._unused = min(self._unused, len(self._free))
            self._connections.discard(connection)
            if await self._is_usable(connection):
                self._connections.add(connection)
                return connection
        connection = await self._connect()
        self._connections.add(connection)
        return connection

    async def _connect(self) -> Connection:
        connection = await self._connector.connect()
        self._cancelled_waits.watch(connection)
        return connection

    async def _is_usable(self, connection: Connection) -> bool:
        return not connection.is_closed() and await self._connector.is_usable(connection)

    def _put_back(self, connection: Connection) -> None:
        """Keep a connection for the next statement."""
        if self._is_closed:
            # The connection may have been opened after `close` stopped waiting.
            connection.terminate()
        if connection.is_closed():
            self._connections.discard(connection)
            return
        self._free.append(connection)
        if self._closing is None:
            self._close_unused()

    def _close_unused(self) -> None:
        """Close the connections that were not used since the last call, some seconds ago."""
        for connection in self._free[: self._unused]:
            self._connections.discard(connection)
            connection.terminate()
        del self._free[: self._unused]
        self._unused = len(self._free)
        loop = asyncio.get_running_loop()
        self._closing = loop.call_later(SMALL_POOL_IDLE_SECONDS, self._close_unused) if self._free else None

    # Notifications

    def subscribe(self, channels: Iterable[str], callback: Callback) -> None:
        """Call `callback` at each notification of these channels, and whenever some may have been missed."""
        for channel in channels:
            self._callbacks[channel].add(callback)
        self._has_work.set()

    def unsubscribe(self, channels: Iterable[str], callback: Callback) -> None:
        """Stop calling `callback` for these channels."""
        for channel in channels:
            self._callbacks[channel].discard(callback)
            if not self._callbacks[channel]:
                del self._callbacks[channel]
        self._has_work.set()

    def notify(self, channels: Iterable[str]) -> None:
        """Send notifications soon. Those that gather meanwhile are sent together."""
        self._unsent.update(channels)
        self._has_work.set()

    async def notify_steadily(self, partition_id: int) -> None:
        """Notify the readers of a partition for everybody who appends to it, for up to 2 s."""
        if self._has_many_readers:  # their heartbeats would wait for the connection
            return
        try:
            # Not on the listener, which would hear nothing meanwhile.
            async with self._places:
                connection = await self._take_connection()
                try:
                    await connection.execute(_NOTIFY_STEADILY, partition_id, timeout=STATEMENT_SECONDS)
                except BaseException:
                    connection.terminate()  # it may still have the locks
                    raise
                finally:
                    self._put_back(connection)
        except ERRORS as error:
            logger.debug("Each append notifies: %s", error)

    async def _keep_sending(self) -> None:
        """Send notifications until `close`. Other processes may hear them."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            await self._send(STATEMENT_SECONDS)

    async def _send(self, timeout: float) -> None:
        unsent, self._unsent = self._unsent, set()
        if unsent:
            try:
                await self.fetch(_NOTIFY, list(unsent), timeout=timeout)
            except LogError as error:
                logger.debug("A notification was not sent; readers find the records later: %s", error)

    async def _keep_listening(self, connection: Connection | None) -> None:
        """Keep a connection for notifications, until `close`."""
        backoff, never = Backoff(longest=_LONGEST_PAUSE_SECONDS), asyncio.Event()
        while True:
            began = time.monotonic()
            try:
                if connection is None:
                    if self._server is not None:
                        await self._server.ensure_running()
                    connection = await self._connect()
                await self._serve(connection)
            except (*ERRORS, EmbeddedPostgresError) as error:
                reason = _unavailable(self.address, self._purpose, error, STATEMENT_SECONDS)
                message = "No notifications from the %s; retrying: %s"
                logger.log(backoff.log_level, message, self._purpose.noun, reason)
            finally:
                self._listener = None
                if connection is not None:
                    connection.terminate()
            connection = None
            if time.monotonic() - began > _LONGEST_PAUSE_SECONDS:  # a standby accepts it, but refuses LISTEN
                backoff.reset()
            await backoff.pause(never)

    async def _serve(self, connection: Connection) -> None:
        """Listen and notify on this connection, until it is lost."""
        connection.add_termination_listener(lambda _: self._has_work.set())
        heard: set[str] = set()
        while not connection.is_closed():
            self._has_work.clear()
            unheard, unwanted = self._callbacks.keys() - heard, heard - self._callbacks.keys()
            unsent, self._unsent = self._unsent, set()
            if unheard or unwanted or unsent:
                async with self._listener_lock:
                    with self._connector.watching():
                        for channel in unheard:
                            await connection.add_listener(channel, self._receive)
                        for channel in unwanted:
                            await connection.remove_listener(channel, self._receive)
                        if unsent:
                            await connection.execute(_NOTIFY, list(unsent), timeout=STATEMENT_SECONDS)
            heard = (heard | unheard) - unwanted
            if self._listener is None:
                self._listener, self.traffic.connected_at = connection, time.monotonic()
            for channel in unheard:
                self._call(channel)  # something may have happened before
            await self._warn_of_move(connection)
            await self._has_work.wait()

    async def _warn_of_move(self, connection: Connection) -> None:
        """Log the new address once, if the tables confirm it. Any database role can send notifications."""
        address, self._claimed_address = self._claimed_address, None
        if address is not None and not self.knows_of_move:
            async with self._listener_lock:
                if await connection.fetchval(_HAS_MOVED, address, timeout=STATEMENT_SECONDS):
                    self.knows_of_move = True
                    logger.warning("%s", log_moved(self.address, address))

    def _receive(self, _connection: object, _pid: int, channel: str, payload: object) -> None:
        news = str(payload)
        if news == _AGAIN:
            self._repeat(channel, _FIRST_REPEAT_SECONDS)
            return
        if news.startswith(MOVED):
            self._claimed_address = news.removeprefix(MOVED)
            self._has_work.set()
        self._call(channel, news)

    def _repeat(self, channel: str, seconds: float) -> None:
        """Wake readers with exponential backoff, until the delay reaches their polling interval."""
        self._call(channel)
        if (timer := self._repeats.pop(channel, None)) is not None:
            timer.cancel()
        if seconds < _POLL_SECONDS and not self._is_closed:
            loop = asyncio.get_running_loop()
            self._repeats[channel] = loop.call_later(seconds, self._repeat, channel, seconds * 2)

    def _call(self, channel: str, news: str = "") -> None:
        for callback in tuple(self._callbacks.get(channel, ())):
            callback(news)

    async def close(self) -> None:
        """Close all connections within a few seconds, or at once if this call is cancelled."""
        try:
            if not self._is_closed:
                await self._send(_CLOSE_SECONDS)
            self._is_closed = True
            with suppress(TimeoutError):
                # Waits for the statements that are running.
                async with asyncio.timeout(_CLOSE_SECONDS), self._listener_lock:
                    for _ in range(self._size):
                        await self._places.acquire()
        finally:
            self._is_closed = True
            for pending in (self._signalling, self._closing, *self._repeats.values()):
                if pending is not None:
                    pending.cancel()
            for connection in (self._listener, *self._connections):
                if connection is not None:
                    connection.terminate()
            await self._connector.close()
        await asyncio.wait([self._signalling], timeout=_CLOSE_SECONDS)


def _is_rolled_back(error: Exception) -> bool:
    """Whether this error means that nothing was committed.

    Only an ERROR of the server does. FATAL and PANIC end the connection, and may come after the commit. Class
    08 is a lost connection: between client and server, or between a pooler and the server.

    An append is a procedure that commits and then notifies, and no field of an error says on which side of
    the commit it arose. So this function, and no other, reads the call stack in `context`. It looks only for
    Tidelog's own SQL, which Postgres does not translate. Without an INSERT there, the outcome is unknown.
    """
    if not isinstance(error, asyncpg.PostgresError) or getattr(error, "severity_en", None) != "ERROR":
        return False
    sqlstate, context = error.sqlstate or "", getattr(error, "context", None) or ""
    if "publish_newest" in context:  # an append calls it after its commit
        return False
    if sqlstate[:2] in _MAY_FOLLOW_COMMIT:
        return "INSERT INTO" in context
    return not sqlstate.startswith("08")


def _reason(error: Exception, timeout: float) -> str:
    return str(error) or f"no response within {timeout:g} s"


def _unavailable(address: str, purpose: Purpose, error: Exception, timeout: float) -> LogUnavailable:
    if isinstance(error, ConnectFailed):
        return LogUnavailable(f"Cannot connect to the {purpose.noun} in Postgres at {address}: {error}.")
    if isinstance(error, asyncpg.ReadOnlySQLTransactionError):
        return LogUnavailable(
            f"Postgres at {address} is a standby, or read-only. Tidelog continues when this address leads to"
            " the primary."
        )
    if isinstance(error, asyncpg.TooManyConnectionsError):
        return LogUnavailable(f"{no_free_connection(address, error)}.")
    if isinstance(error, asyncpg.DiskFullError):
        return LogUnavailable(
            f"The disk of Postgres at {address} is full ({error}). Make room on it. Tidelog then continues."
        )
    return LogUnavailable(
        f"The {purpose.noun} in Postgres at {address} is not available ({_reason(error, timeout)}). Check"
        f" that it runs, and that {purpose.settings} names the right host, database, user and password."
    )


def _warn_of_pooler(address: str, purpose: Purpose) -> None:
    if address not in _warned:
        _warned.add(address)
        logger.warning(
            "The log in Postgres at %s is behind a connection pooler, which passes on no notifications. Every"
            " step of a job takes up to %g s longer. Set TIDELOG_LOG to the address of the server itself."
            if purpose is AS_LOG
            else "The outbox in Postgres at %s is behind a connection pooler, which passes on no"
            " notifications. Jobs that are enqueued there are forwarded up to %g s later.",
            address,
            _POLL_SECONDS_WITHOUT_NOTIFICATIONS,
        )


@asynccontextmanager
async def transaction(connection: Connection) -> AsyncIterator[None]:
    """A transaction of several statements. If this host vanishes, its locks are free after some seconds."""
    async with connection.transaction():
        await connection.execute("SET LOCAL idle_in_transaction_session_timeout = '10s'")
        yield
