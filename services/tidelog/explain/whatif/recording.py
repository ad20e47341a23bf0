"""What a queue did in a period, read from the log: arrivals, attempts and settings, but no payloads."""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeAlias

from tidelog.inspection.spans import of_queue, offsets_at, read_span, was_running
from tidelog.log.port import TopicPartition
from tidelog_events import transitions as events
from tidelog_events.bounds import MAX_PRIORITY
from tidelog_events.causes import is_dropped
from tidelog_events.commands import PauseKey, PauseQueue, QueueCommand, ResumeKey, ResumeQueue, SetKey
from tidelog_events.identity import ALL_QUEUES, JobId, Partition, QueueName, Sequence, partition_of
from tidelog_events.instants import Instant
from tidelog_events.jsontext import Json
from tidelog_events.parsing import parse_command
from tidelog_events.states import JobState
from tidelog_events.wire import to_wire
from tidelog_projections.read.queue_past import SETTING_COLUMNS

if TYPE_CHECKING:
    from tidelog.explain.whatif.question import Question
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_events.key_controls import KeyControls
    from tidelog_projections.tables.fold import QueueRow

Progress: TypeAlias = Callable[[str, int, int], None]
"""Takes the name of a phase, how much of it is done, and its total."""

RateChange: TypeAlias = events.RateLimitSet | events.KeyRateLimitSet
Setting: TypeAlias = QueueCommand | RateChange
"""A change of a rate stays an event, because only that says whether it has filled the buckets."""

_RECORDS_PER_ATTEMPT: Final = 40
"""Bounds how much is read of a partition that other queues or heartbeats fill."""


@dataclass(slots=True)
class Attempt:
    """An attempt. Durations are microseconds.

    Attributes:
        delay: from the arrival of the job, or the end of its previous attempt, to the due time.
        wait: from the due time to the start. None if it did not start.
        run: from the start to the end. None if it did not end.
    """

    delay: int
    wait: int | None = None
    run: int | None = None


@dataclass(slots=True)
class RecordedJob:
    """A job, as far as it matters to the claim order. Times are microseconds since 1970.

    Attributes:
        is_counted: False if it was not enqueued in the period. Its wait is then not measured, and it takes
            the next free slot.
        since: its arrival, or when its last attempt started or ended.
        due: the due time of its next attempt. None while it runs.
    """

    arrival: int
    since: int
    due: int | None
    priority: int = MAX_PRIORITY
    key: str | None = None
    order_key: str | None = None
    deadline: Instant | None = None
    is_counted: bool = False
    is_paused: bool = False
    cancelled_at: int | None = None
    missed_deadline: bool = False
    attempts: list[Attempt] = field(default_factory=list)


@dataclass(slots=True)
class Recording:
    """A period of a queue.

    Attributes:
        settings: the changes that pause or limit the queue or its keys, in order, each with its time.
        first: the sequence and time of the queue's first event.
        slots: the total slots of the workers that served the queue at its busiest.
        guesses_slots: whether that number is unknown. `slots` is then today's number, or at least `peak`.
        peak: the most jobs that ran at once, which was at `peak_at`.
        is_cut: whether `until` is earlier than was asked, because the period has too many events.
        lacks_start: whether `since` is later than was asked, because the log has deleted older events.
    """

    queue: QueueName
    since: Instant
    until: Instant
    settings: list[tuple[int, Setting]] = field(default_factory=list)
    jobs: list[RecordedJob] = field(default_factory=list)
    first: tuple[Sequence, Instant] | None = None
    slots: int = 0
    guesses_slots: bool = False
    peak: int = 0
    peak_at: int = 0
    is_cut: bool = False
    lacks_start: bool = False


class _UniqueKeys:
    """The jobs with each unique key that were enqueued in the period, and have not ended."""

    def __init__(self) -> None:
        self._keys: dict[JobId, str] = {}
        self._holders: dict[str, list[JobId]] = {}

    def add(self, job_id: JobId, key: str) -> None:
        self._keys[job_id] = key
        self._holders.setdefault(key, []).append(job_id)

    def holds_back(self, job_id: JobId) -> bool:
        """Whether an older job with its key has not ended."""
        return job_id in self._keys and self._holders[self._keys[job_id]][0] != job_id

    def remove(self, job_id: JobId) -> JobId | None:
        """Note the end of a job. Returns the job that has waited only for this one."""
        if job_id not in self._keys:
            return None
        was_first = not self.holds_back(job_id)
        key = self._keys.pop(job_id)
        holders = self._holders[key]
        holders.remove(job_id)
        if not holders:
            del self._holders[key]
        return holders[0] if holders and was_first else None


class Recorder:
    """Folds the events of a queue into a recording.

    Attributes:
        size: the number of jobs and later attempts, which bounds the memory and the work.
    """

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._open: dict[JobId, RecordedJob] = {}
        self._extra: dict[JobId, int] = {}
        """The leased extra jobs, each with its `since` from before the lease."""
        self._gated: set[JobId] = set()
        """The open jobs that wait for parents, members or a signal. They arrive when they are released."""
        self._unique = _UniqueKeys()
        self._running = 0
        self.size = 0

    def add(self, event: events.Transition) -> None:
        """Take the next event."""
        if self._recording.first is None:
            self._recording.first = event.sequence, event.at
        if isinstance(event, RateChange):
            self._recording.settings.append((event.at, event))
            self.size += 1
        elif isinstance(event, events.QueueEvent) and event.AUDIT is not None:
            command = _setting(event.queue, event.AUDIT.action, to_wire(event))
            self._recording.settings.append((event.at, command))
            self.size += 1
        elif isinstance(event, events.KeyEvent):
            self._recording.settings.append((event.at, _key_setting(event)))
            self.size += 1
        elif isinstance(event, events.Enqueued):
            self._enqueued(event)
        elif isinstance(event, events.JobEvent):
            job = self._open.get(event.job_id) or self._earlier_job(event)
            if job is not None:
                self._changed(job, event)
            if event.state.is_terminal and (next_id := self._unique.remove(event.job_id)) is not None:
                self._release(next_id, event.at)

    def finish(self) -> None:
        """Add the attempts that still wait at the end of the period."""
        for job_id, job in self._open.items():
            if job.due is not None and self._may_start(job_id, job):
                job.attempts.append(Attempt(job.due - job.since))
        jobs = (job for job in self._recording.jobs if job.attempts)
        self._recording.jobs = sorted(jobs, key=lambda job: job.arrival)

    def _may_start(self, job_id: JobId, job: RecordedJob) -> bool:
        return not (job.is_paused or job_id in self._gated or self._unique.holds_back(job_id))

    def _release(self, job_id: JobId, at: Instant) -> None:
        """A job arrives when the older jobs with its unique key have ended."""
        job = self._open.get(job_id)
        if job is not None and not job.attempts:
            job.arrival = job.since = int(at)

    def _begin(self, job_id: JobId, job: RecordedJob) -> RecordedJob:
        self._open[job_id] = job
        self._recording.jobs.append(job)
        self.size += 1
        return job

    def _enqueued(self, event: events.Enqueued) -> None:
        if event.state.is_terminal:
            return
        key = event.concurrency_key and sys.intern(event.concurrency_key)
        at = int(event.at)
        job = RecordedJob(at, at, int(event.due_time), event.priority, key, event.order_key, event.deadline)
        self._begin(event.job_id, job).is_counted = True
        if event.unique_key is not None:
            self._unique.add(event.job_id, event.unique_key)
        if event.state is JobState.AWAITING_PARENT and event.order_key is None:
            self._gated.add(event.job_id)

    def _earlier_job(self, event: events.JobEvent) -> RecordedJob | None:
        """A job without an enqueue that starts now, or that was running at the start of the period."""
        if isinstance(event, events.Leased):
            return self._begin(event.job_id, RecordedJob(event.at, event.at, event.at))
        if was_running(event):
            since = self._recording.since
            self._running += 1
            return self._begin(event.job_id, RecordedJob(since, since, None, attempts=[Attempt(0, 0)]))
        return None

    def _changed(self, job: RecordedJob, event: events.JobEvent) -> None:
        at = int(event.at)
        if type(event) in {events.JobPaused, events.JobResumed}:
            job.is_paused = isinstance(event, events.JobPaused)
            job.due = job.due and max(job.due, at)
        elif isinstance(event, events.Leased) and job.due is not None:
            self.size += bool(job.attempts)
            job.attempts.append(Attempt(job.due - job.since, at - max(job.due, job.since)))
            if event.extra:
                self._extra[event.job_id] = job.since
            job.since, job.due = at, None
            if event.extra:
                return
            self._running += 1
            if self._running >= self._recording.peak:
                self._recording.peak, self._recording.peak_at = self._running, at
        elif event.state is JobState.LEASED:
            return
        elif job.due is None:
            self._end_attempt(job, event)
            if event.state.is_terminal or not job.is_counted:
                del self._open[event.job_id]
        elif event.state.is_terminal:
            if self._may_start(event.job_id, job):
                job.attempts.append(Attempt(job.due - job.since))
                job.cancelled_at, job.missed_deadline = at, is_dropped(event)
            self._gated.discard(event.job_id)
            del self._open[event.job_id]
        elif isinstance(event, events.Released) and event.job_id in self._gated:
            self._gated.remove(event.job_id)
            job.arrival, job.since, job.due = at, at, int(event.due_time)
        elif isinstance(event, events.Rescheduled | events.JobSignalled) and event.due_time is not None:
            job.due = max(int(event.due_time), at)
        elif isinstance(event, events.CancelRequested) and event.undo:
            job.deadline = None

    def _end_attempt(self, job: RecordedJob, event: events.JobEvent) -> None:
        at, attempt = int(event.at), job.attempts[-1]
        since = self._extra.pop(event.job_id, None)
        if since is None:
            self._running -= 1
        elif isinstance(event, events.Returned) and event.unstarted:  # its wait continues
            job.attempts.pop()
            job.since, job.due = since, since + attempt.delay
            return
        else:  # it has waited for a slot of its claim, and taken none of its own
            started_at = int(getattr(event, "started_at", None) or job.since)
            attempt.wait = (attempt.wait or 0) + started_at - job.since
            job.since = started_at
        attempt.run = at - job.since
        job.since, job.due = at, int(getattr(event, "due_time", None) or at)


def _setting(queue: QueueName, action: str, fields: Mapping[str, Json]) -> QueueCommand:
    """The command for a change of a queue. A timed pause needs no duration, since its end is an event."""
    given = {name: fields[name] for name in ("limit", "window_seconds", "burst", "fair") if name in fields}
    command = parse_command({"type": action, "queue": queue, **given})
    if not isinstance(command, QueueCommand):
        raise TypeError(f"a recorded setting is not valid: {command}")
    return command


def _key_setting(event: events.KeyEvent) -> QueueCommand:
    """As `_setting`, for a change of a key."""
    if isinstance(event, events.KeySet):
        return _set_key(event)
    return _pause_command(PauseKey if isinstance(event, events.KeyPaused) else ResumeKey, event)


def _set_key(own: events.KeySet | KeyControls) -> SetKey:
    key = own.concurrency_key
    return SetKey(queue=own.queue, concurrency_key=key, limit=own.limit, rate=own.rate, weight=own.weight)


def _pause_command(cls: type[PauseKey | ResumeKey], about: events.KeyEvent | KeyControls) -> QueueCommand:
    partition = Partition(0) if about.queue == ALL_QUEUES else None  # a simulation has only one
    return cls(queue=about.queue, concurrency_key=about.concurrency_key, partition=partition)


def initial_key_settings(since: Instant, keys: Iterable[KeyControls]) -> Iterator[tuple[int, QueueCommand]]:
    """The commands that give keys these controls."""
    for controls in keys:
        if controls.queue != ALL_QUEUES:
            yield since, _set_key(controls)
        if controls.paused:
            yield since, _pause_command(PauseKey, controls)


def initial_settings(since: Instant, row: QueueRow) -> list[tuple[int, QueueCommand]]:
    """The commands that give a queue the settings of a row."""
    settings = {**SETTING_COLUMNS, (PauseQueue if row.paused else ResumeQueue).TYPE: {}}
    return [
        (since, _setting(row.queue, action, {name: getattr(row, column) for column, name in columns.items()}))
        for action, columns in settings.items()
    ]


async def record(
    log: Log, topics: Topics, question: Question, max_attempts: int, progress: Progress
) -> Recording:
    """Read the period of a question, or as much of its start as has `max_attempts`. Raises as `scan`."""
    queue = question.queue
    partition = partition_of(queue, await log.partitions(topics.transitions))
    source = TopicPartition(topics.transitions, partition)
    offsets = range(*await offsets_at(log, source, (question.since, question.until)))
    recording = Recording(queue, question.since, question.until)
    if 0 < await log.start_offset(source) >= offsets.start:
        recording.since, recording.lacks_start = question.until, True
    recorder, max_records = Recorder(recording), max_attempts * _RECORDS_PER_ATTEMPT
    span = read_span(log, source, offsets, of_queue(queue), max_records)
    async with aclosing(span) as parts:
        async for part in parts:
            progress("Reading the log", part.first.offset - offsets.start, len(offsets))
            recording.since = min(recording.since, part.first.at)
            if part.records == max_records:
                recording.until, recording.is_cut = part.first.at, True
                break
            for event in part.events:
                if recorder.size >= max_attempts:
                    recording.until, recording.is_cut = event.at, True
                    break
                recorder.add(event)
            if recording.is_cut:
                break
    recorder.finish()
    return recording
