"""Writes the changed entities of a partition to its changelog, and rebuilds the state from there.

`entries.py` reads single entries, and `entry_versions.py` explains which ones of later releases are refused.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain
from sys import intern
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgspec

from tidelog.core.entries import (
    ANY_JOB,
    AS_BUCKETS,
    POSITION_KEY,
    as_bucket,
    checked_entry,
    decode_entry,
    decode_unchecked,
    from_bucket,
    is_job_key,
    newer_entry,
    queue_of_entry,
)
from tidelog.core.entry_versions import encode_entry, unknown_kind, without_version
from tidelog.core.evolve import index_job, index_live_job, index_timeouts
from tidelog.core.messages import LinkParent, StartChild
from tidelog.core.state.archive import Archive
from tidelog.core.state.cold import ColdJob
from tidelog.core.state.entities import (
    REMOTE_DEPENDENTS,
    UNDOES_AT_DEADLINE,
    Job,
    PendingEnqueue,
    RemoteDependent,
    Table,
)
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog_events.cron import BUNDLED, ZoneDatabase
from tidelog_events.identity import NO_SEQUENCE, JobId, Partition, QueueName, Sequence, partition_of, queue_of
from tidelog_events.instants import Instant
from tidelog_events.states import LEASED, JobState
from tidelog_events.transitions import JobEvent
from tidelog_events.wire import Message

_REMEMBERED_MARKS: Final = 1_000
_SKIPPED_NUMBERS: Final = 1_000_000_000


class Origin(msgspec.Struct, frozen=True):
    """The partition count and the topic ids that a state was written for. An unknown id is ""."""

    partitions: int
    commands: str
    links: str
    transitions: str
    state: str


class InputMark(NamedTuple):
    """Identifies a record without its offset, which a mirror does not keep.

    Attributes:
        written_at: the record's time, in milliseconds since 1970.
        checksum: the CRC-32 of its value.
        repeats: how many earlier records have the same time and value.
    """

    written_at: int
    checksum: int
    repeats: int = 0


class InputMarks:
    """Computes the mark of each record of one input.

    It forgets old records, so `repeats` may be too low. A restore then repeats a command, but skips none.
    """

    def __init__(self, last: InputMark | None = None) -> None:
        self._counts: dict[tuple[int, int], int] = {}
        if last is not None:
            self._counts[last.written_at, last.checksum] = last.repeats + 1

    def next(self, written_at: int | None, value: bytes | None) -> InputMark | None:
        """The mark of the next record. None if the log stores no times: such a log has no mirrors."""
        if written_at is None:
            return None
        key = written_at, crc32(value or b"")
        repeats = self._counts.get(key, 0)
        if len(self._counts) >= _REMEMBERED_MARKS:
            self._counts.clear()
        self._counts[key] = repeats + 1
        return InputMark(*key, repeats)


@dataclass(slots=True)
class InputPositions:
    """The offsets of the next records to be read from the inputs of a partition.

    If the next record of `commands` is an array, its first `decided` commands are already decided.

    Attributes:
        origin: the topics that the offsets belong to. None in Postgres, or if 0.3 or earlier wrote them.
        last_command, last_link: the last record of each input that is completely decided.
        overtaken: an offset of `commands`, and a place in that record's array. The free commands before it
            (`core/order.py`) are decided too. None unless they have overtaken one that waits.
        behind_since: no undecided command has arrived before this time. None for that of the last decision.
    """

    commands: int
    links: int
    decided: int = 0
    origin: Origin | None = None
    last_command: InputMark | None = None
    last_link: InputMark | None = None
    overtaken: tuple[int, int] | None = None
    behind_since: Instant | None = field(default=None, compare=False)


class _Position(Message, tag_field="version", tag=1, omit_defaults=True):
    """The entry that says how far a partition has been processed.

    Attributes:
        sequence, now, next_pending_number, terms: as in `PartitionState`.
        commands, links, decided, origin, last_command, last_link, behind_since: as in `InputPositions`.
        overtaken: as in `InputPositions`. A release that drops it decides these commands again.
        zones: the release of the time zone database that the next ticks were computed with.
        first_dirty: the first event that the entries of jobs may lack. None if they lack no event.
        is_roster_whole: as in `PartitionRoster`. None if the engine keeps no roster, as that of 0.12.0.
    """

    sequence: Sequence
    now: Instant
    commands: int
    links: int
    next_pending_number: int = msgspec.field(name="admissions")  # its name in the entry
    zones: str | None = None
    terms: tuple[tuple[str, Sequence], ...] = ()
    decided: int = 0
    first_dirty: Sequence | None = msgspec.field(default=None, name="first_delayed")
    origin: Origin | None = None
    last_command: InputMark | None = None
    last_link: InputMark | None = None
    overtaken: tuple[int, int] | None = msgspec.field(default=None, name="_overtaken")
    is_roster_whole: bool | None = msgspec.field(default=None, name="_is_roster_whole")
    behind_since: Instant | None = msgspec.field(default=None, name="_behind_since")

    @property
    def inputs(self) -> InputPositions:
        """What the partition reads next."""
        return InputPositions(
            self.commands,
            self.links,
            self.decided,
            self.origin,
            self.last_command,
            self.last_link,
            self.overtaken,
            self.behind_since,
        )


class JobIndex(Message, tag_field="version", tag=Job.__struct_config__.tag):
    """The fields of a job's entry by which an archive finds the job.

    `uses` names features of a later release. A takeover refuses such a job, unless it was purged meanwhile.
    """

    state: JobState
    terminal_at: Instant | None = None
    purge_requested: bool = False
    order_position: Sequence | None = None
    member_of: JobId | None = None
    last_end: Sequence = NO_SEQUENCE
    undoes_at_deadline: bool = msgspec.field(default=False, name=UNDOES_AT_DEADLINE)
    uses: tuple[str, ...] = ()

    @property
    def stays_in_memory(self) -> bool:
        """Whether a takeover must load the job although it has ended. Its retention time does not apply."""
        has_timer = self.purge_requested or self.undoes_at_deadline
        return has_timer or self.order_position is not None or bool(self.uses)


class Change(NamedTuple):
    """An entry to write. If `value` is None, it deletes the key."""

    key: str
    value: bytes | None


def take_changes(state: PartitionState) -> list[Change]:
    """The entries to write in this transaction."""
    changes: list[Change] = []
    state.dirty.clean_changed()
    for table in state.tables:
        for key in table.changed:
            entity = table.get(key)
            assert type(entity) is not ColdJob  # noqa: S101  its entry would lose the payload
            value = None if entity is None else encode_entry(entity)
            if value is not None and table.prefix in AS_BUCKETS:
                value = as_bucket(f"{table.prefix}{key}", value)
            changes.append(Change(f"{table.prefix}{key}", value))
        table.changed.clear()
    return changes


def position_change(state: PartitionState, positions: InputPositions) -> Change:
    """The entry for how far the partition has been processed."""
    position = _Position(
        sequence=state.sequence,
        now=state.now,
        commands=positions.commands,
        links=positions.links,
        next_pending_number=state.next_pending_number,
        zones=state.schedule_index.release,
        terms=state.terms,
        decided=positions.decided,
        first_dirty=state.dirty.first_event,
        origin=positions.origin,
        last_command=positions.last_command,
        last_link=positions.last_link,
        overtaken=positions.overtaken,
        behind_since=positions.behind_since,
        is_roster_whole=None if state.roster.needs_reset else state.roster.is_whole,
    )
    return Change(POSITION_KEY, encode_entry(position))


def positions_in(entries: Mapping[str, bytes]) -> InputPositions | None:
    """The input positions of a partition; None if nothing was ever written. Raises `UnreadableState`.

    The result leaves out `decided`, which `relocate` keeps.
    """
    raw = entries.get(POSITION_KEY)
    if raw is None:
        return None
    position = decode_entry(_Position, POSITION_KEY, raw)
    return InputPositions(position.commands, position.links)


@dataclass(frozen=True, slots=True, order=True)
class SavedPosition:
    """A decoded position entry. A later transaction's position never compares as smaller.

    Attributes:
        sequence, now: as in `PartitionState`.
        progress: grows when only the inputs advance, or dirty jobs are checkpointed.
    """

    sequence: Sequence
    now: Instant
    progress: tuple[int, int, int]
    inputs: InputPositions = field(compare=False)


def saved_position(raw: bytes) -> SavedPosition:
    """Decode a position entry. Raises `UnreadableState`."""
    position = decode_entry(_Position, POSITION_KEY, raw)
    progress = position.commands + position.links, position.decided, dirty_range(raw).start
    return SavedPosition(position.sequence, position.now, progress, position.inputs)


def keeps_roster(raw: bytes) -> bool:
    """Whether the engine that wrote a position entry writes the roster's events. Raises `UnreadableState`."""
    return decode_entry(_Position, POSITION_KEY, raw).is_roster_whole is not None


def origin_in(raw: bytes) -> Origin | None:
    """The origin in a position entry. Raises `UnreadableState`."""
    return decode_entry(_Position, POSITION_KEY, raw).origin


def dirty_range(raw: bytes) -> range:
    """The sequences of the events that entries may lack. Raises `UnreadableState`.

    Args:
        raw: the position entry.
    """
    position = decode_entry(_Position, POSITION_KEY, raw)
    first = position.sequence if position.first_dirty is None else position.first_dirty
    return range(first, position.sequence)


def term_name(unique: str, offset: int) -> str:
    """The name of a term that begins at an offset of the changelog. Earlier releases pass it on."""
    return f"{unique}@{offset}"


def continues(raw: bytes, earlier: bytes, offset: int = 0) -> bool:
    """Whether a position comes after an earlier one of the same history, which was read up to an offset.

    It does not if the log was replaced or restored from a backup in the meantime. If the log has lost only
    transactions without events, the offset alone shows that. It may also be False after several takeovers.
    """
    position, before = (decode_entry(_Position, POSITION_KEY, text) for text in (raw, earlier))
    if not (before.terms and position.terms):
        return False
    term, _ = before.terms[-1]
    # Each term ends where the next one begins.
    ends = [*position.terms[1:], ("", position.sequence)]
    return any(
        known == term and before.sequence <= end and offset <= int(successor.partition("@")[2] or offset)
        for (known, _), (successor, end) in zip(position.terms, ends, strict=True)
    )


def relocate(entries: Mapping[str, bytes], positions: InputPositions, commands_end: int) -> dict[str, bytes]:
    """Rewrite the entries of a partition for another log, in which its inputs have other offsets.

    Args:
        entries: the newest entry of each key.
        positions: the next records to read there.
        commands_end: the offset after the last command that was copied there.

    Raises:
        UnreadableState: a later release wrote an entry.
    """
    changed: dict[str, bytes] = {}
    for key, raw in entries.items():
        if key.startswith(REMOTE_DEPENDENTS):
            dependent = decode_entry(RemoteDependent, key, raw)
            if dependent.until is not None:
                dependent.until = commands_end
                changed[key] = encode_entry(dependent)
    if POSITION_KEY in entries:
        position = decode_entry(_Position, POSITION_KEY, entries[POSITION_KEY])
    else:
        position = _Position(sequence=Sequence(0), now=Instant(0), commands=0, links=0, next_pending_number=0)
    position.commands, position.links = positions.commands, positions.links
    position.origin, position.last_command, position.last_link = positions.origin, None, None
    position.overtaken = None
    position.terms = ()  # stores of the old log must not be used with the new one
    return {**entries, **changed, POSITION_KEY: encode_entry(position)}


def rewound(entries: Mapping[str, bytes]) -> dict[str, bytes]:
    """Rewrite the entries of a partition that has lost its later transactions. Raises `UnreadableState`.

    Other partitions may remember pending enqueues from the lost transactions, so their numbers are not used
    again.
    """
    position = decode_entry(_Position, POSITION_KEY, entries[POSITION_KEY])
    position.next_pending_number += _SKIPPED_NUMBERS
    position.decided = 0
    return {**entries, POSITION_KEY: encode_entry(position)}


def awaited_parents(entries: Mapping[str, bytes], partition: int, partitions: int) -> Iterator[LinkParent]:
    """A message for each parent in another partition that a job or a pending enqueue waits for.

    Raises:
        UnreadableState: a later release wrote an entry.
    """
    for key, raw in entries.items():
        if is_job_key(key) and (job := decode_job(raw)).state is JobState.AWAITING_PARENT:
            child_id, number, parents = job.job_id, job.pending_number, list(job.open_parents)
        elif key.startswith("?"):
            pending = decode_entry(PendingEnqueue, key, raw)
            child_id, number = pending.job_id, pending.number
            parents = [one for one, known in pending.parents.items() if known is None or known.is_open]
        else:
            continue
        for parent_id in parents:
            if number is not None and partition_of(queue_of(parent_id), partitions) != partition:
                yield LinkParent(
                    child_id=child_id,
                    child_partition=Partition(partition),
                    pending_number=number,
                    parent_id=parent_id,
                )


def awaited_children(entries: Mapping[str, bytes]) -> Iterator[StartChild]:
    """A message that asks for the end of each call that is open. Raises `UnreadableState`."""
    for key, raw in entries.items():
        if is_job_key(key) and b'"calls"' in raw:
            job = decode_job(raw)
            for name, child in job.open_calls().items():
                yield StartChild(caller=job.as_caller(name, child.began), child_id=child.job_id)


def misplaced_queue(keys: Iterable[str], partition: int, partitions: int) -> str | None:
    """The first queue in these record keys that belongs to another partition, or None."""
    queues = dict.fromkeys(filter(None, map(queue_of_entry, keys)))
    return next((queue for queue in queues if partition_of(queue, partitions) != partition), None)


def decode_job(raw: bytes) -> Job:
    """Decode the value of a job's entry. Raises `UnreadableState`."""
    return decode_entry(Job, ANY_JOB, raw)


def decode_index(raw: bytes) -> JobIndex:
    """Decode only the `JobIndex` of a job's entry. Raises `UnreadableState`."""
    return decode_unchecked(JobIndex, ANY_JOB, without_version(raw))


@dataclass(frozen=True, slots=True)
class Restored:
    """The last written state of a partition. `positions` is None if nothing was ever written."""

    state: PartitionState
    positions: InputPositions | None


def restore(
    entries: Iterable[tuple[str, bytes]],
    partition: Partition,
    partitions: int,
    retention: Retention,
    zones: ZoneDatabase = BUNDLED,
    archive: Archive | None = None,
    events: Iterable[JobEvent] = (),
) -> Restored:
    """Rebuild the state of a partition from the newest entry of each key, and the `events` that they lack.

    If the next ticks were computed with another release of `zones`, `fire_timers` computes them again.
    An archive must have all these entries of jobs, and the entries of its ended jobs may be missing here.

    Raises:
        UnreadableState: an entry is corrupt, or has something that this release does not know.
    """
    state = PartitionState(partition, partitions, retention, archive=archive)
    state.schedule_index.zones = zones
    if archive is not None:
        state.failed.update(archive.count_failed())
    positions: InputPositions | None = None
    is_roster_whole: bool | None = True
    by_prefix: dict[str, Table[Any, Any]] = {table.prefix: table for table in state.tables if table.prefix}
    for key, value in entries:
        if key == POSITION_KEY:
            position = _restore_position(state, value)
            positions, is_roster_whole = position.inputs, position.is_roster_whole
            continue
        if key[:2] in AS_BUCKETS:
            table = by_prefix[key[:2]]
            entity = decode_entry(table.cls, key, from_bucket(key, value))
            table[table.key(entity)] = entity
            continue
        if key[0] not in by_prefix and queue_of_entry(key) is None:
            raise newer_entry(key, value, unknown_kind(value))
        without_prefix: Table[Any, Any] = state.jobs if is_job_key(key) else state.settings
        table = by_prefix.get(key[0], without_prefix)
        is_archived = table is state.jobs and archive is not None
        entity = _decode_cold(key, value) if is_archived else decode_entry(table.cls, key, value)
        table[table.key(entity)] = entity
    state.dirty.recover(list(events))
    _rebuild_indexes(state)
    state.roster.reindex(was_whole=is_roster_whole)
    _find_cascades(state)
    state.jobs.loaded_bytes = 0
    return Restored(state, positions)


def _decode_cold(key: str, raw: bytes) -> Job | ColdJob:
    """Decode only the indexed fields of a job, unless it is leased."""
    raw = checked_entry(Job, key, raw)
    job = decode_unchecked(ColdJob, key, raw)
    job.queue = QueueName(intern(job.queue))
    job.wire_name = intern(job.wire_name)
    return decode_unchecked(Job, key, raw) if job.state is LEASED else job


def _restore_position(state: PartitionState, raw: bytes) -> _Position:
    position = decode_entry(_Position, POSITION_KEY, raw)
    state.sequence = position.sequence
    state.now = position.now
    state.next_pending_number = position.next_pending_number
    state.terms = position.terms
    state.schedule_index.release = position.zones
    return position


def _rebuild_indexes(state: PartitionState) -> None:
    state.jobs.purged.reindex()
    state.retained.begin_scans()
    state.keys.reindex()
    jobs = sorted(state.jobs.values(), key=lambda job: job.enqueue_sequence)
    state.order_lines.restore(jobs)
    for job in jobs:
        if not job.state.is_terminal:
            index_live_job(state, job)  # first, because it loads the ended parents
            index_timeouts(state, job)
        elif state.jobs.archive is not None:
            state.jobs.evictable.add(job.job_id)
        index_job(state, state.queue(job.queue), job)
        if job.schedule_id is not None:
            state.schedule_index.job_changed(job.schedule_id, was_ended=True, is_ended=job.state.is_terminal)
    for settings in state.settings.values():
        state.pause_timers.set(settings.name, settings.paused_until)
    state.key_buckets.reindex()
    for schedule in state.schedules.values():
        state.schedule_index.timers.set(schedule.schedule_id, schedule.next_due)
        if schedule.declared_by is not None:
            state.schedule_index.declared.add(schedule.schedule_id)
    state.job_types.reindex()
    _index_pending(state)


def _index_pending(state: PartitionState) -> None:
    for pending in sorted(state.pending.values(), key=lambda pending: pending.number):
        for job_id in pending.kept_jobs:
            state.jobs.load_cold(job_id)  # puts it into the table
            state.retained.add_reference(job_id)
        for parent_id, parent in pending.parents.items():
            if parent is not None or not state.owns(parent_id):
                continue
            if parent_id in state.pending and state.pending[parent_id].deadline is not None:
                state.pending_by_parent.setdefault(parent_id, {})[pending.job_id] = None
            else:
                state.postponed.append((pending.job_id, parent_id))
    deadlines = [
        (pending.deadline, job_id)
        for job_id, pending in state.pending.items()
        if pending.deadline is not None
    ]
    state.deadlines = {job_id: deadline for deadline, job_id in sorted(deadlines)}
    for key, dependent in state.remote_dependents.items():
        if dependent.until is not None and dependent.parent_sequence is None:
            state.deferred[key] = dependent
        else:
            state.remote_by_parent.setdefault(dependent.link.parent_id, {})[key] = dependent
    for job in filter(None, map(state.jobs.load_cold, state.remote_by_parent)):
        state.retained.bursts.add_parent(job)


def _find_cascades(state: PartitionState) -> None:
    """Find the jobs that have ended, although dependents still wait for them."""
    remote = (each.link.parent_id for each in state.remote_dependents.values() if each.is_waiting)
    parents = filter(None, map(state.jobs.load_cold, chain(state.waiting_by_parent, remote)))
    ended = {parent.job_id: parent for parent in parents if state.state_as_parent(parent).is_terminal}
    for job_id in sorted(ended, key=lambda job_id: state.jobs.peek(ended[job_id]).version):
        state.cascades[job_id] = []
