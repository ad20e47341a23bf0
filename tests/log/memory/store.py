"""The content of a log in memory: topics, records, transactions and consumer groups. It is thread-safe.

`append` commits at once and leaves no gaps, as Postgres does. `begin` opens a transaction as in Kafka: it
holds back readers until its markers are written, and these take offsets.
"""

import asyncio
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import NamedTuple, TypeAlias

from tidelog.log.adapter import (
    check_sizes,
    check_specs,
    group_in_use,
    missing_key,
    out_of_range,
    topic_mismatch,
    unknown_partition,
    unknown_topic,
)
from tidelog.log.port import (
    MAX_NOTE_BYTES,
    Cleanup,
    Copies,
    Duties,
    Fenced,
    GroupDescription,
    GroupMember,
    Isolation,
    NewRecord,
    Record,
    TopicDescription,
    TopicPartition,
    TopicSpec,
)
from tidelog.log.standbys import share_out
from tidelog_events.bounds import cut_text

TOMBSTONE_SECONDS = 3_600.0

Listener: TypeAlias = tuple[asyncio.AbstractEventLoop, Callable[[], None]]
"""An event loop, and a callback to run on it."""


def _call(listener: Listener) -> None:
    """Run a listener's callback on its loop, from any thread."""
    loop, callback = listener
    try:
        running = asyncio.get_running_loop()
    except RuntimeError:
        running = None
    if running is loop:
        callback()
    elif not loop.is_closed():
        loop.call_soon_threadsafe(callback)


class _Entry(NamedTuple):
    """A record, and when it was appended (wall clock, seconds)."""

    offset: int
    record: Record
    appended_at: float


@dataclass(slots=True, eq=False)
class Transaction:
    """A writer's transaction. `unmarked` has its offsets in each partition that lacks its marker."""

    fence: tuple[str, int]
    unmarked: dict[_Partition, list[int]]
    is_committed: bool = False


@dataclass(slots=True, eq=False)
class _Partition:
    """A partition: its records in order, the first offsets of open transactions, and its listeners."""

    spec: TopicSpec
    index: int
    entries: list[_Entry] = field(default_factory=list)
    start: int = 0
    end: int = 0
    open: list[int] = field(default_factory=list)
    listeners: list[Listener] = field(default_factory=list)

    def end_for(self, isolation: Isolation) -> int:
        return self.open[0] if self.open and isolation is Isolation.COMMITTED else self.end

    def append(self, new: NewRecord, now: float) -> None:
        record = Record(
            self.spec.name, self.index, self.end, new.key, new.value, new.headers, None, round(now * 1_000)
        )
        self.entries.append(_Entry(self.end, record, now))
        self.end += 1

    def mark(self, offsets: list[int], *, is_committed: bool) -> None:
        """End the transaction that has these offsets. The records of an aborted one become a gap."""
        self.open.remove(offsets[0])
        self.end += 1
        if not is_committed:
            self.entries = [entry for entry in self.entries if entry.offset not in offsets]

    def slice(self, offset: int, end: int, limit: int) -> list[Record]:
        first = bisect_left(self.entries, offset, key=attrgetter("offset"))
        return [entry.record for entry in self.entries[first : first + limit] if entry.offset < end]

    def clean(self, now: float) -> None:
        if self.spec.cleanup is Cleanup.COMPACT:
            self._compact(now)
        elif self.spec.retention_seconds is not None:
            self._trim(now - self.spec.retention_seconds)

    def _compact(self, now: float) -> None:
        end = self.end_for(Isolation.COMMITTED)
        newest = {entry.record.key: entry.offset for entry in self.entries if entry.offset < end}
        self.entries = [
            entry
            for entry in self.entries
            if entry.offset >= end
            or (
                newest[entry.record.key] == entry.offset
                and (entry.record.value is not None or entry.appended_at > now - TOMBSTONE_SECONDS)
            )
        ]

    def _trim(self, oldest: float) -> None:
        kept = next(
            (i for i, entry in enumerate(self.entries) if entry.appended_at >= oldest), len(self.entries)
        )
        del self.entries[:kept]
        self.start = self.entries[0].offset if self.entries else self.end


@dataclass(slots=True)
class _Group:
    """A consumer group on one topic."""

    members: dict[str, Listener] = field(default_factory=dict)
    assignment: dict[int, str] = field(default_factory=dict)
    copies: dict[str, Copies | None] = field(default_factory=dict)
    duties: dict[str, Duties] = field(default_factory=dict)
    committed: dict[int, int] = field(default_factory=dict)
    notes: dict[int, str] = field(default_factory=dict)


def _describe_group(name: str, parts: Sequence[tuple[str, _Group]]) -> GroupDescription:
    """Describe a group, from its state on each topic."""
    members = [
        GroupMember(
            member,
            "",
            frozenset(TopicPartition(topic, p) for p, owner in state.assignment.items() if owner == member),
            state.copies[member],
        )
        for topic, state in parts
        for member in state.members
    ]
    committed = {
        TopicPartition(topic, partition): offset
        for topic, state in parts
        for partition, offset in state.committed.items()
    }
    notes = {
        TopicPartition(topic, partition): note
        for topic, state in parts
        for partition, note in state.notes.items()
    }
    return GroupDescription(name, True, tuple(members), committed, notes)


class MemoryStore:
    """The log that `MemoryLog` connects to.

    Args:
        clock: the wall clock for retention, in seconds.
    """

    def __init__(self, *, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._topics: dict[str, list[_Partition]] = {}
        self._epochs: dict[str, int] = {}
        self._transactions: dict[str, Transaction] = {}
        self._groups: dict[tuple[str, str], _Group] = {}
        self._members = 0

    def create_topics(self, topics: Sequence[TopicSpec]) -> list[str]:
        check_specs(topics)
        with self._lock:
            for spec in topics:
                existing = self._topics.get(spec.name)
                if existing is not None:
                    present = existing[0].spec
                    if (present.partitions, present.cleanup) != (spec.partitions, spec.cleanup):
                        raise topic_mismatch(spec, present.partitions, present.cleanup.value)
            created = {spec.name: spec for spec in topics if spec.name not in self._topics}
            for spec in created.values():
                self._topics[spec.name] = [_Partition(spec, index) for index in range(spec.partitions)]
            return list(created)

    def partitions(self, topic: str) -> int:
        with self._lock:
            return len(self._partitions(topic))

    def describe_topics(self, names: Sequence[str]) -> dict[str, TopicDescription]:
        with self._lock:
            specs = [self._topics[name][0].spec for name in names if name in self._topics]
        return {
            spec.name: TopicDescription(
                spec.name, spec.partitions, spec.cleanup.value, spec.retention_seconds
            )
            for spec in specs
        }

    def set_retention(self, topic, seconds):
        with self._lock:
            for partition in self._partitions(topic):
                partition.spec = replace(partition.spec, retention_seconds=seconds)

    def partition_bytes(self, topic):
        with self._lock:
            return [
                sum(len(entry.record.value or b"") for entry in partition.entries)
                for partition in self._partitions(topic)
            ]

    def groups(self, prefix: str) -> list[GroupDescription]:
        with self._lock:
            found: dict[str, list[tuple[str, _Group]]] = {}
            for (name, topic), state in sorted(self._groups.items(), key=lambda item: item[0]):
                if name.startswith(prefix):
                    found.setdefault(name, []).append((topic, state))
            return [_describe_group(name, parts) for name, parts in found.items()]

    def bounds(self, tp: TopicPartition, isolation: Isolation = Isolation.COMMITTED) -> tuple[int, int]:
        """The start and end offsets."""
        with self._lock:
            partition = self._partition(tp.topic, tp.partition)
            return partition.start, partition.end_for(isolation)

    def offset_at(self, tp: TopicPartition, at: float) -> int:
        with self._lock:
            partition = self._partition(tp.topic, tp.partition)
            later = (entry.offset for entry in partition.entries if entry.appended_at >= at)
            return next(later, partition.end_for(Isolation.COMMITTED))

    def open_writer(self, transactional_id: str) -> int:
        """Fence earlier writers, end their transaction, and return the epoch of the new one."""
        self._end_transaction(transactional_id)
        with self._lock:
            epoch = self._epochs.get(transactional_id, 0) + 1
            self._epochs[transactional_id] = epoch
            return epoch

    def is_newest(self, fence: tuple[str, int]) -> bool:
        """Whether a writer, given by its transactional id and epoch, may still append."""
        return self._epochs.get(fence[0]) == fence[1]

    def append(self, records: Sequence[NewRecord], *, fence: tuple[str, int] | None = None) -> None:
        """Append all records. With a fence (transactional id, epoch) only if that epoch is the newest."""
        with self._lock:
            written = self._write(records, fence)
            listeners = [listener for partition in written for listener in partition.listeners]
        for listener in listeners:
            _call(listener)

    def begin(self, records: Sequence[NewRecord], fence: tuple[str, int]) -> Transaction:
        """Append all records in an open transaction."""
        self._check_fence(fence)
        self._end_transaction(fence[0])
        with self._lock:
            transaction = self._transactions[fence[0]] = Transaction(fence, self._write(records, fence))
            for partition, offsets in transaction.unmarked.items():
                partition.open.append(offsets[0])
        return transaction

    def commit_transaction(self, transaction: Transaction) -> None:
        """Decide that a transaction is committed. Readers see it after `write_markers`."""
        self._check_fence(transaction.fence)
        transaction.is_committed = True

    def write_markers(self, transaction: Transaction, limit: int | None = None) -> None:
        """End a transaction in its next partitions, by default in all. Aborts it unless it is committed."""
        with self._lock:
            partitions = list(transaction.unmarked)[:limit]
            for partition in partitions:
                partition.mark(transaction.unmarked.pop(partition), is_committed=transaction.is_committed)
            listeners = [listener for partition in partitions for listener in partition.listeners]
        for listener in listeners:
            _call(listener)

    def take(
        self, positions: dict[TopicPartition, int], max_records: int, isolation: Isolation
    ) -> list[Record]:
        """Return the next records, and advance the positions. Partitions are read in the order of
        `positions`."""
        taken: list[Record] = []
        moved: dict[TopicPartition, int] = {}
        with self._lock:
            for tp, offset in positions.items():
                partition = self._partition(tp.topic, tp.partition)
                if not partition.start <= offset <= partition.end:
                    raise out_of_range(tp, offset, partition.start, partition.end)
                wanted, end = max_records - len(taken), partition.end_for(isolation)
                if not wanted or offset >= end:
                    continue
                found = partition.slice(offset, end, wanted)
                taken += found
                moved[tp] = found[-1].offset + 1 if len(found) == wanted else end
        # Not earlier: after an error no position may have advanced.
        positions.update(moved)
        return taken

    def listen(self, tps: Sequence[TopicPartition], listener: Listener) -> None:
        with self._lock:
            for partition in [self._partition(*tp) for tp in tps]:
                partition.listeners.append(listener)

    def unlisten(self, tps: Sequence[TopicPartition], listener: Listener) -> None:
        with self._lock:
            for tp in tps:
                self._partition(*tp).listeners.remove(listener)

    def join(self, group: str, topic: str, listener: Listener, copies: Copies | None = None) -> str:
        """Add a member, and return its id."""
        with self._lock:
            self._partitions(topic)
            self._members += 1
            # Padded, so that ids sort in the order of joining.
            member = f"member-{self._members:06}"
            self._groups.setdefault((group, topic), _Group()).members[member] = listener
            self._groups[group, topic].copies[member] = copies
            listeners = self._rebalance(group, topic)
        for other in listeners:
            _call(other)
        return member

    def announce(self, group, topic, member, copies):
        with self._lock:
            state = self._groups[group, topic]
            if member not in state.members or state.copies[member] == copies:
                return
            state.copies[member] = copies
            listeners = self._rebalance(group, topic)
        for other in listeners:
            _call(other)

    def duties(self, group, topic, member):
        with self._lock:
            return self._groups[group, topic].duties.get(member)

    def delete_group(self, name: str) -> None:
        with self._lock:
            found = [key for key in self._groups if key[0] == name]
            if any(self._groups[key].members for key in found):
                raise group_in_use(name)
            for key in found:
                del self._groups[key]

    def leave(self, group: str, topic: str, member: str) -> None:
        with self._lock:
            self._groups[group, topic].members.pop(member, None)
            listeners = self._rebalance(group, topic)
        for other in listeners:
            _call(other)

    def assignment(self, group: str, topic: str, member: str) -> frozenset[int]:
        with self._lock:
            shares = self._groups[group, topic].assignment
            return frozenset(partition for partition, owner in shares.items() if owner == member)

    def commit(
        self, group: str, topic: str, member: str, offsets: Mapping[int, int], notes: Mapping[int, str]
    ) -> None:
        with self._lock:
            state = self._groups[group, topic]
            for partition, offset in offsets.items():
                if state.assignment.get(partition) == member:
                    state.committed[partition] = offset
                    state.notes.pop(partition, None)
                    if partition in notes:
                        state.notes[partition] = cut_text(notes[partition], MAX_NOTE_BYTES)

    def committed(self, group: str, topic: str, partition: int) -> int | None:
        with self._lock:
            return self._groups[group, topic].committed.get(partition)

    def clean(self) -> None:
        """Apply retention and compaction now, completely."""
        with self._lock:
            for partitions in self._topics.values():
                for partition in partitions:
                    partition.clean(self._clock())

    def _check_fence(self, fence: tuple[str, int] | None) -> None:
        if fence is not None and not self.is_newest(fence):
            raise Fenced(f"A newer writer {fence[0]!r} was opened. Nothing was appended.")

    def _write(
        self, records: Sequence[NewRecord], fence: tuple[str, int] | None
    ) -> dict[_Partition, list[int]]:
        """Append all records or none. Returns their offsets."""
        check_sizes(records)
        self._check_fence(fence)
        targets = [self._partition(record.topic, record.partition) for record in records]
        for record, target in zip(records, targets, strict=True):
            if record.key is None and target.spec.cleanup is Cleanup.COMPACT:
                raise missing_key(record.topic)
        now, written = self._clock(), {}
        for record, target in zip(records, targets, strict=True):
            written.setdefault(target, []).append(target.end)
            target.append(record, now)
        return written

    def _end_transaction(self, transactional_id: str) -> None:
        if (transaction := self._transactions.pop(transactional_id, None)) is not None:
            self.write_markers(transaction)

    def _rebalance(self, group: str, topic: str) -> list[Listener]:
        state = self._groups[group, topic]
        copies = {member: state.copies[member] for member in state.members}
        if None in copies.values():
            owners = set(state.assignment.values())
            copies = {
                name: one for name, one in copies.items() if name in owners or not (one and one.is_warming)
            }
        state.assignment, state.duties = share_out(range(len(self._topics[topic])), copies, state.assignment)
        return list(state.members.values())

    def _partitions(self, topic: str) -> list[_Partition]:
        partitions = self._topics.get(topic)
        if partitions is None:
            raise unknown_topic(topic)
        return partitions

    def _partition(self, topic: str, index: int) -> _Partition:
        partitions = self._partitions(topic)
        if not 0 <= index < len(partitions):
            raise unknown_partition(topic, index, len(partitions))
        return partitions[index]
