"""Restores an installation into new topics, from a mirror or from topics that have got more partitions.

The source is only read. Events get offsets without gaps, so an event's offset follows from its sequence. The
state is written last: engines refuse a partition that has events but no state.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from tidelog.admin.move.copying import APPEND_SECONDS, chunks, create_for_copy
from tidelog.admin.move.cut import Cut, RestoreRefused, find_cut, records_of, unread_input
from tidelog.core.changelog import (
    POSITION_KEY,
    InputPositions,
    awaited_children,
    awaited_parents,
    misplaced_queue,
    relocate,
    rewound,
)
from tidelog.core.messages import encode_message, target_of
from tidelog.inspection.lag import sequence_and_time
from tidelog.inspection.origin import current_origin, ids_by_topic, is_replaced
from tidelog.log.port import Isolation, Log, NewRecord, Record, TopicPartition, record_size, truncate
from tidelog.log.scan import newest_values
from tidelog.log.topics import Topics, is_another
from tidelog.observer.dead_letters import DeadLetter, letters_partition
from tidelog.observer.topic_groups import RESTORED, SOURCE, follow, followed_topics
from tidelog.roles.engine.commit_batch import MESSAGE
from tidelog.roles.engine.intake import record_time
from tidelog.roles.observer.offsets import set_offsets
from tidelog_events.codec import arrays_of, encode_command, values_in
from tidelog_events.commands import Command, Enqueue
from tidelog_events.identity import partition_of
from tidelog_events.instants import Instant
from tidelog_events.parsing import NotACommand, parse_command, read_object

_APPEND_BYTES: Final = 2 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class RestoreReport:
    """What was restored.

    Attributes:
        cuts: the cut of each partition.
        commands: how many records of `commands` were not decided yet, and were copied.
        observers: the ids of the observers whose offsets were set.
    """

    cuts: list[Cut]
    commands: int
    observers: list[str]


@dataclass(frozen=True, slots=True)
class Restore:
    """One restore. No process may use the topics on either side.

    Attributes:
        source, old: the log and the topics to read.
        target, new: the log and the topics to create.
        partitions: the number that the installation was created with.
        progress: called with the name of each phase.
    """

    source: Log
    old: Topics
    target: Log
    new: Topics
    partitions: int
    progress: Callable[[str], None] = lambda _: None

    async def run(self, observers: Collection[str] = ()) -> RestoreReport:
        """Create and fill all topics except `replies`, for which all roles wait.

        Args:
            observers: ids of observers that start at the beginning if the source has no offsets for them.

        Raises:
            RestoreRefused: the target is in use, or the source cannot be restored.
            UnreadableState: a later release wrote the state.
            LogError: one of the logs failed.
        """
        await self._check_unused()
        committed: dict[str, dict[int, int]] = {name: {} for name in observers} | await self._observers()
        found = await self.source.describe_topics([*self.old.partitioned, self.old.observer_dead_letters])
        cuts: list[Cut] = []
        for partition in range(max(self.partitions, *(topic.partitions for topic in found.values()))):
            self.progress(f"Checking partition {partition}")
            offsets = [each[partition] for each in committed.values() if partition in each]
            cuts.append(await find_cut(self.source, self.old, partition, offsets))
            await self._check_count(partition, cuts[partition])
        await create_for_copy(self.source, self.old, self.target, self.new, self.new.specs(self.partitions))
        served = cuts[: self.partitions]
        for partition, cut in enumerate(served):
            self.progress(f"Copying the events of partition {partition}")
            await self._append(self._events(partition, cut))
        self.progress("Copying unread commands, dead letters and the offsets of observers")
        commands = await self._append(self._input(cuts, self.old.commands, self.new.commands))
        await self._append(self._input(cuts, self.old.links, self.new.links))
        await self._append(self._letters(served))
        has_letters = self.old.observer_dead_letters in found
        for name, followed in (await followed_topics(self.source, self.old) if has_letters else {}).items():
            if name.startswith(SOURCE) or name not in committed:  # it must not start anew, or beyond the cut
                await follow(self.target, self.new, name, followed._replace(id=RESTORED))
        for name, each in committed.items():
            starts = {number: _new_offset(cut, each.get(number)) for number, cut in enumerate(served)}
            await set_offsets(self.target, self.new, name, starts)
        for partition, cut in enumerate(served):
            self.progress(f"Copying the state of partition {partition}")
            await self._copy_state(partition, cut)
        return RestoreReport(served, commands, sorted(committed))

    async def create_replies(self) -> None:
        """Create `replies` unless it exists, with as many partitions as in the source. A mirror lacks it."""
        found = await self.target.describe_topics([self.new.replies])
        found = found or await self.source.describe_topics([self.old.replies])
        existing = {self.new.replies: next(iter(found.values()))} if found else {}
        await self.target.create_topics(self.new.specs_beside(existing, self.partitions))

    async def _check_unused(self) -> None:
        old, new = self.old, self.new
        source_id = (await self.source.topic_ids([old.state])).get(old.state)
        if source_id is None:
            raise RestoreRefused(
                f"{self.source.address} has no topic {old.state}. Name the prefix that the topics have there."
                " MirrorMaker puts the name of their cluster before it, as in `primary.tidelog`."
            )
        if old == new and not is_another(
            source_id, (await self.target.topic_ids([new.state])).get(new.state, "-")
        ):
            raise RestoreRefused(
                f"A restore needs new topics. Set TIDELOG_PREFIX to another one than {old.prefix}. To keep"
                " the prefix, restore twice, as docs/how-to/restoring-kafka.md shows."
            )
        if any(group.members for group in await self.source.groups(old.engine_group)):
            raise RestoreRefused(f"Engines still use the topics {old.prefix}.*. Stop all processes first.")
        for name, topic in (await self.target.describe_topics([spec.name for spec in new.specs()])).items():
            for partition in range(topic.partitions):
                if await self.target.end_offset(TopicPartition(name, partition), Isolation.UNCOMMITTED):
                    raise RestoreRefused(
                        f"{name} at {self.target.address} has records, but a restore needs new topics. Choose"
                        " another TIDELOG_PREFIX. Or, if they are left from a restore that failed, delete the"
                        f" topics {new.prefix}.* there."
                    )

    async def _check_count(self, partition: int, cut: Cut) -> None:
        """Raise `RestoreRefused` if the queues of a partition would not stay in it."""
        if cut.position is None:
            return
        origin = cut.position.inputs.origin
        if origin is not None and origin.partitions != self.partitions:
            raise RestoreRefused(
                f"The installation was created with {origin.partitions} partitions. Set TIDELOG_PARTITIONS"
                " to that number."
            )
        if origin is None and (
            queue := misplaced_queue(await self._entries(partition, cut), partition, self.partitions)
        ):
            raise RestoreRefused(
                f"The queue {queue} is in partition {partition}, where it does not belong with"
                f" {self.partitions} partitions. Set TIDELOG_PARTITIONS to the number that the installation"
                " was created with. If engines have run with both numbers, see"
                " docs/how-to/restoring-kafka.md."
            )

    async def _observers(self) -> dict[str, dict[int, int]]:
        """The offsets of each observer in the source. A mirror renames topics, but not groups."""
        words = self.old.prefix.split(".")
        found: dict[str, dict[int, int]] = {}
        for start in range(len(words)):
            prefix = Topics(".".join(words[start:])).observer_groups
            for group in await self.source.groups(prefix):
                offsets = {
                    tp.partition: at for tp, at in group.committed.items() if tp.topic == self.old.transitions
                }
                if offsets:
                    found.setdefault(group.name.removeprefix(prefix), offsets)
        return found

    async def _events(self, partition: int, cut: Cut) -> AsyncIterator[NewRecord]:
        wanted = cut.events.start
        async for record in records_of(self.source, TopicPartition(self.old.transitions, partition)):
            if wanted in cut.events and sequence_and_time(record)[0] == wanted:
                wanted += 1
                yield NewRecord(self.new.transitions, partition, record.key, record.value, record.headers)
        if wanted in cut.events:
            raise RestoreRefused(
                f"Retention deleted events of {self.old.transitions}[{partition}] during the restore. Raise"
                f" its retention.ms, delete the topics {self.new.prefix}.*, and restore again."
            )

    async def _input(self, cuts: list[Cut], old: str, new: str) -> AsyncIterator[NewRecord]:
        """The unread records of an input, each for the partition of its queue.

        Records that change their partition come last: they were sent after partitions were added.
        """
        begins = [await self._unread(TopicPartition(old, number), cut) for number, cut in enumerate(cuts)]
        for is_moved in (False, True):
            for partition, (begin, decided) in enumerate(begins):
                if begin is None:
                    continue
                skipped = decided
                async for record in records_of(self.source, TopicPartition(old, partition), begin):
                    for routed in self._routed(record, new, skipped):
                        if (routed.partition != partition) == is_moved:
                            yield routed
                    skipped = 0

    def _routed(self, record: Record, topic: str, decided: int) -> Iterator[NewRecord]:
        """The commands of a record after the decided ones, each for its partition.

        The key does not tell which: a producer may choose any, and an array has the commands of many queues.
        """
        own = record.partition % self.partitions
        if MESSAGE in record.headers:
            target: int = partition_of((record.key or b"").decode(errors="replace"), self.partitions)
            yield NewRecord(topic, target, record.key, record.value, record.headers)
            return
        parts: dict[int, tuple[bytes | None, list[bytes]]] = {}
        for value in values_in(record.value)[decided:]:
            queue, dated = _read(value, record_time(record))
            target, key = (
                (own, record.key) if queue is None else (partition_of(queue, self.partitions), queue.encode())
            )
            parts.setdefault(target, (key, []))[1].append(dated)
        for target, (key, values) in parts.items():
            for array in arrays_of(values):  # one command that is too large for that is refused anyway
                yield truncate(NewRecord(topic, target, key, array, record.headers))

    async def _unread(self, tp: TopicPartition, cut: Cut) -> tuple[int | None, int]:
        """The offset of the first unread record, and how many of its commands are decided."""
        if cut.position is None:
            return 0, 0
        saved = cut.position.inputs
        is_links = tp.topic == self.old.links
        offset, mark = (saved.links, saved.last_link) if is_links else (saved.commands, saved.last_command)
        if cut.is_original:
            known = ids_by_topic(saved.origin, self.old).get(tp.topic)
            found = (await self.source.topic_ids([tp.topic])).get(tp.topic)
            if await is_replaced(self.source, tp, offset, known=known, found=found):
                return 0, 0
        begin, is_exact = await unread_input(self.source, tp, cut, offset=offset, mark=mark)
        if is_links or begin is None or not (is_exact and saved.decided):
            return begin, 0
        return begin, saved.decided if begin >= await self.source.start_offset(tp) else 0

    async def _letters(self, cuts: list[Cut]) -> AsyncIterator[NewRecord]:
        """All dead letters. Redrives are left out: they name offsets, which a mirror may have changed."""
        async for record in records_of(self.source, letters_partition(self.old)):
            if (letter := DeadLetter.read(record)) is not None:
                if letter.sequence is not None and letter.partition < len(cuts):
                    letter = replace(letter, offset=letter.sequence - cuts[letter.partition].events.start)
                yield letter.record(letters_partition(self.new))

    async def _entries(self, partition: int, cut: Cut) -> dict[str, bytes]:
        return await newest_values(self.source, TopicPartition(self.old.state, partition), cut.state_end)

    async def _copy_state(self, partition: int, cut: Cut) -> None:
        """Write the state. Jobs ask again for parents and children, whose partitions have their own cuts."""
        entries = {} if cut.position is None else rewound(await self._entries(partition, cut))
        origin = await current_origin(self.target, self.new, self.partitions)
        commands_end = await self.target.end_offset(TopicPartition(self.new.commands, partition))
        entries = relocate(entries, InputPositions(0, 0, origin=origin), commands_end)
        records = [
            NewRecord(
                self.new.links,
                target_of(link, self.partitions),
                link.queue.encode(),
                encode_message(link),
                (MESSAGE,),
            )
            for link in (*awaited_parents(entries, partition, self.partitions), *awaited_children(entries))
        ]
        entries[POSITION_KEY] = entries.pop(POSITION_KEY)  # it comes last, and makes the others valid
        records += [
            NewRecord(self.new.state, partition, key.encode(), value) for key, value in entries.items()
        ]
        writer = await self.target.writer(self.new.transactional_id(partition))
        try:
            for chunk in chunks(records):
                await writer.append(chunk, timeout=APPEND_SECONDS)
        finally:
            await writer.close()

    async def _append(self, records: AsyncIterator[NewRecord]) -> int:
        """Append without transactions, whose markers would take offsets. Returns the number of records."""
        producer = await self.target.producer()
        try:
            chunk: list[NewRecord] = []
            count = size = 0
            async for record in records:
                chunk.append(record)
                count += 1
                size += record_size(record.key, record.value, record.headers)
                if size >= _APPEND_BYTES:
                    await producer.append(chunk, timeout=APPEND_SECONDS)
                    chunk, size = [], 0
            await producer.append(chunk, timeout=APPEND_SECONDS)
        finally:
            await producer.close()
        return count


def _new_offset(cut: Cut, offset: int | None) -> int:
    """Translate an observer's committed offset in the source to the new topic."""
    sequence = 0 if offset is None else cut.sequences[offset]
    return min(max(sequence - cut.events.start, 0), len(cut.events))


def _read(value: bytes | None, written_at: Instant | None) -> tuple[str | None, bytes]:
    """The queue of a command, and its JSON with an `expires_in` counted from the time of its record."""
    with suppress(NotACommand):
        command = parse_command(read_object(value))
        if isinstance(command, Command):
            if type(command) is Enqueue and command.expires_in is not None and written_at is not None:
                value = encode_command(command.written_at(written_at))
            return next(iter(command.routing_keys()), None), value or b""
    return None, value or b""
