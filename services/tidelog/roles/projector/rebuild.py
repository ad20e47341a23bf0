"""`tidelog rebuild`: rebuilds the tables in Postgres from the engines' state and the events in the log."""

from collections.abc import Container, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tidelog.inspection.mismatches import foreign_partitions
from tidelog.inspection.state_reader import StateReader
from tidelog.log.port import Isolation, TopicPartition
from tidelog.log.scan import scan
from tidelog.roles.projector.records import entry_of, store
from tidelog.util.clock import Clock, wall_clock
from tidelog_events.identity import JobId, Partition, Sequence
from tidelog_events.instants import to_seconds
from tidelog_events.record import JobRecord
from tidelog_events.transitions import Enqueued, Purged
from tidelog_postgres.errors import ProjectionError, ProjectionRefused
from tidelog_projections.rebuild import Rebuild, RestoredJob
from tidelog_projections.tables.fold import QueueRow
from tidelog_projections.tables.position import LogEntry, LoggedEvent, ProjectionPosition

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog.roles.projector.snapshot import Snapshot
    from tidelog_projections.projection import Projection


async def find_reused_ids(
    log: Log, source: TopicPartition, end: int, jobs: Mapping[JobId, JobRecord]
) -> frozenset[JobId]:
    """Find the jobs that reuse the id of a purged job, where the log has both the purge and the new enqueue.

    A purge archives the row that the job has then. If the state had already written the row of the later job,
    that would be archived. So these jobs are created from their events instead.

    Args:
        log: the log.
        source: a partition of the transitions.
        end: the offset to read to.
        jobs: the jobs in the engines' state.

    Raises:
        LogUnavailable: the log does not respond.
        UnknownVersion: the log has events that only a later release can read.
    """
    purged: set[JobId] = set()
    reused: set[JobId] = set()
    async with aclosing(scan(log, source, end)) as batches:
        async for records, _ in batches:
            for entry in map(entry_of, records):
                match entry:
                    case LoggedEvent(event=Purged(job_id=job_id)) if job_id in jobs:
                        purged.add(job_id)
                    case LoggedEvent(event=Enqueued(job_id=job_id, sequence=sequence)) if job_id in purged:
                        if sequence == jobs[job_id].enqueue_sequence:
                            reused.add(job_id)
    return frozenset(reused)


@dataclass(slots=True)
class RebuildProgress:
    """The progress of a rebuild: the number of partitions, how many are done, and what was written."""

    partitions: int
    done: int = 0
    jobs: int = 0
    transitions: int = 0
    lost: int = 0
    lost_changes: dict[str, int] = field(default_factory=dict)


async def rebuild(
    log: Log,
    topics: Topics,
    projection: Projection,
    *,
    progress: Callable[[RebuildProgress], None] = lambda _: None,
    clock: Clock = wall_clock,
    is_restored: bool = False,
) -> RebuildProgress:
    """Build new tables from the log, and then put their rows in place. The old ones can be read until then.

    Engines and projectors may run at the same time. Projectors continue from the new position.

    Args:
        log: the log.
        topics: the names of the installation's topics.
        projection: the database.
        progress: called after each batch.
        clock: determines which rows are too old to keep.
        is_restored: whether a restore has just written the log, and has saved the lost jobs.

    Raises:
        RebuildRunning: another process is rebuilding.
        ProjectionRefused: something that a user has attached to the tables is in the way.
        LogUnavailable, ProjectionUnavailable: the log or Postgres does not respond. The old tables stay.
        UnknownVersion, UnreadableState: the log has data that only a later release can read.
        SequenceGap: the log has lost events.
        SpoolFailed: the temporary folder has no room for the jobs of a partition.
    """
    from tidelog.roles.projector.snapshot import (
        read_snapshot,  # projectors also run on a Python without SQLite
    )

    written = RebuildProgress(await log.partitions(topics.transitions))
    async with Rebuild.begin(
        projection.postgres, projection.history_policy, archive=projection.keeps_archive, now=clock()
    ) as new:
        ends: dict[Partition, int] = {}
        for partition in map(Partition, range(written.partitions)):
            async with read_snapshot(StateReader(log, topics, partition), written.partitions) as snapshot:
                ends[partition] = await _rebuild_partition(
                    log, topics, new, snapshot, written, progress, archives=projection.keeps_archive
                )
            written.done += 1
            progress(written)

        async def catch_up() -> None:
            for partition, begin in ends.items():
                source = TopicPartition(topics.transitions, partition)
                ends[partition] = max(begin, await log.end_offset(source, Isolation.COMMITTED))
                if ends[partition] > begin:
                    async with aclosing(scan(log, source, ends[partition], begin=begin)) as batches:
                        async for records, next_offset in batches:
                            await store(new.apply, partition, records, [*map(entry_of, records)], next_offset)
                            written.transitions += len(records)
            written.jobs = await new.count_jobs()  # the state lacks the newest ones

        is_lost = dict.fromkeys(range(written.partitions), False) if is_restored else {}
        with suppress(ProjectionRefused):  # the old schema may be damaged
            for number, is_foreign in (await foreign_partitions(projection, log, topics)).items():
                if is_foreign or await StateReader(log, topics, number).end():  # `state` may be lost too
                    is_lost.setdefault(number, is_foreign)
        await catch_up()  # so that little is left while projectors wait
        written.lost = await new.finish(catch_up, is_lost)
        written.lost_changes = new.lost_changes
    with suppress(ProjectionError):  # the tables are in place, and projectors try again
        await projection.delete_old(clock())  # the log may go back for years
    return written


async def _rebuild_partition(
    log: Log,
    topics: Topics,
    new: Rebuild,
    snapshot: Snapshot,
    written: RebuildProgress,
    progress: Callable[[RebuildProgress], None],
    *,
    archives: bool,
) -> int:
    """Rebuild one partition. Returns the offset up to which its transitions were read."""
    partition = snapshot.state.partition
    source = TopicPartition(topics.transitions, partition)
    # No row may be ahead of the position. So the end is read after the state, and includes open transactions.
    end = await log.end_offset(source, Isolation.UNCOMMITTED)
    reused = await find_reused_ids(log, source, end, snapshot.jobs) if archives else frozenset()
    is_restored = False
    async with aclosing(scan(log, source, end)) as batches:
        async for records, next_offset in batches:
            entries = [entry_of(record) for record in records]
            if not is_restored:
                await _restore(new, snapshot, reused, _position_before(entries, partition, records[0].offset))
                written.jobs += len(snapshot.jobs)
                is_restored = True
            await store(new.apply, partition, records, entries, next_offset)
            written.transitions += len(entries)
            progress(written)
    if not is_restored:
        await _restore(
            new, snapshot, reused, ProjectionPosition(partition, snapshot.state.last_sequence, end)
        )
        written.jobs += len(snapshot.jobs)
    return end


async def _restore(
    new: Rebuild, snapshot: Snapshot, reused: Container[JobId], position: ProjectionPosition
) -> None:
    """Write the state, without the jobs that `find_reused_ids` found."""
    state = snapshot.state
    if position.sequence >= 0:
        new.forks.add_expired(state.partition, state.now, state.last_sequence)
    queues = [
        QueueRow(
            queue=settings.name,
            partition=state.partition,
            paused=settings.paused,
            paused_at=settings.paused_at,
            paused_by=settings.paused_by,
            paused_until=settings.paused_until,
            concurrency_limit=settings.limit,
            key_limit=settings.key_limit,
            rate_limit=None if settings.rate is None else settings.rate.limit,
            rate_window=None if settings.rate is None else to_seconds(settings.rate.window),
            rate_burst=None if settings.rate is None else settings.rate.burst,
            key_rate_limit=None if settings.key_rate is None else settings.key_rate.limit,
            key_rate_window=None if settings.key_rate is None else to_seconds(settings.key_rate.window),
            key_rate_burst=None if settings.key_rate is None else settings.key_rate.burst,
            fair=settings.fair,
        ).with_declaration(settings.declared, settings.overrides)
        for settings in state.settings.values()
    ]
    jobs = (
        RestoredJob(job, tuple(job.parents), [] if job.journal is None else job.journal.records())
        for job in snapshot.jobs.all()
        if job.job_id not in reused
    )
    keys = (entry.controls for entry in state.keys.values())
    await new.restore(queues, state.schedules.values(), jobs, position, keys, snapshot.roster())


def _position_before(entries: list[LogEntry], partition: Partition, offset: int) -> ProjectionPosition:
    """The position just before the first event in the log."""
    for entry in entries:
        sequence = entry.event.sequence if isinstance(entry, LoggedEvent) else entry.sequence
        if sequence is not None:
            return ProjectionPosition(partition, Sequence(sequence - 1), offset)
    return ProjectionPosition(partition, next_offset=offset)
