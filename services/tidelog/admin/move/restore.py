"""Restores an installation into new topics, from a mirror or from topics that have got more partitions.

The source is only read. Events get offsets without gaps, so an event's offset follows from its sequence. The
state is written last: engines refuse a partition that has events but no state.
"""

from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Literal

from tidelog.admin.move.copying import APPEND_SECONDS, chunks, create_for_copy, differs, records_of
from tidelog.admin.move.cut import Cut, Placement, RestoreRefused, find_cut, unread_input
from tidelog.admin.move.lost import find_lost
from tidelog.admin.move.target import CopyTarget, check_complete, filled
from tidelog.core.changelog import (
    InputPositions,
    awaited_children,
    awaited_parents,
    misplaced_queue,
    relocate,
    rewound,
)
from tidelog.core.messages import encode_message, target_of
from tidelog.inspection.belonging import WATCH_SECONDS, check_no_projector
from tidelog.inspection.lag import LOG_TIMEOUT, sequence_and_time
from tidelog.inspection.lost_ends import InputNotes, lost_from
from tidelog.inspection.origin import current_origin, ids_by_topic, is_replaced
from tidelog.log.link_headers import after_commands
from tidelog.log.port import (
    Isolation,
    Log,
    NewRecord,
    Producer,
    Record,
    TopicPartition,
    Writer,
    record_size,
    truncate,
)
from tidelog.log.scan import newest_values
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics, is_another, letters_partition
from tidelog.observer.dead_letters import DeadLetter
from tidelog.roles.engine.commit_batch import MESSAGE
from tidelog.roles.engine.intake import record_time
from tidelog.roles.observer.offsets import set_offsets
from tidelog.topics.groups import RESTORED, SOURCE, followed_topics, follows_record
from tidelog.topics.requests import OperatorRequests, SourceReplay, request_record
from tidelog_events.codec import arrays_of, encode_command, values_in
from tidelog_events.commands import Command, Enqueue
from tidelog_events.identity import ALL_QUEUES, JobId, partition_of
from tidelog_events.instants import Instant
from tidelog_events.parsing import NotACommand, parse_command, read_object
from tidelog_projections.read import lost_jobs

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

_APPEND_BYTES: Final = 2 * 1024 * 1024
_Unread = tuple[int | None, int, Placement]
"""Where an input continues after the cut.

The items are the offset of the first unread record, the number of commands in that record that are already
decided, and how the record was located.
"""


@dataclass(frozen=True, slots=True)
class RestoreReport:
    """What was restored.

    Attributes:
        cuts: the cut of each partition.
        placements: how the last decided command of each partition was located.
        commands: how many records of `commands` were not decided yet, and were copied.
        observers: the ids of the observers whose offsets were set.
    """

    cuts: list[Cut]
    placements: list[Placement]
    commands: int
    observers: list[str]


@dataclass(frozen=True, slots=True)
class Restore:
    """One restore. No process may use the topics on either side.

    Attributes:
        source, old: the log and the topics to read.
        target: the log and the topics to create.
        tables: the tables, which may have jobs that the source lacks.
        partitions: the number that the installation was created with.
        progress: called with the name of each phase.
        if_unsure: None refuses a source in which the last decided command cannot be located.
    """

    source: Log
    old: Topics
    target: CopyTarget
    tables: Projection
    partitions: int
    progress: Callable[[str], None] = lambda _: None
    if_unsure: Literal["skip", "repeat"] | None = None
    watch_seconds: int = WATCH_SECONDS

    @property
    def new(self) -> Topics:
        """The topics to create."""
        return self.target.topics

    async def run(self, observers: Collection[str] = ()) -> RestoreReport:
        """Create and fill all topics except `replies`, for which all roles wait.

        The jobs that only the tables have are saved first, in `tidelog.lost_jobs`.

        Args:
            observers: ids of observers that start at the beginning if the source has no offsets for them.

        Raises:
            RestoreRefused: the source cannot be restored.
            TargetInUse: the target is not empty.
            ProjectionRefused: a projector uses the tables.
            LockLost: another restore may have taken over.
            UnreadableState: a later release wrote the state.
            LogError: one of the logs failed.
        """
        await self._check_source()
        target, new = self.target, self.new
        await self._check_empty()
        await check_no_projector(self.tables, self.watch_seconds)
        committed: dict[str, dict[int, int]] = {name: {} for name in observers} | await self._observers()
        found = await self.source.describe_topics([*self.old.partitioned, self.old.observer_dead_letters])
        cuts: list[Cut] = []
        for partition in range(max(self.partitions, *(topic.partitions for topic in found.values()))):
            self.progress(f"Checking partition {partition}")
            offsets = [each[partition] for each in committed.values() if partition in each]
            cuts.append(await find_cut(self.source, self.old, partition, offsets))
            await self._check_count(partition, cuts[partition])
        served = cuts[: self.partitions]
        commands, links = [await self._begins(name, cuts) for name in (self.old.commands, self.old.links)]
        await self._save_lost(served, self._input(self.old.commands, new.commands, commands))

        specs = new.specs(self.partitions)
        await create_for_copy(self.source, self.old, target.log, new, specs, target.log_retention)
        async with target.producer() as producer:
            await self._check_empty()  # reading the source may have taken hours
            for partition, cut in enumerate(served):
                self.progress(f"Copying the events of partition {partition}")
                tp = TopicPartition(new.transitions, partition)
                count = await _append(producer, self._events(partition, cut))
                if await target.log.end_offset(tp, Isolation.UNCOMMITTED) != count:
                    raise differs(target.log, tp)
        self.progress("Copying unread commands, dead letters and the offsets of observers")
        async with target.writer(new.client_transactional_id("move")) as writer:
            unread = await _append(writer, self._input(self.old.commands, new.commands, commands))
            # The offsets that links name are those of the lost cluster, so the links go first.
            unread_links = self._input(self.old.links, new.links, links)
            await _append(writer, (after_commands(link, 0) async for link in unread_links))
            await _append(writer, self._letters(served, committed))
        for name, each in committed.items():
            starts = {number: _new_offset(cut, each.get(number)) for number, cut in enumerate(served)}
            await target.lock.check()
            await set_offsets(target.log, new, name, starts)
        for partition, cut in enumerate(served):
            self.progress(f"Copying the state of partition {partition}")
            await self._copy_state(partition, cut)
        placements = [placement for _, _, placement in commands[: self.partitions]]
        return RestoreReport(served, placements, unread, sorted(committed))

    async def create_replies(self) -> None:
        """Create `replies` unless it exists, with as many partitions as in the source. A mirror lacks it."""
        found = await self.target.log.describe_topics([self.new.replies])
        found = found or await self.source.describe_topics([self.old.replies])
        existing = {self.new.replies: next(iter(found.values()))} if found else {}
        await self.target.lock.check()
        await self.target.log.create_topics(self.new.specs_beside(existing, self.partitions))

    async def _check_source(self) -> None:
        old, new = self.old, self.new
        source_id = (await self.source.topic_ids([old.state])).get(old.state)
        if source_id is None:
            raise RestoreRefused(
                f"{self.source.address} has no topic {old.state}. Name the prefix that the topics have there."
                " MirrorMaker puts the name of their cluster before it, as in `primary.tidelog`."
            )
        if old == new and not is_another(
            source_id, (await self.target.log.topic_ids([new.state])).get(new.state, "-")
        ):
            raise RestoreRefused(
                f"A restore needs new topics. Set TIDELOG_PREFIX to another one than {old.prefix}. To keep"
                " the prefix, restore twice, as docs/runbooks/kafka-was-lost.md shows."
            )
        if any(group.members for group in await self.source.groups(old.engine_group)):
            raise RestoreRefused(f"Engines still use the topics {old.prefix}.*. Stop all processes first.")

    async def _check_empty(self) -> None:
        log, new = self.target.log, self.new
        await self.target.check_unused()
        await check_complete(log, new)
        if used := await filled(log, *(spec.name for spec in new.specs())):
            raise RestoreRefused(
                f"{used[0].topic} at {log.address} has records, but a restore needs new topics. Check"
                " TIDELOG_LOG and TIDELOG_PREFIX. If an earlier restore has written them, see"
                " docs/runbooks/kafka-was-lost.md#if-a-restore-is-interrupted."
            )

    async def _save_lost(self, cuts: list[Cut], unread: AsyncIterator[NewRecord]) -> None:
        """Save the jobs that only the tables have. Raises `RestoreRefused` if the source is empty."""
        has_commands = False
        undecided: set[JobId | None] = set()
        async for record in unread:
            has_commands = True
            for value in values_in(record.value):
                with suppress(NotACommand):
                    if isinstance(command := parse_command(read_object(value)), Enqueue):
                        undecided.add(command.job_id)
        partitions = await self.tables.read(lost_jobs.partitions_with_jobs)
        # Without any state, engines would decide all commands again, including those of jobs that have run.
        if not any(cut.position for cut in cuts) and (partitions or not has_commands):
            raise RestoreRefused(
                f"{self.old.state} at {self.source.address} is empty, so there is nothing to restore. Check"
                " the prefix, and that the mirror may read all topics. Nothing has changed."
            )
        for partition in partitions:
            rows = await self.tables.read(lost_jobs.enqueues, partition)
            cut = cuts[partition] if partition < len(cuts) else None
            lost = await find_lost(self.source, self.old, partition, cut, rows)
            await self.tables.read(lost_jobs.save, list(lost - undecided), self.target.lock)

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
                " docs/runbooks/kafka-was-lost.md."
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
                " its retention.ms, and restore again into new topics."
            )

    async def _input(self, old: str, new: str, begins: list[_Unread]) -> AsyncIterator[NewRecord]:
        """The unread records of an input, each for the partition of its queue.

        Records that change their partition come last: they were sent after partitions were added.
        """
        for is_moved in (False, True):
            for partition, (begin, decided, _) in enumerate(begins):
                if begin is None:
                    continue
                skipped = decided
                async for record in records_of(self.source, TopicPartition(old, partition), begin):
                    for routed in self._routed(record, new, skipped):
                        if (routed.partition != partition) == is_moved:
                            yield routed
                    skipped = 0

    def _routed(self, record: Record, topic: str, decided: int) -> Iterator[NewRecord]:
        """Route each undecided command of a record to the partition of its queue.

        The record's key does not identify that partition: a producer may choose any key, and an array may
        contain commands for many queues.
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
            # Only a single oversized command is truncated, and the engine would refuse it anyway.
            for array in arrays_of(values):
                yield truncate(NewRecord(topic, target, key, array, record.headers))

    async def _begins(self, topic: str, cuts: list[Cut]) -> list[_Unread]:
        return [await self._unread(TopicPartition(topic, number), cut) for number, cut in enumerate(cuts)]

    async def _unread(self, tp: TopicPartition, cut: Cut) -> _Unread:
        if cut.position is None:
            return 0, 0, Placement.FOUND
        saved = cut.position.inputs
        is_links = tp.topic == self.old.links
        offset, mark = (saved.links, saved.last_link) if is_links else (saved.commands, saved.last_command)
        if cut.is_original:
            known = ids_by_topic(saved.origin, self.old).get(tp.topic)
            found = (await self.source.topic_ids([tp.topic])).get(tp.topic)
            if await is_replaced(self.source, tp, offset, known=known, found=found):
                return 0, 0, Placement.FOUND
            state = TopicPartition(self.old.state, tp.partition)
            records = await newest_records(self.source, [state], timeout=LOG_TIMEOUT, before=cut.state_end)
            first = await lost_from(self.source, self.old, tp, saved, InputNotes.of(records.get(state)))
            if first is not None:
                return first, 0, Placement.FOUND
        begin, placement = await unread_input(self.source, tp, cut, offset=offset, mark=mark)
        if placement is Placement.UNKNOWN:
            if self.if_unsure is None:
                raise RestoreRefused(
                    f"It is unknown which records of {tp.topic}[{tp.partition}] were decided: the mirror has"
                    " replaced their times (message.timestamp.type=LogAppendTime does that), and the last"
                    " decided one cannot be identified without them. Nothing has changed. Let the mirror"
                    " catch up, or mirror into topics with CreateTime. Otherwise choose: `--if-unsure skip`"
                    " leaves out the undecided ones too, and `--if-unsure repeat` decides all of them again."
                )
            begin = 0 if self.if_unsure == "repeat" else None
        if is_links or begin is None or placement is not Placement.FOUND or not saved.decided:
            return begin, 0, placement
        return begin, saved.decided if begin >= await self.source.start_offset(tp) else 0, placement

    async def _letters(self, cuts: list[Cut], observers: Collection[str]) -> AsyncIterator[NewRecord]:
        """All dead letters. Redrives are left out: they name offsets, which a mirror may have changed."""
        async for record in records_of(self.source, letters_partition(self.old)):
            if (letter := DeadLetter.read(record)) is not None:
                if letter.sequence is not None and letter.partition < len(cuts):
                    letter = replace(letter, offset=letter.sequence - cuts[letter.partition].events.start)
                yield letter.record(letters_partition(self.new))
        if await self.source.describe_topics([self.old.observer_dead_letters]):
            for name, followed in (await followed_topics(self.source, self.old)).items():
                # `RESTORED` keeps the group from starting as a new group, or at offsets beyond the cut.
                if name.startswith(SOURCE) or name not in observers:
                    yield follows_record(self.new, name, followed._replace(id=RESTORED))
                for replay in sorted(
                    await OperatorRequests(self.source, self.old, name, SourceReplay).read()
                ):
                    yield request_record(self.new, name, replay)

    async def _entries(self, partition: int, cut: Cut) -> dict[str, bytes]:
        return await newest_values(self.source, TopicPartition(self.old.state, partition), cut.state_end)

    async def _copy_state(self, partition: int, cut: Cut) -> None:
        """Write the state of a partition.

        Its jobs ask again about their parents and children, whose partitions may be restored to other
        moments.
        """
        log, commands = self.target.log, TopicPartition(self.new.commands, partition)
        entries = {} if cut.position is None else rewound(await self._entries(partition, cut))
        positions = InputPositions(0, 0, origin=await current_origin(log, self.new, self.partitions))
        entries = relocate(entries, positions, await log.end_offset(commands, Isolation.UNCOMMITTED))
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
        async with self.target.writer(self.new.transactional_id(partition)) as writer:
            for chunk in chunks(records):
                await writer.append(chunk, timeout=APPEND_SECONDS)
            await self.target.write_state(writer, partition, entries)


async def _append(sender: Producer | Writer, records: AsyncIterator[NewRecord]) -> int:
    """Append records in chunks, and return their number."""
    chunk: list[NewRecord] = []
    count = size = 0
    async for record in records:
        chunk.append(record)
        count += 1
        size += record_size(record.key, record.value, record.headers)
        if size >= _APPEND_BYTES:
            await sender.append(chunk, timeout=APPEND_SECONDS)
            chunk, size = [], 0
    await sender.append(chunk, timeout=APPEND_SECONDS)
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
            return next(
                (queue for queue in command.routing_keys() if queue != ALL_QUEUES), None
            ), value or b""
    return None, value or b""
