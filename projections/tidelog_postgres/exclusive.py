"""The lock that gives `init`, `move-log`, `restore` and `rebuild` exclusive access to their target.

All four follow one rule: take the lock, prove that the target is empty or their own unfinished work, and only
then write. Looking creates nothing, and a refusal changes nothing.

A holder that is silent for a minute loses the lock, and sooner if another process wants it (`silence.py`). It
may wake up at any line, so the lock alone does not stop its writes. Each write needs a fence as well:

- In Postgres, the transaction calls `check` before it commits. It holds its row and table locks by then, so a
  successor comes after it.
- In Kafka, the holder opens a transactional id and then calls `check`. A successor opens the same id later,
  and the brokers reject the older epoch. See `tidelog/admin/move/target.py`.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from tidelog_postgres.asyncpg_driver import CLOSED_ERRORS, ERRORS
from tidelog_postgres.errors import LockLost, ProjectionError
from tidelog_postgres.silence import VOUCHED_LOCK, end_silent

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection, Postgres

_logger: Final = logging.getLogger("tidelog_projections.postgres.exclusive")

SILENT_SECONDS: Final = 60
_TIME_LIMITS: Final = "pg_settings WHERE name IN ('statement_timeout', 'lock_timeout', 'transaction_timeout')"
"""Servers before Postgres 17 lack the last one."""
NO_TIME_LIMITS: Final = f"SELECT set_config(name, '0', true) FROM {_TIME_LIMITS}"  # noqa: S608
"""Lifts the limits of a database role for one transaction."""
_TRY_LOCK: Final = "SELECT pg_backend_pid() WHERE pg_try_advisory_xact_lock($1)"
_HEARTBEAT_SECONDS: Final = 2.0
_RETRY_SECONDS: Final = 0.2


class ExclusiveLock:
    """A lock that this process has taken, and may have lost since."""

    def __init__(self, connection: Connection, address: str, pid: int) -> None:
        self._connection = connection
        self._pid = pid
        self._address = address
        self._turn = asyncio.Lock()

    async def vouch_for(self, connection: Connection) -> None:
        """Keep the transaction of another connection from counting as silent while this process runs."""
        await connection.execute(f"SELECT pg_advisory_xact_lock_shared({VOUCHED_LOCK}, {self._pid})")

    async def check(self) -> None:
        """Raise `LockLost` unless this process has held the lock without interruption."""
        try:
            async with self._turn:
                await self._connection.execute("SELECT")
        except (*ERRORS, *CLOSED_ERRORS) as error:
            raise LockLost(
                f"This command stopped, because it lost its lock in Postgres at {self._address}: it was"
                " suspended or disconnected. Another run may have taken over. It is safe to repeat it."
            ) from error


@asynccontextmanager
async def exclusive(
    postgres: Postgres, key: int, busy: ProjectionError, *, wait_seconds: float = 0
) -> AsyncIterator[ExclusiveLock]:
    """Hold an advisory lock. Raises `busy` if another process still holds it after `wait_seconds`."""
    deadline = time.monotonic() + wait_seconds
    async with postgres.own_connection() as connection:
        try:
            is_waiting = False
            while (pid := await _try_lock(connection, key)) is None:
                if time.monotonic() >= deadline:
                    raise busy
                if not is_waiting:
                    _logger.warning("%s Waiting for up to %g s.", busy, wait_seconds)
                is_waiting = True
                await asyncio.sleep(_RETRY_SECONDS)
            lock = ExclusiveLock(connection, postgres.address, pid)
            heartbeat = asyncio.create_task(_keep(lock), name="tidelog lock")
            try:
                yield lock
            finally:
                heartbeat.cancel()
                await asyncio.wait([heartbeat])
        finally:
            with suppress(*ERRORS, *CLOSED_ERRORS):
                await connection.execute("ROLLBACK")


@asynccontextmanager
async def long_transaction(connection: Connection) -> AsyncIterator[None]:
    """A transaction without the time limits of the database role. A nested one keeps the outer settings."""
    is_nested = connection.is_in_transaction()
    async with connection.transaction(isolation=None if is_nested else "read_committed"):
        if not is_nested:
            await connection.execute(NO_TIME_LIMITS)
        yield


async def lift_time_limits(connection: Connection) -> None:
    """Lift the limits of the database role for a whole session, which no pooler may lend to others."""
    await connection.execute(f"SELECT set_config(name, '0', false) FROM {_TIME_LIMITS}")  # noqa: S608


async def _try_lock(connection: Connection, key: int) -> int | None:
    """Try to take the lock, in a transaction that stays open. Returns the id of its session, or None.

    A session lock would not do, because a pooler may switch server connections between transactions.
    """
    await end_silent(connection, key)
    await connection.execute(
        f"BEGIN ISOLATION LEVEL READ COMMITTED; {NO_TIME_LIMITS};"
        f" SET LOCAL idle_in_transaction_session_timeout = '{SILENT_SECONDS}s'"
    )
    pid: int | None = await connection.fetchval(_TRY_LOCK, key)
    # The snapshot of that query would hold up VACUUM. A statement without arguments releases it.
    await connection.execute("SELECT" if pid else "ROLLBACK")
    return pid


async def _keep(lock: ExclusiveLock) -> None:
    with suppress(LockLost):  # the holder's next check raises it again
        while True:
            await asyncio.sleep(_HEARTBEAT_SECONDS)
            await lock.check()
