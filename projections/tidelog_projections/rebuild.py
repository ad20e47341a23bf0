"""Fills new tables, and puts their rows in place in one transaction. Readers see the old rows until then.

Jobs and schedules come from the state of the engines, which is complete. History, audit and statistics come
from the transitions that the log still has. These are applied as by a projector, and never change a row that
already includes them.
"""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final

import asyncpg

from tidelog_events.transitions import JobTransition
from tidelog_projections.apply import SWAP_LOCK, apply, begin, end_batches, put_position, write_changes
from tidelog_projections.errors import ProjectionRefused, RebuildRunning
from tidelog_projections.swap import NEW_SCHEMA, prepare, swap
from tidelog_projections.tables.fold import Changes, QueueRow
from tidelog_projections.tables.history import History
from tidelog_projections.tables.position import LoggedEvent
from tidelog_projections.tables.statistics import NameLimit

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable

    from tidelog_events.identity import JobId
    from tidelog_events.instants import Instant
    from tidelog_events.record import JobRecord
    from tidelog_events.schedule_record import ScheduleRecord
    from tidelog_events.steps import StepRecord
    from tidelog_projections.postgres.connection import Connection, Postgres
    from tidelog_projections.tables.position import EventBatch, ProjectionPosition

REBUILD_LOCK: Final = 0x71DE_0003
"""Advisory lock: held during a rebuild, so that there is only one."""
_ROWS_AT_ONCE: Final = 1_000
_LOCK_SECONDS: Final = 30


@dataclass(frozen=True, slots=True)
class RestoredJob:
    """A job from the state of the engines, the parents that it was enqueued with, and its recorded steps."""

    record: JobRecord
    parents: tuple[JobId, ...]
    steps: list[StepRecord] = field(default_factory=list)


class Rebuild:
    """A running rebuild: `restore` each partition, `apply` its transitions, then `finish`."""

    def __init__(
        self,
        connection: Connection,
        lock_holder: Connection,
        address: str,
        history: History,
        now: Instant | None,
        *,
        archive: bool,
    ) -> None:
        self._connection = connection
        self._lock_holder = lock_holder
        self._address = address
        self._history = history
        self._now = now
        self._archive = archive
        self._due_or_leased_at: dict[JobId, Instant] = {}
        self._names = NameLimit()

    @classmethod
    @asynccontextmanager
    async def begin(
        cls,
        postgres: Postgres,
        history: History = History.DETAIL,
        *,
        archive: bool = False,
        now: Instant | None = None,
    ) -> AsyncIterator[Rebuild]:
        """Create an empty schema to fill. Without `finish`, the old tables stay.

        Args:
            postgres: the database.
            history: which transitions to keep.
            archive: whether to archive purged jobs whose events are all in the log. The existing archive is
                kept in any case.
            now: as for `Projection.apply`.

        Raises:
            RebuildRunning: another process is rebuilding.
            ProjectionRefused: `finish` would lose something that a user has attached to the tables.
            ProjectionUnavailable: the connection failed or was lost. Start again.
        """
        # An open transaction holds the lock, because a pooler keeps it on one connection of the server.
        async with (
            postgres.session() as lock_holder,
            lock_holder.transaction(isolation="read_committed"),
            postgres.session() as connection,
        ):
            if not await lock_holder.fetchval("SELECT pg_try_advisory_xact_lock($1)", REBUILD_LOCK):
                raise RebuildRunning(
                    f"another process is rebuilding the projection at {postgres.address}: wait for it"
                )
            # A statement without arguments also ends the last one's snapshot, which would hold up VACUUM.
            await lock_holder.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
            async with connection.transaction():
                await prepare(connection, postgres.address)
            yield cls(connection, lock_holder, postgres.address, history, now, archive=archive)

    async def restore(
        self,
        queues: Iterable[QueueRow],
        schedules: Iterable[ScheduleRecord],
        jobs: Iterable[RestoredJob],
        position: ProjectionPosition,
    ) -> None:
        """Write the state of one partition, and the position at which its transitions begin.

        Args:
            queues: settings of its queues. Their `sequence` must be -1, so that events replace them.
            schedules: all its schedules.
            jobs: all its jobs.
            position: before the first transition that the log still has.
        """
        changes = Changes({}, {settings.queue: settings for settings in queues})
        for schedule in schedules:
            changes.schedules.put(schedule)
        await self._write(changes)
        rest = iter(jobs)
        while chunk := list(islice(rest, _ROWS_AT_ONCE)):
            changes = Changes({}, names=self._names)
            for job in chunk:
                changes.put(job.record, job.parents, job.steps)
            await self._write(changes)
        async with self._connection.transaction():
            await begin(self._connection, NEW_SCHEMA)
            await put_position(self._connection, position)

    async def apply(self, batch: EventBatch) -> ProjectionPosition:
        """Write a batch of transitions, as `Projection.apply` does."""
        await self._check_lock()
        job_ids = {
            entry.event.job_id
            for entry in batch.entries
            if isinstance(entry, LoggedEvent) and isinstance(entry.event, JobTransition)
        }
        # A copy, because a batch that fails may be repeated in parts.
        times = {job_id: self._due_or_leased_at[job_id] for job_id in job_ids & self._due_or_leased_at.keys()}
        position = await apply(
            self._connection,
            batch,
            schema=NEW_SCHEMA,
            history=self._history,
            archive=self._archive,
            now=self._now,
            due_or_leased_at=times,
            names=self._names,
        )
        for job_id in job_ids:
            self._due_or_leased_at.pop(job_id, None)
        self._due_or_leased_at |= times
        return position

    async def count_jobs(self) -> int:
        """The number of jobs in the new tables."""
        return int(await self._connection.fetchval(f"SELECT count(*) FROM {NEW_SCHEMA}.jobs"))  # noqa: S608

    async def finish(self, catch_up: Callable[[], Awaitable[None]] | None = None) -> None:
        """Put the new rows in place in one transaction. Projectors wait for it.

        Args:
            catch_up: applies the newest events, once projectors wait. Without it, the jobs that they have
                written during the rebuild are deleted until they write them again.

        Raises:
            ProjectionRefused: as for `begin`, or a long transaction is in the way. The old tables stay.
        """
        await self._check_lock()
        connection = self._connection
        try:
            async with connection.transaction(isolation="read_committed"):
                await connection.execute(f"SET LOCAL lock_timeout = '{_LOCK_SECONDS}s'")
                await connection.execute("SELECT pg_advisory_xact_lock($1)", SWAP_LOCK)
                if catch_up is not None:
                    await catch_up()
                    await end_batches(connection)
                await swap(connection, self._address)
        except asyncpg.LockNotAvailableError as error:
            raise ProjectionRefused(
                f"the projection at {self._address} was rebuilt but not put in place, because a query used "
                f"the old one for {_LOCK_SECONDS} s. Run `tidelog rebuild` when it has ended"
            ) from error

    async def _check_lock(self) -> None:
        """Fail if the lock was lost with its connection. This also keeps the connection from being idle."""
        await self._lock_holder.execute("SELECT")

    async def _write(self, changes: Changes) -> None:
        await self._check_lock()
        async with self._connection.transaction():
            await begin(self._connection, NEW_SCHEMA)
            await write_changes(self._connection, changes)
