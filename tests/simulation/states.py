"""Compares the state in an engine with the ledger's fold of the log, a restored state and the projection."""

from collections import Counter
from operator import attrgetter

from msgspec.structs import astuple
from tests.core.futures import copy_of, first_difference
from tests.core.log_checker import fields_of
from tests.core.stored import delayed_events
from tests.simulation.machine import replaced
from tests.simulation.roster import differences_of_roster

from tidelog.core.changelog import decode_job, restore
from tidelog.core.entries import AS_BUCKETS, POSITION_KEY, _Bucket, is_job_key
from tidelog.core.state.cold import ColdJob
from tidelog.core.state.entities import PURGED_JOBS, Job, id_digest
from tidelog.core.state.journal import Journal
from tidelog_events.record import RECORD_FIELDS
from tidelog_events.schedule_record import ScheduleRecord
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.wire import decode, derive, encode
from tidelog_projections.tables.fold import Changes, JobChange


def _find(state, job_id):
    """A job in memory or in the store, or when it was purged. Unlike `load`, this changes nothing."""
    jobs = state.jobs
    if job_id in jobs or job_id in jobs.changed:
        return jobs.peek(jobs[job_id]) if job_id in jobs else None
    return jobs.purged.purged_at.get(id_digest(job_id)) or jobs.archive.find(job_id)


def _differences(subject, found, expected):
    for name in sorted(found.keys() | expected.keys()):
        if found.get(name) != expected.get(name):
            yield f"{subject}: {name} is {found.get(name)!r}, not {expected.get(name)!r}"


def _fields(record):
    return dict(zip(RECORD_FIELDS, fields_of(record), strict=True))


def _in_engine(job):
    journal = job.journal or Journal()
    return _fields(job) | {
        "ordinal": job.ordinal,
        "lease": (job.lease, job.lease_command_id, job.extra),
        "unstarted": job.unstarted,
        "purge_requested": (job.purge_requested, job.keep_key),
        "members": job.joined,
        "steps": [(name, step.kind, step.value) for name, step in journal.steps.items()],
        "waits": (journal.cursor, journal.waits, journal.timeouts, journal.sleeps),
        "calls": (job.open_calls(), journal.steps_at_requeue, set(journal.stopping)),
    }


def _in_log(job):
    return _fields(job.record) | {
        "ordinal": job.ordinal,
        "lease": (job.lease, job.claim, job.extra) if job.record.state is JobState.LEASED else (None,) * 3,
        "unstarted": job.unstarted,
        "purge_requested": (job.purge_requested, job.keep_key),
        "members": len(job.members),
        "steps": [(step.name, step.kind, step.value) for step in job.steps.steps],
        "waits": (job.steps.cursor, job.steps.waits, job.steps.timeouts, job.steps.sleeps),
        "calls": (job.steps.open_calls, job.steps.steps_at_requeue, set(job.steps.stopping)),
    }


def differences_from_log(state, fold):
    """Find what a state lacks, and what it has too much. It must have no decisions that are not committed."""
    logged, where = fold.checker.jobs, f"partition {state.partition}"
    if state.sequence != fold.checker.sequence:
        yield f"{where} continues at event {state.sequence}, not at {fold.checker.sequence}"
    for job_id in sorted({*logged, *fold.purged, *state.jobs}):
        job, purged_at = _find(state, job_id), fold.purged.get(job_id)
        if job_id not in logged:
            if isinstance(job, Job):
                yield f"{job_id} is back after its purge"
            elif purged_at and purged_at + state.retention.remember > state.now and job != purged_at:
                yield f"the id {job_id} is free, although its job was purged a short time ago"
        elif not isinstance(job, Job) or not (job.state.is_terminal or job_id in state.jobs):
            yield f"{job_id} is missing"
        else:
            yield from _differences(job_id, _in_engine(job), _in_log(logged[job_id]))
    records = [job.record for job in logged.values()]
    failed = Counter((job.queue, job.state) for job in records if job.state in REQUEUEABLE_STATES)
    yield from _differences(f"{where}, failed jobs", +state.failed, failed)
    # Pending enqueues and remote dependents have no events.
    tables = [table for table in state.tables if table is not state.jobs and table.prefix != PURGED_JOBS]
    found = {f"{table.prefix}{key}": encode(entity) for table in tables for key, entity in table.items()}
    entries = {
        key: bytes(decode(_Bucket, value).entry) if key[:2] in AS_BUCKETS else value
        for key, value in fold.entries.items()
        if not (is_job_key(key) or key == POSITION_KEY or key.startswith(PURGED_JOBS))
    }
    for table in tables:  # a full token bucket is dropped without an event, and waits for the next commit
        for key in table.changed.keys() - table.keys():
            entries.pop(f"{table.prefix}{key}", None)
    yield from _differences(where, found, entries)
    yield from differences_of_roster(state, fold.events)


def has_uncommitted_fields(state, fold):
    """Whether a state has changed a field of a job that takes no event, and the log lacks that."""
    fields = attrgetter("kept_for", "failure", "wait_ends")

    def logged(job):
        entry = fold.entries.get(job.job_id)  # that of a new job is written later
        return (None, None, None) if entry is None else fields(decode_job(entry))

    return any(fields(job) != logged(job) for job in state.jobs.values() if isinstance(job, Job))


def restored_from_log(state, fold):
    """What an engine without a store would restore, if it took over the partition of a state now."""
    events = delayed_events(fold.entries.get(POSITION_KEY), fold.events)
    return restore(
        fold.entries.items(), state.partition, state.partitions, state.retention, events=events
    ).state


def differences_in_future(restored, living, fold):
    """Drive copies of two states forward. Both must have decided just what the log has."""
    if (difference := first_difference(_copy(restored, fold), _copy(living, fold))) is not None:
        yield f"partition {living.partition} after event {living.last_sequence}: {difference}"


def _copy(state, fold):
    """A copy that has the jobs of the archive in memory, and their timers. The store may be closed."""
    if state.jobs.archive is None:
        return state  # it is from `restored_from_log`
    with replaced(state.jobs, archive=None):
        copy = copy_of(state)
    for job_id in fold.checker.jobs:
        if isinstance(copy.jobs.get(job_id), ColdJob | None):
            copy.jobs[job_id] = decode_job(fold.entries[job_id])
        if (until := copy.retained.retained_until(copy.jobs[job_id])) is not None:
            copy.retained.add_timer(copy.jobs[job_id], until)
    return copy


class Projection:
    """The rows that the projector computes for one partition, without Postgres."""

    def __init__(self):
        self._jobs, self._queues, self._schedules = {}, {}, {}
        self._counts = Counter()
        self._applied = 0

    def apply(self, events):
        """Fold the new ones of all events as a batch, starting with the rows that the last one has left."""
        events, self._applied = events[self._applied :], len(events)
        named = {event.job_id for event in events if hasattr(event, "job_id")}
        rows = {job_id: row for job_id, row in self._jobs.items() if job_id in named}
        jobs = {job_id: JobChange(row.record, failure=row.failure) for job_id, row in rows.items()}
        changes = Changes(jobs, self._queues, schedules=self._schedules)
        for event in events:
            changes.add(event)
        changes.count()
        self._counts.update(changes.counts)
        self._queues = changes.queues
        self._jobs = {job_id: row for job_id, row in (self._jobs | jobs).items() if row.record is not None}
        schedules = self._schedules | {key: row.record for key, row in changes.schedules.changes.items()}
        self._schedules = {key: record for key, record in schedules.items() if record is not None}

    def differences_from(self, state, job_ids):
        """Find rows that differ from a state, which has these jobs."""
        jobs = {job_id: _find(state, job_id) for job_id in job_ids}
        for job_id in sorted(jobs.keys() | self._jobs.keys()):
            row = _fields(self._jobs[job_id].record) if job_id in self._jobs else {}
            yield from _differences(job_id, row, _fields(jobs[job_id]) if job_id in jobs else {})
        counts = Counter((job.wire_name, job.queue, job.state) for job in jobs.values())
        yield from _differences("job_counts", {key: n for key, n in self._counts.items() if n}, counts)
        rows = {key: astuple(record) for key, record in self._schedules.items()}
        records = {key: astuple(derive(ScheduleRecord, entry)) for key, entry in state.schedules.items()}
        yield from _differences("schedules", rows, records)
        rows = {
            queue: values
            for queue, row in self._queues.items()
            if any(values := _settings(row, row.concurrency_limit, row.rate_limit, row.key_rate_limit))
        }
        settings = {
            queue: _settings(one, one.limit, one.rate and one.rate.limit, one.key_rate and one.key_rate.limit)
            for queue, one in state.settings.items()
        }
        yield from _differences("queues", rows, settings)


def _settings(queue, *limits):
    return queue.paused, queue.paused_at, queue.paused_until, queue.key_limit, queue.fair, *limits
