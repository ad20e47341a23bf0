"""Keeps the state of a session from reaching or leaving an attempt through Django's pool for Postgres.

An attempt resets its connection when it returns it, which also releases its locks. Web requests may share the
pool, and reset nothing. So an attempt also resets a connection that it takes, unless an attempt had it last.
That happens within the pool, before Django's backend and the receivers of `connection_created` set anything.
"""

import threading
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, Final
from weakref import WeakSet

in_attempt: Final = ContextVar("tidelog.in_attempt", default=False)
"""Whether this code is the work of an attempt, with connections of its own."""

_lock: Final = threading.Lock()
_isolated_pools: Final[WeakSet[Any]] = WeakSet()


def isolate_sessions(connections: Any) -> None:
    """Prepare the pools of `django.db.connections`, if that is not None. Django may replace a pool."""
    for wrapper in () if connections is None else _wrappers_with_pools(connections):
        pool = None
        with suppress(Exception):  # the first query raises the same error
            pool = wrapper.pool
        with _lock:
            if pool is not None and pool not in _isolated_pools:
                _reset_around_attempts(pool)
                _isolated_pools.add(pool)


@cache
def _wrappers_with_pools(connections: Any) -> list[Any]:
    """A wrapper for each database with a pool. They never connect."""
    wrappers = []
    for alias, database in connections.settings.items():
        if database.get("OPTIONS", {}).get("pool"):
            with suppress(Exception):  # the driver of an unused database may be missing
                wrappers.append(connections.create_connection(alias))
    return [wrapper for wrapper in wrappers if wrapper.vendor == "postgresql"]


def _reset_around_attempts(pool: Any) -> None:
    check, put = pool._check, pool.putconn  # noqa: SLF001
    lent_to_attempts: WeakSet[Any] = WeakSet()
    clean: WeakSet[Any] = WeakSet()

    def check_connection(connection: Any) -> None:
        """If it raises, the pool tries another connection."""
        if in_attempt.get() and connection not in clean:
            _reset(pool, connection)
        clean.discard(connection)
        if check is not None:
            check(connection)
        if in_attempt.get():
            lent_to_attempts.add(connection)

    def put_connection(connection: Any) -> None:
        if connection in lent_to_attempts:
            lent_to_attempts.remove(connection)
            with suppress(Exception):  # the pool replaces the connection, and logs that
                _reset(pool, connection)
                clean.add(connection)
        put(connection)

    pool.putconn = put_connection
    pool._check = check_connection  # noqa: SLF001


def _reset(pool: Any, connection: Any) -> None:
    """Make a connection like a new one of its pool. If that fails, close it and raise."""
    try:
        connection.rollback()
        connection.autocommit = True
        connection.isolation_level = connection.read_only = connection.deferrable = None
        connection.execute("DISCARD ALL", prepare=False)
        connection.execute("RESET ROLE", prepare=False)  # to the role with which the session has begun
        list(connection.notifies(timeout=0))  # psycopg keeps those that have arrived
        pool._configure(connection)  # noqa: SLF001  Django sets its time zone and its role there
    except BaseException:
        connection.close()
        raise
