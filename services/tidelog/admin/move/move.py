"""Moves an installation to another log, up to the moment from which the new one is valid.

The history is copied while engines run. Then they are paused, and the rest is copied: the last events, the
engines' state, the input that they have not read, and the offsets of observers. If anything fails before the
log is marked as moved, the engines continue on the old one, and the next attempt continues with the copy.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog.admin.move.copying import (
    MoveRefused,
    PartitionCopy,
    copy_input,
    create_for_copy,
    link_placer,
    records_of,
)
from tidelog.admin.move.target import CopyTarget, filled
from tidelog.core.changelog import InputPositions, positions_in, relocate
from tidelog.inspection.origin import current_origin
from tidelog.log.port import Isolation, LogError, TopicPartition
from tidelog.log.postgres.moving import Forwarded
from tidelog.log.scan import newest_values
from tidelog.util.clock import cancel_and_wait, gather

if TYPE_CHECKING:
    from tidelog.log.port import GroupDescription, Member
    from tidelog.log.postgres.moving import MovingLog

logger = logging.getLogger("tidelog.move")

PAUSE_SECONDS: Final = 10.0
"""If this process dies, engines on the old log continue after this time."""
_FEW_RECORDS: Final = 5_000
"""With at most this many events left to copy, the engines are paused."""
_MAX_PASSES: Final = 20
_ACCEPT_SECONDS: Final = 60.0
_ASSIGN_SECONDS: Final = 30.0
_OBSERVERS_SECONDS: Final = 5.0
_COMMIT_SECONDS: Final = 10.0


@dataclass(slots=True)
class MoveProgress:
    """The progress of a move: what it does now, and how many events are copied."""

    phase: str = "Copying events"
    copied: int = 0
    total: int = 0


async def move_log(
    source: MovingLog,
    target: CopyTarget,
    *,
    progress: Callable[[MoveProgress], None] = lambda _: None,
    pause_seconds: float = PAUSE_SECONDS,
) -> None:
    """Move an installation. Does nothing if it has moved to this target before.

    Afterwards, call `forward_commands`, which creates the last topic. Engines on the new log wait for it.

    Args:
        source: the old log.
        target: the new one. Its missing topics are created, except the one for replies.
        progress: called after each batch and at the start of each phase.
        pause_seconds: after a crash, engines on the old log continue after this time.

    Raises:
        TargetInUse: the new log is neither empty nor an unfinished copy of the old one.
        MoveRefused: the old log has lost events, or has moved elsewhere.
        LockLost: another move may have taken over.
        LogError: one of the logs failed.
        UnreadableState: a later release wrote the state.

    After an error or a cancellation, the engines continue on the old log.
    """
    moved_to = await source.moved_to(target.topics.state)
    if moved_to == target.log.address:
        return
    if moved_to is not None:
        raise MoveRefused(f"The log at {source.address} has already moved to {moved_to}.")
    await _Move(source, target, progress, pause_seconds).run()


class _Move:
    def __init__(
        self,
        source: MovingLog,
        target: CopyTarget,
        progress: Callable[[MoveProgress], None],
        pause_seconds: float,
    ) -> None:
        self._source = source
        self._guard = target
        self._target = target.log
        self._topics = target.topics
        self._report = progress
        self._progress = MoveProgress()
        self._pause_seconds = pause_seconds

    async def run(self) -> None:
        topics = self._topics
        partitions = await self._source.partitions(topics.commands)
        engines = [self._topics.transactional_id(partition) for partition in range(partitions)]
        events = [
            PartitionCopy(self._source, self._target, TopicPartition(self._topics.transitions, partition))
            for partition in range(partitions)
        ]
        letters = PartitionCopy(
            self._source, self._target, TopicPartition(self._topics.observer_dead_letters, 0)
        )
        await self._check([*events, letters])
        specs = topics.specs(partitions, await self._source.partitions(topics.replies))
        await create_for_copy(self._source, topics, self._target, topics, specs, self._guard.log_retention)
        for _ in range(_MAX_PASSES):
            if await self._copy([*events, letters]) <= _FEW_RECORDS:
                break
        async with self._observers() as observers:
            self._begin("Pausing the engines")
            await self._guard.lock.check()
            await self._source.pause(engines, seconds=self._pause_seconds)
            try:
                async with self._kept_paused(engines):
                    self._begin("Copying the last events")
                    await self._copy(events)
                    self._begin("Copying the positions of observers")
                    await self._copy_offsets(observers)
                    await self._copy([letters])  # after the offsets: each event is in one of them
                    self._begin("Copying the state")
                    # One after the other, because each is held in memory with all its payloads.
                    forwarded = {number: await self._copy_state(number) for number in range(partitions)}
                    await self._guard.check_unused()
                    self._begin("Switching to the new log")
                    await self._source.leave(
                        self._target.address,
                        [spec.name for spec in self._topics.specs()],
                        engines,
                        self._topics.commands,
                        forwarded,
                        seconds=_ACCEPT_SECONDS,
                        check=self._guard.lock.check,
                    )
            finally:
                await self._source.resume(engines)  # has no effect after the move

    def _begin(self, phase: str) -> None:
        self._progress.phase = phase
        self._report(self._progress)

    async def _check(self, copies: list[PartitionCopy]) -> None:
        """Raise unless the old log can move, and the new one has only what a move of it has copied."""
        source, guard, topics = self._source, self._guard, self._topics
        for tp in (copy.tp for copy in copies):
            if await source.start_offset(tp):
                raise MoveRefused(
                    f"The first records of {tp.topic}[{tp.partition}] were deleted from {source.address}, so"
                    " the others would get new offsets in Kafka."
                )
        positions = await guard.check_unused()
        begun = await filled(self._target, *topics.history)
        for copy in copies:
            if copy.tp in begun and not await copy.resume():
                raise guard.foreign(copy.tp.topic)
        for partition, position in positions.items():  # a move copies the events before the state
            if position.sequence and TopicPartition(topics.transitions, partition) not in begun:
                raise guard.foreign(topics.state)
        for tp in await filled(self._target, topics.commands, topics.links):
            unknown = {record.value async for record in records_of(self._target, tp)}
            async for record in records_of(source, tp):
                unknown.discard(record.value)
            if unknown:
                raise guard.foreign(tp.topic)

    async def _copy(self, copies: list[PartitionCopy]) -> int:
        """Copy partitions up to their present ends. Returns how many records there were."""
        ends = [await self._source.end_offset(copy.tp) for copy in copies]
        new = sum(ends) - sum(copy.end for copy in copies)
        self._progress.total = self._progress.copied + new

        def count(records: int) -> None:
            self._progress.copied += records
            self._report(self._progress)

        async with self._guard.producer() as producer:
            await gather(copy.copy_to(end, producer, count) for copy, end in zip(copies, ends, strict=True))
        return new

    async def _copy_state(self, partition: int) -> Forwarded:
        """Copy the state of a partition and its unread input. Returns how far the commands are copied.

        Each call appends that input again and lets the state point to it, so an earlier attempt does no harm.
        """
        source, target, topics = self._source, self._target, self._topics
        commands, links, _, state = (TopicPartition(name, partition) for name in topics.partitioned)
        entries = await newest_values(source, state, await source.end_offset(state))
        saved = positions_in(entries) or InputPositions(0, 0)
        async with self._guard.writer(topics.transactional_id(partition)) as writer:
            next_command, copied_to = await copy_input(source, target, writer, commands, saved.commands)
            place = await link_placer(target, commands, saved.commands, next_command)
            next_link, _ = await copy_input(source, target, writer, links, saved.links, place)
            origin = await current_origin(target, topics, await source.partitions(topics.commands))
            end = await target.end_offset(commands, Isolation.UNCOMMITTED)
            entries = relocate(entries, InputPositions(next_command, next_link, origin=origin), end)
            await self._guard.write_state(writer, partition, entries)
        return Forwarded(copied_to, end)

    @asynccontextmanager
    async def _kept_paused(self, engines: list[str]) -> AsyncIterator[None]:
        async def extend() -> None:
            while True:
                await asyncio.sleep(self._pause_seconds / 5)
                try:
                    await self._source.stay_paused(engines, seconds=self._pause_seconds)
                except LogError as error:  # the switch fails if the pause was over
                    logger.warning("Could not extend the pause of the engines: %s", error)

        extending = asyncio.create_task(extend(), name="tidelog move pause")
        try:
            yield
        finally:
            await cancel_and_wait(extending)

    # Observers

    @asynccontextmanager
    async def _observers(self) -> AsyncIterator[dict[tuple[str, str], Member]]:
        """Members of the observers' groups on the new log, by group and topic: only they can commit offsets.

        They join before the engines are paused, since that takes Kafka some seconds.
        """
        members: dict[tuple[str, str], Member] = {}
        try:
            for group in await self._groups():
                for topic in {tp.topic for tp in group.committed}:
                    members[group.name, topic] = await self._target.join(group.name, topic)
            for (name, topic), member in members.items():
                await self._wait_for_assignment(name, topic, member)
            yield members
        finally:
            await gather(member.close() for member in members.values())

    async def _wait_for_assignment(self, name: str, topic: str, member: Member) -> None:
        deadline = time.monotonic() + _ASSIGN_SECONDS
        while len(member.assignment) < await self._target.partitions(topic):
            if time.monotonic() > deadline:
                raise MoveRefused(
                    f"The consumer group {name} is in use at {self._target.address}. Stop it first."
                )
            await member.changed(timeout=1.0)

    async def _groups(self) -> list[GroupDescription]:
        return [group for group in await self._source.groups(f"{self._topics.prefix}-") if group.committed]

    async def _copy_offsets(self, members: dict[tuple[str, str], Member]) -> None:
        """Copy the committed offsets, after running observers had some time to read the last events."""
        ends = {
            tp: await self._source.end_offset(tp)
            for tp in (
                TopicPartition(self._topics.transitions, partition)
                for partition in range(await self._source.partitions(self._topics.transitions))
            )
        }
        deadline = time.monotonic() + _OBSERVERS_SECONDS
        groups = await self._groups()
        while time.monotonic() < deadline and any(
            offset < ends.get(tp, 0)
            for group in groups
            if group.members
            for tp, offset in group.committed.items()
        ):
            await asyncio.sleep(0.1)
            groups = await self._groups()
        for group in groups:
            for (name, topic), member in members.items():
                offsets = {tp.partition: at for tp, at in group.committed.items() if tp.topic == topic}
                if name == group.name and offsets:
                    await self._guard.lock.check()
                    await member.commit(offsets, timeout=_COMMIT_SECONDS)
