"""Fills new tables, and puts their rows in place in one transaction. Readers see the old rows until then.

Jobs and schedules come from the state of the engines, which is complete. History, audit and statistics come
from the transitions that the log still has. These are applied as by a projector, and never change a row that
already includes them. The audit of the events that retention has deleted is taken from the old tables, and
their usage stays there (`usage_merge.py`).
"""

import logging
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import batched
from typing import TYPE_CHECKING, Final

import asyncpg

from tidelog_events.identity import ALL_QUEUES, Partition, Sequence
from tidelog_events.transitions import JobTransition
from tidelog_postgres.asyncpg_driver import CLOSED_ERRORS, ERRORS
from tidelog_postgres.errors import LockLost, ProjectionRefused
from tidelog_postgres.exclusive import SILENT_SECONDS, ExclusiveLock, exclusive, long_transaction
from tidelog_postgres.silence import SILENCE_SECONDS
from tidelog_projections.apply import apply, begin, end_batches, put_position, write_changes
from tidelog_projections.errors import RebuildRunning
from tidelog_projections.read import lost_jobs
from tidelog_projections.read.lost_changes import Forks
from tidelog_projections.swap import NEW_SCHEMA, TABLE_SECONDS, prepare, swap
from tidelog_projections.tables import job_values, usage
from tidelog_projections.tables.fold import Changes, QueueRow
from tidelog_projections.tables.history import History
from tidelog_projections.tables.position import LoggedEvent
from tidelog_projections.tables.statistics import NameLimit
from tidelog_projections.usage_merge import merge_usage
from tidelog_projections.versions import SWAP_LOCK

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping

    from tidelog_events.identity import JobId
    from tidelog_events.instants import Instant
    from tidelog_events.key_controls import KeyControls
    from tidelog_events.record import JobRecord
    from tidelog_events.schedule_record import ScheduleRecord
    from tidelog_events.steps import StepRecord
    from tidelog_events.transitions import RosterEvent
    from tidelog_postgres.connection import Connection, Postgres
    from tidelog_projections.tables.position import EventBatch, ProjectionPosition

_logger: Final = logging.getLogger(__name__)

REBUILD_LOCK: Final = 0x71DE_0003
"""Advisory lock: held during a rebuild, so that there is only one."""
_VALUES_STAY: Final = "followers still see the values of the lost attempts"
_AUDIT_GOES: Final = "their audit is not kept"
_ROWS_AT_ONCE: Final = 1_000
_LOCK_SECONDS: Final = 30
_DROP_SECONDS: Final = 5
_SAME: Final = f"{NEW_SCHEMA}.jobs n WHERE n.job_id = o.job_id AND n.enqueued_at = o.enqueued_at"
_FORGET_FOUND: Final = f"DELETE FROM tidelog.lost_jobs o USING {_SAME}"  # noqa: S608
_AUDIT_COLUMNS: Final = "partition, sequence, actor, action, target, at, result, command_id, detail"
_KEEP_AUDIT: Final = f"""
INSERT INTO {NEW_SCHEMA}.audit ({_AUDIT_COLUMNS})
SELECT {_AUDIT_COLUMNS} FROM tidelog.audit WHERE partition = $1 AND sequence <= $2"""  # noqa: S608
_LACKING: Final = f"""
SELECT job_id, partition, terminal_at IS NULL FROM tidelog.jobs o WHERE partition <> ALL($1)
AND NOT EXISTS (SELECT FROM {_SAME})"""  # noqa: S608
_ANY_DROPPED: Final = f"{_LACKING} AND terminal_at IS NULL LIMIT 1"
"""It needs no other table, so a damaged schema cannot hide that jobs would be lost."""
_DROPPED: Final = f"""{_LACKING} AND (state NOT IN ('Succeeded', 'Cancelled') OR EXISTS (
    SELECT FROM tidelog.job_dependencies d JOIN tidelog.jobs child USING (job_id)
    WHERE d.parent_id = o.job_id AND child.terminal_at IS NULL))
"""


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
        lock: ExclusiveLock,
        address: str,
        history: History,
        now: Instant | None,
        *,
        archive: bool,
    ) -> None:
        self._connection = connection
        self._lock = lock
        self._address = address
        self._history = history
        self._now = now
        self._archive = archive
        self._due_or_leased_at: dict[JobId, Instant] = {}
        self._names = NameLimit()
        self._last_deleted: dict[int, Sequence] = {}
        """By partition, the newest event that the log no longer has, if there is one."""
        self._leases: list[tuple[Partition, Sequence]] = []
        self.forks = Forks()
        self.lost_changes: dict[str, int] = {}
        """After `finish`, how many rows the table of that name has for each action."""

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
        """Create an empty schema to fill, and drop it at the end. Without `finish`, the old tables stay.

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
            LockLost: this process was suspended or disconnected, and another may be rebuilding.
        """
        busy = RebuildRunning(
            f"another process is rebuilding the projection at {postgres.address}: wait for it. If it hangs,"
            f" it loses its lock after {SILENCE_SECONDS} s"
        )
        async with exclusive(postgres, REBUILD_LOCK, busy) as lock, postgres.session() as connection:
            async with _fenced(connection, lock):
                await prepare(connection, postgres.address)
            try:
                rebuild = cls(connection, lock, postgres.address, history, now, archive=archive)
                async with _unless_damaged(connection):
                    await rebuild.forks.read_ends(connection, TABLE_SECONDS)
                async with _unless_damaged(connection, _VALUES_STAY):
                    rebuild._leases = await job_values.newest_leases(connection, TABLE_SECONDS)
                yield rebuild
            finally:
                await _drop_schema(connection, lock)

    async def restore(
        self,
        queues: Iterable[QueueRow],
        schedules: Iterable[ScheduleRecord],
        jobs: Iterable[RestoredJob],
        position: ProjectionPosition,
        keys: Iterable[KeyControls] = (),
        roster: Iterable[RosterEvent] = (),
    ) -> None:
        """Write the state of one partition, and the position at which its transitions begin.

        Args:
            queues: settings of its queues. Their `sequence` must be -1, so that events replace them.
            schedules: all its schedules.
            jobs: all its jobs.
            position: before the first transition that the log still has.
            keys: the controls of its concurrency keys.
            roster: the events with which its engine would answer `publish_roster`.
        """
        if position.sequence >= 0:
            self._last_deleted[position.partition] = position.sequence
        changes = Changes({}, {settings.queue: settings for settings in queues})
        for schedule in schedules:
            changes.schedules.put(schedule)
        if position.sequence >= 0:  # otherwise the events have all of it, with the right times
            for event in roster:
                changes.roster.add(event)
        reset = changes.roster.reset
        await self._write(changes)
        for some_keys in batched(keys, _ROWS_AT_ONCE, strict=False):
            changes = Changes({})
            changes.keys = {(each.queue, each.concurrency_key): each for each in some_keys}
            changes.partition_of = {
                each.queue: each.partition for each in some_keys if each.queue != ALL_QUEUES
            }
            await self._write(changes)
        for chunk in batched(jobs, _ROWS_AT_ONCE, strict=False):
            changes = Changes({}, names=self._names)
            for job in chunk:
                changes.put(job.record, job.parents, job.steps)
            await self._write(changes)
        async with _fenced(self._connection, self._lock):
            await begin(self._connection, NEW_SCHEMA)
            await put_position(self._connection, position, None if reset is None else reset.at)
            await usage.begin_partitions(self._connection, [position.partition], position.sequence)

    async def apply(self, batch: EventBatch) -> ProjectionPosition:
        """Write a batch of transitions, as `Projection.apply` does."""
        job_ids = {
            entry.event.job_id
            for entry in batch.entries
            if isinstance(entry, LoggedEvent) and isinstance(entry.event, JobTransition)
        }
        # A copy, because a batch that fails may be repeated in parts.
        times = {job_id: self._due_or_leased_at[job_id] for job_id in job_ids & self._due_or_leased_at.keys()}
        async with _fenced(self._connection, self._lock):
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
        self.forks.add(batch)
        return position

    async def count_jobs(self) -> int:
        """The number of jobs in the new tables."""
        async with long_transaction(self._connection):
            return int(await self._connection.fetchval(f"SELECT count(*) FROM {NEW_SCHEMA}.jobs"))  # noqa: S608

    async def finish(
        self, catch_up: Callable[[], Awaitable[None]] | None = None, is_lost: Mapping[int, bool] | None = None
    ) -> int:
        """Put the new rows in place while projectors wait. Returns how many unfinished jobs it has saved.

        Args:
            catch_up: applies the newest events, once projectors wait. Without it, the jobs that they have
                written during the rebuild are deleted until they write them again.
            is_lost: for each partition, whether the jobs that the log lacks were lost, or were purged while
                the tables were behind. Without an entry or all events, either may have happened.

        Raises:
            ProjectionRefused: as for `begin`, or a long transaction is in the way. The old tables stay.
        """
        connection = self._connection
        try:
            async with _fenced(connection, self._lock):
                await connection.execute(f"SET LOCAL lock_timeout = '{_LOCK_SECONDS}s'")
                await connection.execute("SELECT pg_advisory_xact_lock($1)", SWAP_LOCK)
                if catch_up is not None:
                    await catch_up()
                    await end_batches(connection)
                saved = await self._save_dropped(is_lost or {})
                async with _unless_damaged(connection):
                    self.lost_changes = await self.forks.save(connection, TABLE_SECONDS)
                async with _unless_damaged(connection, _VALUES_STAY):
                    await job_values.delete_lost(connection, NEW_SCHEMA, self._leases, TABLE_SECONDS)
                async with _unless_damaged(connection, _AUDIT_GOES):
                    for partition, sequence in self._last_deleted.items():
                        await connection.execute(_KEEP_AUDIT, partition, sequence, timeout=TABLE_SECONDS)
                await merge_usage(connection, NEW_SCHEMA, self.forks.lost_periods(), TABLE_SECONDS)
                await swap(connection, self._address)
        except asyncpg.LockNotAvailableError as error:
            raise ProjectionRefused(
                f"the projection at {self._address} was rebuilt but not put in place, because a query used "
                f"the old one for {_LOCK_SECONDS} s. Run `tidelog rebuild` when it has ended"
            ) from error
        return saved

    async def _save_dropped(self, is_lost: Mapping[int, bool]) -> int:
        """Save the unfinished and failed jobs that the new tables lack. Drop the saved ones that are back."""
        connection, spared = self._connection, [number for number in is_lost if not is_lost[number]]
        sure = {number for number in is_lost if number not in self._last_deleted}
        rows: list[asyncpg.Record] = []
        try:
            async with connection.transaction():
                rows = await connection.fetch(_ANY_DROPPED, spared, timeout=TABLE_SECONDS)
                rows = await connection.fetch(_DROPPED, spared, timeout=TABLE_SECONDS)
                await connection.execute(_FORGET_FOUND, timeout=TABLE_SECONDS)
                for is_unsure in (False, True):
                    job_ids = [job_id for job_id, number, _ in rows if (number not in sure) == is_unsure]
                    await lost_jobs.save(connection, job_ids, self._lock, may_have_ended=is_unsure)
        except asyncpg.SyntaxOrAccessError as error:  # a table, a column or a grant is missing
            if rows:  # otherwise go on, because only a rebuild repairs the schema
                raise ProjectionRefused(
                    f"The log lacks unfinished jobs of the tables, and they cannot be saved: {error}. Check"
                    " TIDELOG_LOG. To rebuild anyway, copy the rows of tidelog.jobs, and then delete them"
                ) from error
        return sum(is_unfinished for _, _, is_unfinished in rows)

    async def _write(self, changes: Changes) -> None:
        async with _fenced(self._connection, self._lock):
            await begin(self._connection, NEW_SCHEMA)
            await write_changes(self._connection, changes)


@asynccontextmanager
async def _fenced(connection: Connection, lock: ExclusiveLock) -> AsyncIterator[None]:
    """Open a transaction that commits only if this rebuild still holds its lock.

    If the process freezes, Postgres ends the transaction after `SILENT_SECONDS`.
    """
    await lock.check()
    async with long_transaction(connection):
        await connection.execute(f"SET LOCAL idle_in_transaction_session_timeout = '{SILENT_SECONDS}s'")
        await lock.vouch_for(connection)
        yield
        await lock.check()


@asynccontextmanager
async def _unless_damaged(
    connection: Connection, effect: str = "they are not saved in tidelog.lost_changes"
) -> AsyncIterator[None]:
    """Go on if a table, a column or a grant is missing, because only a rebuild repairs the schema."""
    try:
        async with long_transaction(connection):
            yield
    except asyncpg.SyntaxOrAccessError as error:
        _logger.warning("If the log lacks changes, %s: %s", effect, error)


async def _drop_schema(connection: Connection, lock: ExclusiveLock) -> None:
    """Drop the new schema. A running `pg_dump` locks its tables, which must not fail the rebuild."""
    try:
        async with _fenced(connection, lock):
            await connection.execute(
                f"SET LOCAL lock_timeout = '{_DROP_SECONDS}s'; DROP SCHEMA IF EXISTS {NEW_SCHEMA} CASCADE"
            )
    except LockLost:
        pass  # the schema may be a successor's
    except (*ERRORS, *CLOSED_ERRORS) as error:
        _logger.warning("The schema %s stays until you drop it or rebuild again: %s", NEW_SCHEMA, error)
