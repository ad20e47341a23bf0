"""Gives each attempt its own database connections of Django, so that no state passes to another attempt.

Django keeps a connection for each thread, and threads outlive jobs. Closing the connection is not enough,
because its wrapper remembers open `atomic` blocks, and backends keep a tenant's schema there. So the
wrapper is dropped too, whatever `CONN_MAX_AGE` says. Django's pool never gets back a connection that nobody
closes, so the same applies to the work that an attempt starts: threads, calls in executors, and tasks that
outlive it. Nothing here imports Django: it only acts if the application has.
"""

import asyncio
import gc
import inspect
import logging
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterator
from concurrent import futures
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from functools import cache, partial
from types import MethodType
from typing import Any, Final, TypeVar
from weakref import WeakSet

from tidelog.handler.django_pools import in_attempt, isolate_sessions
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
def own_connections(*, keep: Collection[Any] = ()) -> Iterator[None]:
    """Surround a plain function, and close this thread's connections. Raises as `ending_atomic`."""
    if in_harness.get():
        keep = _opened()
    _drop_connections(keep=keep)
    try:
        with ending_atomic(), _attempt_thread() as thread:  # for a handler that calls `asyncio.run`
            try:
                yield
            except BaseException as error:
                thread.end(error)
                raise
            if (used := thread.end(None)) is not None:
                _refuse_return_inside_atomic(used.ended.result())
    finally:
        _drop_connections(keep=keep)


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
    with _attempt_thread() as thread:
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


@contextmanager
def _attempt_thread() -> Iterator[_AttemptThread]:
    """Mark a block as the work of an attempt, and give its calls of `sync_to_async` a thread."""
    thread = _AttemptThread()
    if in_harness.get():
        yield thread
        return
    _follow_started_work()
    isolate_sessions(_connections())
    asgiref = sys.modules["asgiref.sync"]
    # `async with` would join the context of a request or another attempt that this one has inherited.
    context = asgiref.ThreadSensitiveContext()
    asgiref.SyncToAsync.context_to_thread_executor[context] = thread
    tokens = [asgiref.SyncToAsync.thread_sensitive_context.set(context), in_attempt.set(True)]
    try:
        yield thread
    finally:
        for token in tokens:
            with suppress(ValueError):  # the garbage collector closes a coroutine in any context
                token.var.reset(token)


@cache
def _follow_started_work() -> None:
    """Give own connections to each thread that an attempt starts, and to each call that it submits to a pool.

    Only a thread itself can find its connections, and Python has no hook for the end of a thread or a call.
    So this function wraps the two methods. `asyncio.to_thread` and `run_in_executor` use the second one.
    """
    start, submit = threading.Thread.start, ThreadPoolExecutor.submit

    def start_thread(thread: threading.Thread) -> None:
        if in_attempt.get():
            run = own_connections()(thread.run)
            # It stays a method, because Sentry wraps it too.
            vars(thread)["run"] = MethodType(lambda _: run(), thread)
        start(thread)

    def submit_call(
        pool: ThreadPoolExecutor, function: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> Future[T]:
        if in_attempt.get() and not isinstance(pool, futures.InterpreterPoolExecutor):
            return submit(pool, _call_in_shared_thread, partial(function, *args, **kwargs))
        return submit(pool, function, *args, **kwargs)

    threading.Thread.start = start_thread  # type: ignore[method-assign,assignment]
    ThreadPoolExecutor.submit = submit_call  # type: ignore[method-assign,assignment]


def _call_in_shared_thread(function: Callable[[], T]) -> T:
    """The wrappers that the thread already has stay, since an initializer may have set them up."""
    wrappers = _opened()
    unconnected = [each for each in wrappers if each.connection is None and not each.allow_thread_sharing]
    try:
        with own_connections(keep=wrappers):
            return function()
    finally:
        for wrapper in unconnected:
            _close(wrapper)


class _AttemptThread(Executor):
    """Runs the calls of `sync_to_async` for an attempt. The first call starts a thread.

    An asyncio task may outlive the attempt, as the other branches of a failed `gather` do. Its next call
    starts another thread, which ends with the last of the tasks that have used it.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the tasks of a plain handler may be on any event loop
        self._thread: _ConnectionThread | None = None
        self._has_ended = False
        self._late_tasks: WeakSet[asyncio.Task[Any]] = WeakSet()

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        with self._lock:
            if self._has_ended and (task := asyncio.current_task()) and task not in self._late_tasks:
                self._late_tasks.add(task)
                task.add_done_callback(self._on_late_task_end)
            if self._thread is None:
                self._thread = _ConnectionThread()
            return self._thread.call(partial(function, *args, **kwargs))

    def end(self, error: BaseException | None) -> _ConnectionThread | None:
        """Let the thread clean up and end, and return it. None without a thread."""
        with self._lock:
            self._has_ended = True
            thread, self._thread = self._thread, None
        if thread is not None:
            thread.end(error)
        return thread

    async def wait_for_end(self, error: BaseException | None) -> list[str]:
        """As `end`. A cancellation of this wait cancels the thread's query, and the wait continues."""
        if (thread := self.end(error)) is None:
            return []
        waiting = asyncio.wrap_future(thread.ended)
        try:
            return await asyncio.shield(waiting)
        except asyncio.CancelledError:
            thread.cancel_query()
            await asyncio.shield(waiting)
            raise

    def _on_late_task_end(self, task: asyncio.Task[Any]) -> None:
        with self._lock:
            self._late_tasks.discard(task)
            if not self._late_tasks:
                self.end(None)


class _ConnectionThread:
    """A thread that closes its connections at its end.

    Attributes:
        ended: after `end`, the aliases of the databases whose `atomic` blocks were left open.
    """

    def __init__(self) -> None:
        self._wrappers: list[Any] = []
        self._pool = ThreadPoolExecutor(1, initializer=self._note_connections)
        self._cancelling: threading.Thread | None = None

    def call(self, function: Callable[[], T]) -> Future[T]:
        """Call a function after the earlier ones, with the same connections."""
        self._last_call = self._submit(function)
        return self._last_call

    def end(self, error: BaseException | None) -> None:
        """Clean up after the last call. After an error, its query is cancelled."""
        if error is not None:
            self.cancel_query()

        def clean_up() -> list[str]:
            if self._cancelling is not None:  # or it might hit the next user of a pooled connection
                self._cancelling.join()
            try:
                return _roll_back_open_blocks({}, error)
            finally:
                _drop_connections(keep=())

        try:
            self.ended = self._submit(clean_up)
        finally:
            self._pool.shutdown(wait=False)

    def cancel_query(self) -> None:
        """Cancel the query of the last call, if that still runs."""
        if self._last_call.cancelled() or not self._last_call.done():
            cancelling = threading.Thread(target=_cancel_queries, args=(self._wrappers,), daemon=True)
            cancelling.start()
            self._cancelling = cancelling

    def _submit(self, function: Callable[[], T]) -> Future[T]:
        """In the context of the attempt, `_follow_started_work` would give each call other connections."""
        return Context().run(self._pool.submit, function)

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
    for connection in _opened():
        if connection not in keep and not connection.allow_thread_sharing:
            del _connections()[connection.alias]
            _close(connection)


def _close(connection: Any) -> None:
    """Errors are only logged: a handler that has committed its work must not fail because of them."""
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
