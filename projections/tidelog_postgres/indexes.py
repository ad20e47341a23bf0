"""Builds the indexes that an upgrade has left out, while readers and writers keep using their tables.

Nothing is recorded about a build. The catalog gives each index a state, and any process does what follows:

    MISSING   build it
    BUILDING  wait for the session that works on the table, which may be an operator's
    INVALID   drop what a failed build has left
    VALID     nothing, whoever has built it

A build belongs to the server, which finishes it even if the process that began it has stopped. Otherwise a
web server that replaces its processes every few minutes would never complete a long one.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

import asyncpg

from tidelog_events.backoff import ExponentialDelay
from tidelog_postgres import holders
from tidelog_postgres.asyncpg_driver import CLOSED_ERRORS, ERRORS
from tidelog_postgres.errors import IndexNotBuilt, ProjectionError
from tidelog_postgres.exclusive import exclusive, lift_time_limits

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection, Postgres
    from tidelog_postgres.migration import LateIndex, Schema

_logger: Final = logging.getLogger("tidelog_projections.postgres.indexes")

_INDEX_LOCK: Final = 0x71DE_0008
"""Advisory lock: held while a build begins. A second build would queue behind the first, and deadlock it."""
_BEGIN_SECONDS: Final = 1.0
"""After this long, others see a statement by its lock on the table."""
_POLL_SECONDS: Final = 1.0
_FIRST_RETRY_SECONDS: Final = 5.0
_LAST_RETRY_SECONDS: Final = 3_600.0
_BLOCKED_POLLS: Final = 5
"""A build that has waited for other sessions in so many polls in a row may wait for hours."""
_BUILD_SECONDS: Final = 24 * 3_600.0

_IS_VALID: Final = "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass($1)"
_VALID: Final = """
SELECT ARRAY(
    SELECT name FROM unnest($1::text[]) AS name
    JOIN pg_index ON indexrelid = to_regclass(name) WHERE indisvalid
)
"""
# A concurrent build or drop has this lock, or waits for it. Autovacuum has no role, and would yield.
_BUILDER: Final = """
SELECT pid FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE datname = current_database() AND relation = to_regclass($1) AND mode = 'ShareUpdateExclusiveLock'
    AND usesysid IS NOT NULL
ORDER BY granted DESC, backend_start LIMIT 1
"""
# Only the builder's role sees its phase.
_PROGRESS: Final = """
SELECT phase || coalesce(', ' || 10 * tenths || ' %', '')
FROM pg_stat_progress_create_index, LATERAL coalesce(
    10 * blocks_done / nullif(blocks_total, 0), 10 * tuples_done / nullif(tuples_total, 0)
) AS tenths WHERE pid = $1
"""

Say = Callable[[str], None]


class IndexState(Enum):
    """See the docstring of the module."""

    MISSING = auto()
    BUILDING = auto()
    INVALID = auto()
    VALID = auto()


class _OtherBegins(ProjectionError):
    """Another process holds `_INDEX_LOCK`."""


class _Blocked(Exception):
    """The build only waits for other sessions."""


async def unbuilt_indexes(connection: Connection, schema: Schema) -> dict[LateIndex, IndexState]:
    """The late indexes of a schema that queries cannot use yet."""
    valid = await connection.fetchval(_VALID, [str(index) for index in schema.late_indexes])
    states = {
        index: await _state(connection, index) for index in schema.late_indexes if str(index) not in valid
    }
    return {index: state for index, state in states.items() if state is not IndexState.VALID}


async def build_indexes(postgres: Postgres, schema: Schema, say: Say, *, is_patient: bool = False) -> None:
    """Return when all late indexes of a schema are valid. `say` gets each change of the progress.

    Unless `is_patient`, it also returns when a build only waits for other sessions, such as a long report.

    Raises:
        IndexNotBuilt: Postgres has refused or interrupted a build.
        ProjectionError: Postgres cannot be read.
    """
    for index in await postgres.run(lambda connection: unbuilt_indexes(connection, schema)):
        say(f"Building the index {index} beside running jobs.")
        try:
            await _Build(postgres, index, say, is_patient=is_patient).run()
        except _Blocked:
            say(
                f"Postgres finishes the index {index} when that wait ends, and the projectors build any "
                "further one. Jobs run meanwhile."
            )
            return
        say(f"The index {index} is built.")


async def build_indexes_patiently(postgres: Postgres, schema: Schema) -> None:
    """As `build_indexes`, but log the progress, and try again after a failure, with growing pauses."""
    delay = ExponentialDelay(_FIRST_RETRY_SECONDS, _LAST_RETRY_SECONDS)
    while True:
        try:
            return await build_indexes(postgres, schema, _logger.info, is_patient=True)
        except IndexNotBuilt as error:
            _logger.warning("%s This process tries again in %g s.", error, delay.seconds)
        except ProjectionError as error:  # the projector itself reports an outage
            _logger.debug("The indexes cannot be checked: %s", error)
        await asyncio.sleep(delay.take())


class _Build:
    """Takes one index from its state to VALID."""

    def __init__(self, postgres: Postgres, index: LateIndex, say: Say, *, is_patient: bool) -> None:
        self._postgres = postgres
        self._index = index
        self._say = say
        self._said: str | None = None
        self._is_patient = is_patient
        self._blocked_polls = 0

    async def run(self) -> None:
        while (state := await self._read_state()) is not IndexState.VALID:
            if state is IndexState.BUILDING:
                await asyncio.sleep(_POLL_SECONDS)
                await self._report_progress()
                continue
            if state is IndexState.INVALID:
                await asyncio.sleep(_POLL_SECONDS)  # a build frees the table just before its last commit
            try:
                await self._leave(state)
            except _OtherBegins:
                await asyncio.sleep(_POLL_SECONDS)

    async def _leave(self, state: IndexState) -> None:
        """Run the statement that a missing or invalid index needs, unless another process was faster."""
        is_missing = state is IndexState.MISSING
        statement = self._index.statement if is_missing else f"DROP INDEX CONCURRENTLY {self._index}"
        async with AsyncExitStack() as stack:
            # Behind a pooler, the lock takes a connection of the server. So it is released early.
            async with exclusive(self._postgres, _INDEX_LOCK, _OtherBegins()):
                if await self._read_state() is not state:
                    return
                running = await stack.enter_async_context(self._executing(statement))
                await asyncio.wait([running], timeout=_BEGIN_SECONDS)
            while not running.done():
                await self._report_progress()
                await asyncio.wait([running], timeout=_POLL_SECONDS)
            await running

    @asynccontextmanager
    async def _executing(self, statement: str) -> AsyncIterator[asyncio.Task[str]]:
        """Run a statement on a connection of its own. Leaving the block does not cancel it on the server."""
        try:
            connection = await self._postgres.connector.connect()
        except ERRORS as error:
            raise self._failure(error) from error
        running = asyncio.create_task(self._execute(connection, statement), name="tidelog builds an index")
        try:
            yield running
        finally:
            connection.terminate()  # first, so that asyncpg sends no request to cancel
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    async def _execute(self, connection: Connection, statement: str) -> str:
        try:
            # These statements run outside of transactions, and a pooler would lend the settings to others.
            if not self._is_pooled:
                await lift_time_limits(connection)
                with suppress(asyncpg.UndefinedObjectError):
                    await connection.execute("SET client_connection_check_interval = 0")
            return await connection.execute(statement, timeout=_BUILD_SECONDS)
        except (*ERRORS, *CLOSED_ERRORS) as error:
            raise self._failure(error) from error

    @property
    def _is_pooled(self) -> bool:
        server = self._postgres.connector.server
        return server is None or server.is_pooled

    def _failure(self, error: Exception) -> IndexNotBuilt:
        remedy = "Run `tidelog init`"
        if isinstance(error, asyncpg.InsufficientPrivilegeError):
            remedy += " as the role that owns the tables"
        elif (
            isinstance(error, asyncpg.QueryCanceledError | asyncpg.LockNotAvailableError) and self._is_pooled
        ):
            remedy += " without the connection pooler, behind which the role's time limits apply to the build"
        return IndexNotBuilt(
            f"The index {self._index} was not built: {str(error) or type(error).__name__}. Jobs run without"
            f" it, but some queries are slow. {remedy}."
        )

    async def _read_state(self) -> IndexState:
        return await self._postgres.run(lambda connection: _state(connection, self._index))

    async def _report_progress(self) -> None:
        progress, is_blocked = await self._postgres.run(lambda connection: _progress(connection, self._index))
        if progress is not None and progress != self._said:
            self._said = progress
            self._say(f"The index {self._index}: {progress}")
        self._blocked_polls = self._blocked_polls + 1 if is_blocked else 0
        if self._blocked_polls >= _BLOCKED_POLLS and not self._is_patient:
            raise _Blocked


async def _state(connection: Connection, index: LateIndex) -> IndexState:
    # In this order, so that a build that ends between the two queries is not taken for a failed one.
    builder = await connection.fetchval(_BUILDER, f"{index.schema}.{index.table}")
    is_valid = await connection.fetchval(_IS_VALID, str(index))
    if is_valid:
        return IndexState.VALID
    if builder is not None:
        return IndexState.BUILDING
    return IndexState.MISSING if is_valid is None else IndexState.INVALID


async def _progress(connection: Connection, index: LateIndex) -> tuple[str | None, bool]:
    """What the session that works on the index's table does, if there is one, and whether it is blocked."""
    builder = await connection.fetchval(_BUILDER, f"{index.schema}.{index.table}")
    if builder is None:
        return None, False
    if blockers := await holders.blocking(connection, builder):
        return f"waiting for {' and '.join(blockers)}", True
    phase: str | None = await connection.fetchval(_PROGRESS, builder)
    return phase or f"waiting for the session {builder}", False
