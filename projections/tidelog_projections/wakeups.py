"""How readers wake projectors, which otherwise hold events back for a moment to write them together.

A reader sends a notification, and needs no rights for that. A projector holds events only while it can hear
notifications. It then has a shared advisory lock, from which the readers of 0.12.0 learn that a missing row
may be about to come. A lost notification only makes a reader wait longer.
"""

import asyncio
import logging
import time
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

from tidelog_postgres.asyncpg_driver import CLOSED_ERRORS, ERRORS
from tidelog_postgres.connector import Connector
from tidelog_postgres.errors import ProjectionError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidelog_postgres.address import PostgresAddress
    from tidelog_postgres.asyncpg_driver import Connection
    from tidelog_postgres.connection import Postgres

_logger: Final = logging.getLogger("tidelog_projections.postgres.wakeups")

HOLDING_LOCK: Final = 0x71DE_0004
_CHANNEL: Final = "tidelog_projectors"
_HURRY: Final = "hurry"
"""The payload that also ends a projector's pauses between batches."""
_AWAKE_SECONDS: Final = 0.2
"""After a notification, projectors hold nothing back for this long."""
_REPEAT_SECONDS: Final = 0.1
"""A process notifies at most this often. That keeps projectors awake while it waits."""
_STATEMENT_SECONDS: Final = 5.0
_RECONNECT_SECONDS: Final = 30.0

# A standby cannot notify.
_WAKE: Final = f"SELECT pg_notify('{_CHANNEL}', $1) WHERE NOT pg_is_in_recovery()"
DATABASE_ID: Final = "SELECT extract(epoch FROM pg_postmaster_start_time()) || ' ' || current_database()"


class Waker:
    """Wakes projectors on behalf of a reader. If it `hurries`, they do not even pause between batches."""

    def __init__(self, postgres: Postgres, *, hurries: bool = False) -> None:
        self._postgres = postgres
        self._payload = _HURRY if hurries else ""
        self._next_at = -inf

    async def wake(self) -> None:
        """Make projectors write events at once, for a moment. Call it again and again while waiting."""
        if (now := time.monotonic()) >= self._next_at:
            self._next_at = now + _REPEAT_SECONDS
            await self._postgres.run(lambda connection: connection.fetchval(_WAKE, self._payload))


class Listener:
    """Lets a projector hear wake-ups. It has one connection, which the first `hold` opens.

    Args:
        postgres: the database of the tables.
        others: addresses that may lead to the same database, in case the first leads to a pooler, which
            passes on no notifications.
    """

    def __init__(self, postgres: Postgres, others: Sequence[PostgresAddress] = ()) -> None:
        self._postgres = postgres
        self._connectors = [
            Connector(address, timeout=_STATEMENT_SECONDS, statement_seconds=_STATEMENT_SECONDS)
            for address in (postgres.connector.given, *others)
        ]
        self._connection: Connection | None = None
        self._connect_at = -inf
        self._awake_until = -inf
        self._hurried_until = -inf
        self._woken = asyncio.Event()
        self._is_holding = False

    @property
    def is_hurried(self) -> bool:
        """Whether a reader has just asked for each batch as soon as possible."""
        return time.monotonic() < self._hurried_until

    async def hold(self) -> bool:
        """Announce that events are held back. False if a reader waits or notifications do not arrive."""
        if time.monotonic() < self._awake_until:
            return False
        self._woken.clear()
        try:
            if self._connection is None and time.monotonic() >= self._connect_at:
                self._connect_at = time.monotonic() + _RECONNECT_SECONDS
                await self._listen()
            if self._connection is not None:
                lock = f"SELECT pg_try_advisory_lock_shared({HOLDING_LOCK})"
                self._is_holding = await self._connection.fetchval(lock)
        except (*ERRORS, *CLOSED_ERRORS, ProjectionError) as error:
            self._drop(error)
        return self._is_holding

    async def wait(self, seconds: float) -> bool:
        """Wait after `hold`. Returns whether a reader or a lost connection has ended the wait early."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._woken.wait()
        return self._woken.is_set()

    async def release(self) -> None:
        """Announce that the events that were held back are written."""
        if self._is_holding and self._connection is not None:
            self._is_holding = False
            try:
                await self._connection.execute("SELECT pg_advisory_unlock_all()")
            except (*ERRORS, *CLOSED_ERRORS) as error:
                self._drop(error)

    async def close(self) -> None:
        """Close the connection."""
        self._disconnect()
        for connector in self._connectors:
            await connector.close()

    async def _listen(self) -> None:
        database = await self._postgres.run(lambda connection: connection.fetchval(DATABASE_ID))
        for connector in self._connectors:
            connection = self._connection = await connector.connect()
            is_direct = connector.server is not None and not connector.server.is_pooled
            if is_direct and await connection.fetchval(DATABASE_ID) == database:
                await connection.add_listener(_CHANNEL, self._hear)
                connection.add_termination_listener(lambda _: self._woken.set())
                return
            self._disconnect()

    def _hear(self, _connection: object, _pid: int, _channel: str, payload: object) -> None:
        self._awake_until = time.monotonic() + _AWAKE_SECONDS
        if payload == _HURRY:
            self._hurried_until = self._awake_until
        self._woken.set()

    def _drop(self, error: Exception) -> None:
        _logger.debug("The projector cannot hear readers, so it writes events at once: %s", error)
        self._disconnect()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.terminate()
        self._connection, self._is_holding = None, False
