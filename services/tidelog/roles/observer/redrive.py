"""Redrives dead letters: delivers them again on request, with the same retries as new events.

The process that owns the partition of the dead letters redrives them. It commits an offset when all letters
before it are resolved: delivered, or written again as a new letter after the request. It also appends that
offset to the topic of the letters, where it does not expire.
"""

import asyncio
import logging
from contextlib import aclosing
from typing import Final

from tidelog.log.port import LogUnavailable, Member, OffsetOutOfRange, OutcomeUnknown, Record, TopicPartition
from tidelog.log.scan import scan
from tidelog.log.topics import TopicWatch, letters_partition
from tidelog.observer.bookmarks import followed_topic
from tidelog.observer.dead_letters import DeadLetter, RedriveProgress, RedriveRequest
from tidelog.roles.observer.delivery import Deliveries
from tidelog.roles.observer.job_lookup import rebuild_job
from tidelog.util.clock import Backoff
from tidelog_events.codec import Undecodable, UnknownVersion, decode_transition

_logger: Final = logging.getLogger("tidelog.observer")

_READ_RECORDS: Final = 200
_COMMIT_SECONDS: Final = 10.0


class Redriver:
    """Carries out the redrive requests of one observer.

    Args:
        read_seconds: the longest wait for requests.
    """

    def __init__(self, deliveries: Deliveries, *, read_seconds: float) -> None:
        self._deliveries = deliveries
        self._log = deliveries.log
        self._observer_id = deliveries.definition.observer_id
        self._letters = letters_partition(deliveries.topics)
        self._read_seconds = read_seconds
        self._backoff = Backoff()
        self._notes: dict[int, str] = {}

    async def run(self, stop: asyncio.Event) -> None:
        """Carry out requests until `stop` is set. Retries while the log is unavailable."""
        group = self._deliveries.topics.redrive_group(self._observer_id)
        while not stop.is_set():
            try:
                member = await self._log.join(group, self._letters.topic)
                try:
                    while not stop.is_set():
                        if self._is_owner(member):
                            await self._read_requests(member, stop)
                        await member.changed(timeout=self._read_seconds)
                finally:
                    await member.close()
            except (LogUnavailable, OffsetOutOfRange, OutcomeUnknown) as error:
                self._deliveries.counters.retries += 1
                _logger.log(
                    self._backoff.log_level,
                    "Observer %s cannot read its dead letters; retrying in %.1f s: %s",
                    self._observer_id,
                    self._backoff.seconds,
                    error,
                )
                await self._backoff.pause(stop)

    def _is_owner(self, member: Member) -> bool:
        return self._letters.partition in member.assignment

    async def _read_requests(self, member: Member, stop: asyncio.Event) -> None:
        """Read from the first open letter on, as long as this process owns the partition."""
        watch = TopicWatch(self._log, await self._log.topic_ids([self._letters.topic]))
        await self._note_topic(member)
        position = max(await self._log.start_offset(self._letters), await self._restore_position(member))
        reader = await self._log.reader({self._letters: position})
        try:
            while not stop.is_set() and self._is_owner(member):
                records = await reader.read(max_records=_READ_RECORDS, timeout=self._read_seconds)
                await watch.check(is_idle=not records)
                self._backoff.reset()
                for record in records:
                    request = RedriveRequest.read(record)
                    if (
                        request is not None
                        and request.observer_id == self._observer_id
                        and position <= request.through < record.offset
                    ):
                        position = await self._redrive(member, position, request, stop)
                        if position <= request.through:
                            return
                await member.changed(timeout=0)
        finally:
            await reader.close()

    async def _note_topic(self, member: Member) -> None:
        """Store the id of the topic that the observer follows, if none is stored. See `followed_topic`."""
        known, present = await followed_topic(self._log, self._deliveries.topics, self._observer_id)
        partition = self._letters.partition
        if followed := known or present:
            self._notes = {partition: followed}
        if present and not known:
            offsets = {partition: await member.committed(partition) or 0}
            await member.commit(offsets, timeout=_COMMIT_SECONDS, notes=self._notes)

    async def _restore_position(self, member: Member) -> int:
        """Return the group's offset or the progress stored with the dead letters, whichever is later.

        If the two differ, both are set to the result.
        """
        committed = await member.committed(self._letters.partition) or 0
        recorded = 0
        end = await self._log.end_offset(self._letters)
        async with aclosing(scan(self._log, self._letters, end, begin=committed)) as batches:
            async for records, _ in batches:
                for progress in map(RedriveProgress.read, records):
                    if progress is not None and progress.observer_id == self._observer_id:
                        recorded = max(recorded, progress.position)
        if recorded != committed:
            await self._commit(member, max(recorded, committed))
        return max(recorded, committed)

    async def _redrive(
        self, member: Member, position: int, request: RedriveRequest, stop: asyncio.Event
    ) -> int:
        """Deliver the letters from `position` to the last one of the request. Returns the next position."""
        _logger.info(
            "Observer %s redrives its dead letters up to offset %d. Requested by %s.",
            request.observer_id,
            request.through,
            request.actor,
        )
        seen: set[tuple[int, int]] = set()
        end = request.through + 1
        async with aclosing(scan(self._log, self._letters, end, begin=position)) as batches:
            async for records, _ in batches:
                for record in records:
                    letter = DeadLetter.read(record)
                    if letter is None or letter.observer_id != request.observer_id or letter.identity in seen:
                        continue
                    if not self._is_owner(member) or not await self._deliver(letter, record, stop):
                        return position
                    seen.add(letter.identity)
                    position = record.offset + 1
                    await self._commit(member, position)
        if position != end:
            await self._commit(member, end)
        return end

    async def _commit(self, member: Member, position: int) -> None:
        await member.commit({self._letters.partition: position}, timeout=_COMMIT_SECONDS, notes=self._notes)
        await self._deliveries.append(RedriveProgress(self._observer_id, position).record(self._letters))

    async def _deliver(self, letter: DeadLetter, record: Record, stop: asyncio.Event) -> bool:
        """Whether the letter is resolved. False if a stop came first."""
        source = TopicPartition(self._deliveries.topics.transitions, letter.partition)
        # The event's own record, so that a new letter names the event and not this letter.
        original = Record(*source, letter.offset, record.key, letter.value)
        redrives = letter.redrives + 1
        try:
            event = decode_transition(letter.value)
        except (Undecodable, UnknownVersion) as error:
            return await self._deliveries.reject(original, str(error), stop, redrives=redrives)
        if event is None:
            reason = "this release does not know its type"
            return await self._deliveries.reject(original, reason, stop, redrives=redrives)
        return await self._deliveries.deliver(
            event,
            original,
            stop,
            find_job=lambda: rebuild_job(self._log, source, event, letter.offset),
            redrives=redrives,
        )
