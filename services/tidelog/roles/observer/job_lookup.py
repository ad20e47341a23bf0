"""Finds the job of an event, for `ObserverContext.job`.

Only a job's first event has its payload. So when a handler first asks for a job, all jobs of the partition
are loaded from `state`, the engines' changelog. Jobs whose entries are ahead of the observer are rebuilt from
their events, in one search. From then on each event is applied to them. A job that the changelog no longer
has is rebuilt when it is asked for. `KnownJobs` bounds the memory of these jobs.
"""

import asyncio
import logging
import sqlite3
from collections.abc import Container, Iterable, MutableMapping
from contextlib import aclosing, closing
from copy import copy
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tidelog.core.changelog import decode_job
from tidelog.core.entries import POSITION_KEY, is_job_key
from tidelog.core.state.checkpoint import replay
from tidelog.inspection.state_reader import StateReader
from tidelog.log.port import Log, Record, TopicPartition
from tidelog.log.scan import scan
from tidelog.log.topics import Topics
from tidelog.roles.observer.known_jobs import KnownJobs
from tidelog_events.codec import Undecodable, UnknownVersion, decode_transition
from tidelog_events.identity import JobId, Sequence
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_events.transitions import Enqueued, JobEvent, Purged, Transition
from tidelog_events.wire import derive

logger = logging.getLogger("tidelog.observer")

_FIRST_WINDOW: Final = 1_000
_WINDOW_GROWTH: Final = 8
_RECALL_GROWTH: Final = 3


class _ChangelogRest(NamedTuple):
    """What remains to be done after the entries of jobs were read.

    Attributes:
        position: the engine's newest position entry, which names the events that the entries lack.
        ahead: the jobs whose entries are newer than the observer's last event.
    """

    position: bytes | None
    ahead: set[JobId]


class PartitionJobs:
    """The jobs of one partition, as the last applied event left them. They are loaded by the first `find`.

    With `wire_name`, it has only jobs of this type, and needs only their events and all purges. No event
    may then be applied during a `find`.
    """

    def __init__(self, log: Log, topics: Topics, partition: int, wire_name: str | None = None) -> None:
        self._wire_name = wire_name
        self._log = log
        self._reader = StateReader(log, topics, partition)
        self._jobs: KnownJobs | None = None
        self._loading: asyncio.Task[None] | None = None
        self._changed: set[JobId] = set()
        """Jobs that had events while the changelog was being read."""
        self._ended: JobId | None = None
        """The job that the last event ended. It is kept for the handler of that event."""
        self._sequence = Sequence(-1)
        self._offset = -1
        self._recalled_from: int | None = None
        """All jobs that were enqueued at this offset or later are known."""
        self._may_use_file = True

    def apply(self, event: Transition, offset: int) -> None:
        """Apply the next event of the partition."""
        self._sequence, self._offset = event.sequence, offset
        if not isinstance(event, (JobEvent, Purged)):
            return
        if self._jobs is None:
            if self._loading is not None:
                self._changed.add(event.job_id)
            return
        try:
            if self._ended is not None:
                del self._jobs[self._ended]
                self._ended = None
            if _apply(self._jobs, event) or isinstance(event, Purged):  # the events of a later job follow
                self._ended = event.job_id
        except sqlite3.Error as error:
            self._give_up_file(error)

    async def find(self, event: Transition, offset: int) -> JobRecord | None:
        """The job as an event left it.

        If the log has lost the job's first event, the result is a newer record or None.

        Raises:
            LogUnavailable: the log does not respond.
            UnreadableState, UnknownVersion: a later release wrote the changelog or an event.
        """
        if not isinstance(event, (JobEvent, Purged)):
            return None
        try:
            return await self._find(event, offset)
        except sqlite3.Error as error:
            self._give_up_file(error)
            return await self._find(event, offset)

    def _give_up_file(self, error: sqlite3.Error) -> None:
        """Forget the jobs, so that the next `find` loads them into memory."""
        if self._may_use_file:
            logger.warning(
                "The unfinished jobs of partition %d stay in memory, because a temporary file cannot take"
                " them: %s. Set TMPDIR to a writable folder with room for their payloads, and restart.",
                self._reader.state.partition,
                error,
            )
            if self._jobs is not None:
                self._jobs.close()
            self._may_use_file, self._jobs, self._ended, self._recalled_from = False, None, None, None

    async def _find(self, event: JobEvent | Purged, offset: int) -> JobRecord | None:
        while self._jobs is None:
            if self._loading is None or self._loading.done():
                self._loading = asyncio.create_task(self._keep_loaded())
            # It may take longer than the timeout of a handler. The next try then waits for the rest.
            await asyncio.shield(self._loading)
        jobs = self._jobs
        if self._wire_name is not None and event.job_id not in jobs:
            await self._recall(jobs, event, offset)
        record = jobs.get(event.job_id) if jobs is self._jobs else None  # the file may have failed
        if (
            record is not None
            and event.sequence == self._sequence  # else the handler has outlived its delivery
            and (record.sequence >= event.sequence or isinstance(event, Purged))
        ):
            return copy(record)
        return await rebuild_job(self._log, self._reader.transitions, event, offset)

    async def close(self) -> None:
        """Stop loading, and forget the jobs."""
        if self._loading is not None:
            self._loading.cancel()
            await asyncio.wait([self._loading])
        if self._jobs is not None:
            self._jobs.close()

    async def _recall(self, jobs: KnownJobs, event: JobEvent | Purged, offset: int) -> None:
        """Rebuild a job that the changelog no longer has, and all jobs that were enqueued after it.

        A sink that is behind asks for each of them. Every search is several times as long as the one before,
        so all of them together take linear time.
        """
        source = self._reader.transitions
        start = await self._log.start_offset(source)
        begin = offset if self._recalled_from is None else self._recalled_from
        while event.job_id not in jobs and begin > start:
            begin = max(start, offset - max(_FIRST_WINDOW, _RECALL_GROWTH * (offset - begin)))
            with closing(KnownJobs(may_use_file=self._may_use_file)) as found:
                async with aclosing(scan(self._log, source, offset, begin=begin)) as batches:
                    async for records, _ in batches:
                        for each in filter(None, map(_event_in, records)):
                            if (isinstance(each, Purged) or self._is_wanted(each)) and _apply(found, each):
                                del found[each.job_id]
                await _copy(found, jobs)
            self._recalled_from = begin
        self.apply(event, offset)

    def _is_wanted(self, job: JobRecord | JobEvent) -> bool:
        return self._wire_name in (None, job.wire_name)

    async def _keep_loaded(self) -> None:
        try:
            self._jobs = await self._load()
        except sqlite3.Error as error:  # between two tries of a handler, nobody awaits this task
            self._give_up_file(error)

    async def _load(self) -> KnownJobs:
        jobs = KnownJobs(may_use_file=self._may_use_file)
        try:
            await self._fill(jobs)
        except BaseException:
            jobs.close()
            raise
        return jobs

    async def _fill(self, jobs: KnownJobs) -> None:
        """Add the jobs as the last event left them, without those that were already final before it."""
        # Further events may be applied while this runs. Their jobs are dropped at the end.
        last = self._sequence
        end_of_events = self._offset + 1
        self._changed.clear()
        changelog = await self._add_entries(jobs, last)
        await self._apply_deferred_events(jobs, changelog.position, last)
        await _rebuild_jobs(self._log, self._reader.transitions, changelog.ahead, end_of_events, jobs)
        for job_id in self._changed:
            del jobs[job_id]

    async def _add_entries(self, jobs: KnownJobs, last: Sequence) -> _ChangelogRest:
        """Add the jobs that the changelog has. A later entry of a job replaces an earlier one."""
        ahead: set[JobId] = set()
        position: bytes | None = None
        async with aclosing(self._reader.entries()) as parts:
            async for entries in parts:
                for key, value in entries:
                    if key == POSITION_KEY:
                        position = value
                    if not is_job_key(key):
                        continue
                    del jobs[JobId(key)]
                    ahead.discard(JobId(key))
                    record = self._job_to_keep(value, last)
                    if record is None:
                        continue
                    jobs[record.job_id] = record
                    if record.sequence > last:
                        ahead.add(record.job_id)
                await asyncio.sleep(0)  # the loop also sends the group's heartbeats
        return _ChangelogRest(position, ahead)

    def _job_to_keep(self, entry: bytes | None, last: Sequence) -> JobRecord | None:
        """The job of an entry, if a handler may ask for it at the event `last` or later."""
        if entry is None:  # it was purged
            return None
        record = derive(JobRecord, decode_job(entry))
        if record.enqueue_sequence > last:  # its first event will create it
            return None
        if not self._is_wanted(record):
            return None
        if record.sequence < last and _is_final(record):
            return None
        return record

    async def _apply_deferred_events(self, jobs: KnownJobs, position: bytes | None, last: Sequence) -> None:
        """Apply the events up to `last` that the entries lack, because the engine writes entries later."""
        deferred = await self._reader.deferred_events(position, last)
        applied = replay(jobs, filter(self._is_wanted, deferred.events), JobRecord.created)
        for number, _ in enumerate(applied, 1):
            if number % _FIRST_WINDOW == 0:
                await asyncio.sleep(0)


async def _copy(source: KnownJobs, target: KnownJobs) -> None:
    for number, job_id in enumerate(source, 1):
        target[job_id] = source[job_id]
        if number % _FIRST_WINDOW == 0:
            await asyncio.sleep(0)


def _apply(jobs: KnownJobs, event: JobEvent | Purged) -> bool:
    """Apply an event to its job, unless the record is newer.

    Returns whether the job is known and finished: this event has purged it, or only its purge can follow.
    """
    record = jobs.get(event.job_id)
    if isinstance(event, Purged):
        return record is not None and record.sequence < event.sequence
    if isinstance(event, Enqueued) and (record is None or record.sequence < event.sequence):
        record = jobs[event.job_id] = JobRecord.created(event)
    elif record is not None and record.sequence < event.sequence:
        record.apply(event)
    return record is not None and record.sequence == event.sequence and _is_final(record)


def _is_final(record: JobRecord) -> bool:
    """Whether only the purge of the job can follow."""
    return record.state is JobState.SUCCEEDED or (
        record.state is JobState.CANCELLED and not record.is_revivable
    )


async def rebuild_job(log: Log, source: TopicPartition, event: Transition, offset: int) -> JobRecord | None:
    """Rebuild a job from its events, up to the one at `offset`. None if the log has lost the first one."""
    if not isinstance(event, (JobEvent, Purged)):
        return None
    jobs: dict[JobId, JobRecord] = {}
    await _rebuild_jobs(log, source, [event.job_id], offset + 1, jobs)
    return jobs.get(event.job_id)


async def _rebuild_jobs(
    log: Log,
    source: TopicPartition,
    job_ids: Iterable[JobId],
    end: int,
    jobs: MutableMapping[JobId, JobRecord],
) -> None:
    """Put jobs into `jobs` as they were before the offset `end`, if the log still has their first event.

    Reads backwards in growing windows, since most jobs do not take long.
    """
    later: dict[bytes | None, list[JobEvent]] = {job_id.encode(): [] for job_id in job_ids}
    """The events that were found so far of each job that is still wanted."""
    start = await log.start_offset(source)
    size = _FIRST_WINDOW
    while later and end > start:
        begin = max(start, end - size)
        window = await _search_window(log, source, range(begin, end), later, jobs)
        for number, (key, events) in enumerate(window.events.items(), 1):
            later[key][:0] = events
            if key in window.created:  # all events of this job are known now
                for event in later.pop(key):
                    jobs[window.created[key]].apply(event)
            if number % _FIRST_WINDOW == 0:
                await asyncio.sleep(0)
        del window  # its events would stay in memory during the next search
        end = begin
        size *= _WINDOW_GROWTH


@dataclass(slots=True)
class _EventWindow:
    """What a range of offsets has about some jobs, by the key of their records.

    Attributes:
        created: the jobs that were enqueued in it.
        events: the other events of each job. If its id was used again, only those of the newest job count.
    """

    created: dict[bytes | None, JobId] = field(default_factory=dict)
    events: dict[bytes | None, list[JobEvent]] = field(default_factory=dict)


async def _search_window(
    log: Log,
    source: TopicPartition,
    offsets: range,
    wanted: Container[bytes | None],
    jobs: MutableMapping[JobId, JobRecord],
) -> _EventWindow:
    """Collect the events with the `wanted` keys. A new job goes straight into `jobs`, with its payload."""
    window = _EventWindow()
    async with aclosing(scan(log, source, offsets.stop, begin=offsets.start)) as batches:
        async for records, _ in batches:
            for record in records:
                event = _event_in(record) if record.key in wanted else None
                if isinstance(event, Enqueued):
                    jobs[event.job_id] = JobRecord.created(event)
                    window.created[record.key] = event.job_id
                    window.events[record.key] = []
                elif isinstance(event, JobEvent):
                    window.events.setdefault(record.key, []).append(event)
            await asyncio.sleep(0)  # the loop also sends the group's heartbeats
    return window


def _event_in(record: Record) -> JobEvent | Purged | None:
    try:
        event = decode_transition(record.value)
    except Undecodable, UnknownVersion:
        return None  # it is reported when it is delivered itself
    return event if isinstance(event, (JobEvent, Purged)) else None
