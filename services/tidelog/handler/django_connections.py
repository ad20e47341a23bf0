"""Closes Django's old database connections around handlers, as Django does around requests.

Django keeps a connection for each thread, and threads outlive jobs. Nothing here imports Django: it only
acts if the application has. A connection inside `atomic` is left alone, because it belongs to a `TestCase`
or to a handler that still runs.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final

from tidelog.util.transactions import atomic_blocks

_logger: Final = logging.getLogger(__name__)

_DEFAULT_POOL_SIZE: Final = 4
"""That of psycopg's pool."""


def uses_django() -> bool:
    """Whether the application has imported Django's database layer. Other applications pay nothing."""
    return "django.db" in sys.modules


def close_old_connections() -> None:
    """Close the connections of this thread that are broken or older than `CONN_MAX_AGE`."""
    _for_each_connection(lambda connection: connection.close_if_unusable_or_obsolete())


def connections_in_atomic() -> list[Any]:
    """The connections of this thread that are within an `atomic` block of the application."""
    connections = _connections()
    return [] if connections is None else list(filter(atomic_blocks, connections.all(initialized_only=True)))


def warn_of_small_pools(slots: int, *, serves_pages: bool) -> None:
    """Warn if plain handlers can take all connections of one of Django's pools, since each keeps its own."""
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


def _close_broken_connections() -> None:
    def check(connection: Any) -> None:
        if not connection.is_usable():
            connection.close()

    _for_each_connection(check)


def _for_each_connection(action: Callable[[Any], object]) -> None:
    """Errors are only logged: a handler that has committed its work must not fail because of them."""
    connections = _connections()
    if connections is None:
        return
    try:
        for connection in connections.all(initialized_only=True):
            if connection.connection is not None and not connection.in_atomic_block:
                action(connection)
    except Exception as error:  # noqa: BLE001  each database driver has its own
        _logger.warning("An old database connection of Django could not be closed: %s", type(error).__name__)


def _connections() -> Any:
    """`django.db.connections`, if the application has imported and configured Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and sys.modules["django.conf"].settings.configured else None


class _SharedThread:
    """Surrounds async handlers. Their queries all run in the one thread of `sync_to_async`.

    A handler that starts or ends alone has the old connections of that thread closed. While others run, only
    broken ones are closed, because a handler may be reading from a cursor.

    Nothing waits for the thread, so a slow query delays no unrelated job. The thread works in order, which
    puts the check before the handler's first query.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running = 0
        self._queued: dict[Callable[[], None], Future[None]] = {}

    def __enter__(self) -> None:
        with self._lock:
            self._submit(_close_broken_connections if self._running else close_old_connections)
            self._running += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._running -= 1
            if not self._running:
                self._submit(close_old_connections)

    def _submit(self, check: Callable[[], None]) -> None:
        if _connections() is None:
            return
        queued = self._queued.get(check)
        if queued is None or queued.running() or queued.done():
            with suppress(RuntimeError):  # the process is ending
                executor = sys.modules["asgiref.sync"].SyncToAsync.single_thread_executor
                self._queued[check] = executor.submit(check)


around_async_handler: Final = _SharedThread()
