"""Gives each attempt its own database connections of Django, so that no state passes to another attempt.

Django keeps a connection for each thread, and threads outlive jobs. Closing the connection is not enough,
because its wrapper remembers open `atomic` blocks, and backends keep a tenant's schema there. So the
wrapper is dropped too, whatever `CONN_MAX_AGE` says. Nothing here imports Django: it only acts if the
application has.
"""

import asyncio
import gc
import inspect
import logging
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar, Token
from typing import Any, Final, Self, TypeVar

from tidelog.util.transactions import atomic_blocks

T = TypeVar("T")

_logger: Final = logging.getLogger(__name__)

_CANCEL_SECONDS: Final = 5.0
_DEFAULT_POOL_SIZE: Final = 4
"""That of psycopg's pool."""

in_harness: Final = ContextVar("tidelog.in_harness", default=False)
"""Whether handlers must use the connections of a test, whose transaction holds the test's rows."""


def uses_django() -> bool:
    """Whether the application has imported Django's database layer. Other applications pay nothing."""
    return "django.db" in sys.modules


def connections_in_atomic() -> list[Any]:
    """The connections of this thread that are within an `atomic` block of the application."""
    return list(filter(atomic_blocks, _opened()))


@contextmanager
def own_connections() -> Iterator[None]:
    """Surround a plain handler, and close the connections that it has opened. Raises as `ending_atomic`."""
    of_test = _opened() if in_harness.get() else []
    _drop_connections(keep=of_test)
    try:
        with ending_atomic(), _AttemptThread() as thread:  # for a handler that calls `asyncio.run`
            try:
                yield
            except BaseException as error:
                thread.end(error)
                raise
            if (ended := thread.end(None)) is not None:
                _refuse_return_inside_atomic(ended.result())
    finally:
        _drop_connections(keep=of_test)


@contextmanager
def ending_atomic() -> Iterator[None]:
    """Surround a function, and roll back the `atomic` blocks that it leaves open.

    Raises:
        RuntimeError: the function has returned inside `atomic`.
    """
    depths = {connection: len(atomic_blocks(connection)) for connection in _opened()}
    try:
        yield
    except BaseException as error:
        _roll_back_open_blocks(depths, error)
        raise
    _refuse_return_inside_atomic(_roll_back_open_blocks(depths, None))


async def await_with_own_connections(handler: Awaitable[T]) -> T:
    """Await a handler whose calls of `sync_to_async` have a thread of their own, as those of a view have.

    The handler ends only with that thread, so that abandoned threads and their connections cannot pile up.

    Raises:
        RuntimeError: the handler has returned inside `atomic`.
    """
    with _AttemptThread() as thread:
        try:
            value = await handler
        except GeneratorExit as error:  # the garbage collector allows no wait
            thread.end(error)
            raise
        except BaseException as error:
            await thread.wait_for_end(error)
            raise
        _refuse_return_inside_atomic(await thread.wait_for_end(None))
    return value


class _AttemptThread(Executor):
    """Within its block, it runs the calls of `sync_to_async`. The first call starts the thread."""

    _pool: ThreadPoolExecutor | None = None
    _token: Token[Any] | None = None
    _cancelling: threading.Thread | None = None

    def __enter__(self) -> Self:
        if not in_harness.get():
            asgiref = sys.modules["asgiref.sync"]
            # `async with` would join the context of a request or another attempt that this one has inherited.
            context = self._context = asgiref.ThreadSensitiveContext()
            asgiref.SyncToAsync.context_to_thread_executor[context] = self
            self._token = asgiref.SyncToAsync.thread_sensitive_context.set(context)
        return self

    def __exit__(self, *_: object) -> None:
        if self._token is not None:
            with suppress(ValueError):  # the garbage collector closes a coroutine in any context
                self._token.var.reset(self._token)

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        if self._pool is None:
            self._wrappers: list[Any] = []
            self._pool = ThreadPoolExecutor(1, initializer=self._note_connections)
        self._last_call = self._pool.submit(function, *args, **kwargs)
        return self._last_call

    def end(self, error: BaseException | None) -> Future[list[str]] | None:
        """Let the thread clean up and end. After an error, its query is cancelled. None without a thread."""
        if self._token is not None:
            del sys.modules["asgiref.sync"].SyncToAsync.context_to_thread_executor[self._context]
        if self._pool is None:
            return None
        if error is not None:
            self._cancel_query()

        def clean_up() -> list[str]:
            if self._cancelling is not None:  # or it might hit the next user of a pooled connection
                self._cancelling.join()
            try:
                return _roll_back_open_blocks({}, error)
            finally:
                _drop_connections(keep=())

        try:
            return self._pool.submit(clean_up)
        finally:
            self._pool.shutdown(wait=False)

    async def wait_for_end(self, error: BaseException | None) -> list[str]:
        """As `end`. A cancellation of this wait cancels the thread's query, and the wait continues."""
        if (ended := self.end(error)) is None:
            return []
        waiting = asyncio.wrap_future(ended)
        try:
            return await asyncio.shield(waiting)
        except asyncio.CancelledError:
            self._cancel_query()
            await asyncio.shield(waiting)
            raise

    def _cancel_query(self) -> None:
        if self._last_call.cancelled() or not self._last_call.done():
            cancelling = threading.Thread(target=_cancel_queries, args=(self._wrappers,), daemon=True)
            cancelling.start()
            self._cancelling = cancelling

    def _note_connections(self) -> None:
        """Only the thread itself can find its wrappers. Creating them opens no connection."""
        connections = _connections()
        for alias in connections or ():
            with suppress(Exception):  # the driver of an unused database may be missing
                self._wrappers.append(connections[alias])


def _cancel_queries(wrappers: list[Any]) -> None:
    """Other drivers have no such call, or hold the interpreter lock while they wait for the server."""
    for wrapper in wrappers:
        with suppress(Exception):  # the connection is closed by now, or the driver is another one
            if wrapper.vendor == "sqlite":
                wrapper.connection.interrupt()
            elif sys.modules["psycopg"].capabilities.has_cancel_safe():
                wrapper.connection.cancel_safe(timeout=_CANCEL_SECONDS)


def warn_of_small_pools(slots: int, *, serves_pages: bool) -> None:
    """Warn if handlers can take all connections of one of Django's pools, since each keeps its own."""
    if (connections := _connections()) is None:
        return
    for alias, database in connections.settings.items():
        if pool := database.get("OPTIONS", {}).get("pool"):
            options = pool if isinstance(pool, dict) else {}
            size = options.get("max_size") or options.get("min_size", _DEFAULT_POOL_SIZE)
            if slots + serves_pages > size:
                _logger.warning(
                    "The worker's %d slots can use up the %d connections of Django's pool for the database"
                    " %r. %s then fail while they wait for one. Lower `concurrency`, or raise the pool's"
                    " `max_size`.",
                    *(slots, size, alias, "Pages and jobs" if serves_pages else "Jobs"),
                )


def _roll_back_open_blocks(depths: dict[Any, int], error: BaseException | None) -> list[str]:
    """Roll back this thread's `atomic` blocks beyond the given depths. Returns the aliases that had some."""
    left_open = [each for each in _opened() if len(atomic_blocks(each)) > depths.get(each, 0)]
    if not left_open:
        return []
    _close_generators(error)
    for connection in left_open:
        for block in reversed(atomic_blocks(connection)[depths.get(connection, 0) :]):
            with suppress(Exception):  # a broken connection has no transaction any more
                block.__exit__(RuntimeError, None, None)
    return [connection.alias for connection in left_open]


def _close_generators(error: BaseException | None) -> None:
    """Close the abandoned generators of a handler now, in its thread.

    A generator that is suspended inside `atomic` ends that block when it is collected, and does so on the
    connection of the collecting thread, which would be that of another attempt.
    """
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if not frame.f_code.co_flags & inspect.CO_COROUTINE:  # clearing would end a suspended one
                with suppress(RuntimeError):  # the frame is still running
                    frame.clear()
        error = error.__cause__ or error.__context__
    gc.collect()


def _refuse_return_inside_atomic(aliases: list[str]) -> None:
    if aliases:
        raise RuntimeError(
            f"The function has returned inside Django's `atomic` for the database {aliases[0]!r}, so its "
            "writes in that block were rolled back. End the block before the function returns."
        )


def _drop_connections(*, keep: Collection[Any]) -> None:
    """Errors are only logged: a handler that has committed its work must not fail because of them."""
    for connection in _opened():
        if connection in keep or connection.allow_thread_sharing:
            continue
        del _connections()[connection.alias]
        try:
            connection.close()
        except Exception as error:  # noqa: BLE001  each database driver has its own
            _logger.warning("A database connection of Django could not be closed: %s", type(error).__name__)


def _opened() -> list[Any]:
    """The wrappers of the connections that this thread has used."""
    connections = _connections()
    return [] if connections is None else list(connections.all(initialized_only=True))


def _connections() -> Any:
    """`django.db.connections`, if the application has imported and configured Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and sys.modules["django.conf"].settings.configured else None
