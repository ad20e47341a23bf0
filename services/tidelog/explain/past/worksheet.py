"""Turns the events of a period into its answer, in bounded memory.

A job is tallied in memory from its enqueue on. That is not possible for a job that arrives while the memory
is full, or that was enqueued before the period. The events of such jobs are *set aside* in a temporary file,
sorted by job, and are tallied at the end of their partition. Only the events of earlier releases need
anything from before the period (`old_data.py`).

The answer grows in that file too. Each table is stored in the order in which it is read, so no statement has
to sort, and none blocks the event loop for long.
"""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, Self

import msgspec

from tidelog.explain.past.answers import HistoryIncomplete, KeyUsage, PastJob, PastQuestion
from tidelog.explain.past.facts import ENQUEUED, EventFacts, facts_in, has_tags, read_tags
from tidelog.explain.past.tally import JobTally
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, queue_of
from tidelog_events.instants import SECOND, Instant, from_datetime, to_datetime
from tidelog_events.states import SUCCEEDED
from tidelog_events.transitions import Purged
from tidelog_events.usage import Usage

if TYPE_CHECKING:
    from tidelog.log.port import Record

MAX_JOBS_IN_MEMORY: Final = 50_000
_ROWS_PER_TURN: Final = 1_000
_NO_USAGE: Final = Usage()
_FORGETS_JOB: Final = (ENQUEUED, Purged.TYPE)
"""After these events, the id no longer means the same job."""

_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32000;
PRAGMA temp_store = FILE;
CREATE TABLE set_aside (job_id, sequence, is_enqueue, facts, PRIMARY KEY (job_id, sequence)) WITHOUT ROWID;
CREATE TABLE sought (job_id PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE jobs (enqueued_at, sequence, job_id, tally, PRIMARY KEY (enqueued_at, sequence, job_id))
    WITHOUT ROWID;
CREATE TABLE usage (
    queue, key, jobs, succeeded, failed, cancelled, attempts, failed_attempts, wait, longest_wait, work,
    PRIMARY KEY (queue, key)
) WITHOUT ROWID;
BEGIN;
"""
_SEEK: Final = """
INSERT OR IGNORE INTO sought SELECT :job_id
WHERE NOT EXISTS (SELECT 1 FROM set_aside WHERE job_id = :job_id AND sequence < :sequence AND is_enqueue)
"""
_ADD_USAGE: Final = """
INSERT INTO usage VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
ON CONFLICT (queue, key) DO UPDATE SET
    jobs = jobs + excluded.jobs,
    succeeded = succeeded + excluded.succeeded,
    failed = failed + excluded.failed,
    cancelled = cancelled + excluded.cancelled,
    attempts = attempts + excluded.attempts,
    failed_attempts = failed_attempts + excluded.failed_attempts,
    wait = wait + excluded.wait,
    longest_wait = max(longest_wait, excluded.longest_wait),
    work = work + excluded.work
"""

_pack: Final = msgspec.msgpack.Encoder().encode
_unpack_facts: Final = msgspec.msgpack.Decoder(EventFacts).decode
_unpack_tally: Final = msgspec.msgpack.Decoder(JobTally).decode


class Worksheet:
    """Takes the events of one partition after the other, and then has the answer. Use it in a `with` block.

    For each partition, call `add` until the period is over, `add_earlier` while `seeks_enqueues`, and then
    `end_partition`.

    Attributes:
        complete_since: set by the reader, if the log may have lost events of the period.
        has_jobs: whether the period has a job of the question's queue, even one that the answer lacks.
    """

    def __init__(self, question: PastQuestion) -> None:
        self.question = question
        self.complete_since: Instant | None = None
        self.has_jobs = False
        self._since = to_datetime(question.since)
        self._until = to_datetime(question.until)
        self._open: dict[JobId, JobTally] = {}
        """The jobs that may have further events. Only a success or a purge rules that out."""
        self._unknown_jobs = 0
        # A database without a name is a private file, which vanishes even if the process is killed.
        # A client may fill it on its own event loop, and then read it on that of its caller.
        self._file = sqlite3.connect("", isolation_level=None, check_same_thread=False)
        self._file.executescript(_SCHEMA)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    # Filling it

    def add(self, values: Iterable[bytes | None]) -> bool:
        """Take the values of the next records. Returns whether the period continues after them."""
        jobs, since, until = self._open, self._since, self._until
        finished: list[JobTally] = []
        set_aside: list[EventFacts] = []
        continues = True
        for event in map(facts_in, values):
            if event is None:
                continue
            if event.at >= until:
                continues = False
                break
            job = jobs.get(event.job_id)
            if job is not None and event.type in _FORGETS_JOB:
                finished.append(jobs.pop(event.job_id))
                job = None
            if job is None and event.type == ENQUEUED and len(jobs) < MAX_JOBS_IN_MEMORY:
                job = jobs[event.job_id] = JobTally(event.job_id, event.wire_name, event.sequence)
            if job is None:
                set_aside.append(event)
            elif event.state is not None:
                job.add(event, since)
                if event.state is SUCCEEDED:
                    finished.append(jobs.pop(event.job_id))
        self._set_aside(set_aside)
        self._seek_enqueues(set_aside)
        self._count(finished)
        return continues

    def _set_aside(self, events: Iterable[EventFacts]) -> None:
        rows = [
            (event.job_id, event.sequence, event.type == ENQUEUED, _pack(event))
            for event in events
            if event.state is not None and (event.ordinal is not None or event.due_time is not None)
        ]
        self._write("INSERT OR IGNORE INTO set_aside VALUES (?, ?, ?, ?)", rows)

    def _seek_enqueues(self, events: Iterable[EventFacts]) -> None:
        groups = self.question.tag_groups
        rows = [
            {"job_id": event.job_id, "sequence": event.sequence}
            for event in events
            if event.is_old and (not groups or has_tags(event.tags_after(), groups))
        ]
        self._write(_SEEK, rows)

    @property
    def seeks_enqueues(self) -> bool:
        """Whether the answer needs events from before those that it has."""
        return self._file.execute("SELECT 1 FROM sought LIMIT 1").fetchone() is not None

    def add_earlier(self, records: Sequence[Record]) -> list[JobId]:
        """Take records from before the period. Returns the jobs whose enqueue is among them.

        Pass those to `found` once all records between that enqueue and the period were added.
        """
        keys = {(record.key or b"").decode(errors="replace") for record in records}
        query = "SELECT job_id FROM sought WHERE job_id IN (SELECT value FROM json_each(?))"
        sought = {row[0].encode() for row in self._file.execute(query, [msgspec.json.encode(keys).decode()])}
        events = list(filter(None, (facts_in(record.value) for record in records if record.key in sought)))
        self._set_aside(events)
        return [event.job_id for event in events if event.type == ENQUEUED]

    def found(self, job_ids: Iterable[JobId]) -> None:
        """Stop seeking the enqueues of these jobs."""
        self._write("DELETE FROM sought WHERE job_id = ?", [(job_id,) for job_id in job_ids])

    async def end_partition(self) -> None:
        """Count the jobs that are left in memory, and those that were set aside."""
        while self._open:
            self._count([self._open.popitem()[1] for _ in range(min(len(self._open), _ROWS_PER_TURN))])
            await asyncio.sleep(0)
        job: JobTally | None = None
        async for rows in self._read("SELECT facts FROM set_aside ORDER BY job_id, sequence"):
            finished = []
            for (facts,) in rows:
                event = _unpack_facts(facts)
                if job is None or job.job_id != event.job_id or event.type == ENQUEUED:
                    if job is not None:
                        finished.append(job)
                    job = JobTally(event.job_id, event.wire_name, event.sequence)
                job.add(event, self._since)
            self._count(finished)
        self._count([] if job is None else [job])
        self._file.execute("DELETE FROM set_aside")
        self._file.execute("DELETE FROM sought")

    def _count(self, jobs: list[JobTally]) -> None:
        """Add jobs to the answer, if the question selects them."""
        question, key = self.question, self.question.concurrency_key
        jobs = [job for job in jobs if job.changed_at is not None and job.changed_at >= self._since]
        if question.queue is not None:
            jobs = [job for job in jobs if queue_of(job.job_id) == question.queue]
        self.has_jobs = self.has_jobs or bool(jobs)
        if question.tag_groups:
            jobs = [job for job in jobs if has_tags(job.tags, question.tag_groups)]
        self._unknown_jobs += sum(job.enqueued_at is None for job in jobs)
        if key is not None:
            jobs = [job for job in jobs if job.concurrency_key == key]
        if question.by_key:
            jobs = [job for job in jobs if job.enqueued_at is not None and job.usage != _NO_USAGE]
            self._write(_ADD_USAGE, list(map(_usage_row, jobs)))
        else:
            self._write("INSERT INTO jobs VALUES (?, ?, ?, ?)", [_job_row(job) for job in jobs])

    def add_usage(self, totals: Sequence[KeyUsage]) -> None:
        """Add totals of a part of the period that is not read into this worksheet."""
        self.has_jobs = self.has_jobs or bool(totals)
        self._write(_ADD_USAGE, [_row_of_totals(each) for each in totals])

    def drop_usage(self) -> None:
        """Forget all totals."""
        self._file.execute("DELETE FROM usage")

    async def add_sheet(self, part: Worksheet) -> None:
        """Add the totals and the gaps of a filled worksheet, whose period is later than those before it."""
        async for totals in part.usage():
            self.add_usage(totals)
        self.complete_since = part.complete_since or self.complete_since
        self._unknown_jobs += part._unknown_jobs

    def _write(self, statement: str, rows: Sequence[Any]) -> None:
        try:
            self._file.executemany(statement, rows)
        except sqlite3.OperationalError as error:
            raise TidelogError(
                f"The temporary file for the jobs of the period cannot be written: {error}. Name a folder "
                "with more space in TMPDIR, or choose a shorter period."
            ) from None

    # Reading it

    @property
    def gaps(self) -> HistoryIncomplete | None:
        """What the answer may lack. None if it is complete."""
        if self.complete_since is None and not self._unknown_jobs:
            return None
        return HistoryIncomplete(self.complete_since, self._unknown_jobs)

    async def jobs(self) -> AsyncIterator[list[PastJob]]:
        """The jobs in the order of their enqueues, in parts."""
        async for rows in self._read("SELECT tally FROM jobs ORDER BY enqueued_at, sequence, job_id"):
            yield [_past_job(_unpack_tally(tally)) for (tally,) in rows]

    async def usage(self) -> AsyncIterator[list[KeyUsage]]:
        """The totals, sorted by queue and key, in parts."""
        query = """
            SELECT queue, nullif(key, ''), jobs, succeeded, failed, cancelled, attempts,
                failed_attempts, wait / :second, longest_wait / :second, work / :second
            FROM usage ORDER BY queue, key
        """
        async for rows in self._read(query, second=float(SECOND)):
            yield [KeyUsage(*row) for row in rows]

    async def _read(self, query: str, **values: object) -> AsyncIterator[list[Any]]:
        cursor = self._file.execute(query, values)
        while rows := cursor.fetchmany(_ROWS_PER_TURN):
            yield rows
            await asyncio.sleep(0)


def _job_row(job: JobTally) -> tuple[object, ...]:
    enqueued_at = 0 if job.enqueued_at is None else job.enqueued_at.timestamp()
    return enqueued_at, job.sequence, job.job_id, _pack(job)


def _usage_row(job: JobTally) -> tuple[object, ...]:
    return (
        queue_of(job.job_id),
        job.concurrency_key or "",  # a primary key cannot be null
        job.usage.enqueued,
        job.usage.succeeded,
        job.usage.failed,
        job.usage.cancelled,
        job.usage.attempts,
        job.usage.failed_attempts,
        job.usage.wait,
        job.longest_wait,
        job.usage.work,
    )


def _row_of_totals(usage: KeyUsage) -> tuple[object, ...]:
    counts = usage.jobs, usage.succeeded, usage.failed, usage.cancelled, usage.attempts, usage.failed_attempts
    seconds = usage.wait_seconds, usage.longest_wait_seconds, usage.work_seconds
    return usage.queue, usage.concurrency_key or "", *counts, *(round(each * SECOND) for each in seconds)


def _past_job(job: JobTally) -> PastJob:
    assert job.state is not None  # noqa: S101  only jobs that have changed their state are counted
    assert job.changed_at is not None  # noqa: S101
    return PastJob(
        job_id=job.job_id,
        queue=queue_of(job.job_id),
        wire_name=job.wire_name,
        concurrency_key=job.concurrency_key,
        tags=read_tags(job.tags),
        enqueued_at=None if job.enqueued_at is None else from_datetime(job.enqueued_at),
        state=job.state,
        terminal_at=from_datetime(job.changed_at) if job.state.is_terminal else None,
        cause=job.cause,
        attempts=job.usage.attempts,
        failed_attempts=job.usage.failed_attempts,
        wait_seconds=job.usage.wait / SECOND,
        work_seconds=job.usage.work / SECOND,
    )
