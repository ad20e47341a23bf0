"""Puts, pauses, removes and triggers schedules, and handles their ticks (docs/how-to/schedules.md).

One decision handles all ticks that a schedule has missed. This is fast after any outage, because missed ticks
are counted without computing each one.
"""

from collections.abc import Iterator
from hashlib import blake2b
from itertools import chain, count
from typing import Final, TypeAlias

from msgspec import UNSET
from msgspec.structs import replace

from tidelog.core.decision import Decision, Rules
from tidelog.core.job_types import warn_if_exposed
from tidelog.core.rules.dependencies import has_line
from tidelog.core.state.partition import NO_LIMIT, PartitionState
from tidelog.core.state.schedule_index import ScheduleEntry, trigger_job_id
from tidelog_events.bounds import MAX_LISTED_SKIPS
from tidelog_events.causes import DEADLINE_PASSED
from tidelog_events.commands import (
    PauseSchedule,
    PutSchedule,
    RemoveSchedule,
    ResumeSchedule,
    TriggerSchedule,
)
from tidelog_events.cron import Cron, NotACron, UnknownZone, read_cron
from tidelog_events.identity import CommandId, JobId, ScheduleId, is_key, queue_of
from tidelog_events.instants import SECOND, Instant, format_basic, later
from tidelog_events.parsing import invalid
from tidelog_events.replies import Result, TriggerReply
from tidelog_events.retry import stored_retry
from tidelog_events.specs import ScheduleSpec
from tidelog_events.states import CatchUp, DependencyMode, JobState
from tidelog_events.transitions import (
    Enqueued,
    SchedulePaused,
    SchedulePut,
    ScheduleRecomputed,
    ScheduleRemoved,
    ScheduleResumed,
    ScheduleTicked,
    ScheduleTriggered,
)
from tidelog_events.wire import derive

_MISSED_AFTER: Final = 60 * SECOND
"""A tick that is handled later than this is missed."""
_MAX_TICKS_IN_TIME: Final = _MISSED_AFTER // SECOND + 1
"""How many ticks of a schedule can be due and not missed."""
_WEIGHT_BYTES: Final = 1_024
"""Towards the limit of a decision, a schedule and each job that it creates count as one, plus one for each
kilobyte of payload and tags."""
_BYTES_PER_CHAR: Final = 4
"""The largest size of a character in a tag, except for control characters."""


def put_schedule(decision: Decision, command: PutSchedule) -> None:
    """Create or change a schedule. The due ticks of the old definition are handled first.

    An unchanged definition writes nothing, because workers put their schedules at every start.
    """
    existing = decision.state.schedules.get(command.schedule_id)
    former_owner = None if existing is None else existing.application
    retry, is_pinned = stored_retry(command.retry)
    command = replace(command, retry=retry)
    is_same = existing is not None and _is_same(existing, command)
    if existing is None or is_same:
        decision.state.schedule_index.confirmed.add(command.schedule_id)
    else:
        decision.state.schedule_index.confirmed.discard(command.schedule_id)
    if existing is not None and existing.error is None and is_same:
        _note_put(decision.state, command, former_owner, is_pinned=is_pinned)
        decision.reply(command, Result.OK)
        return
    cron = read_cron(command.cron, command.time_zone, decision.state.schedule_index.zones)
    next_due = cron.next_after(decision.now)
    if next_due is None:  # daylight saving skips that time on all dates of the expression
        message = f"never fires in {command.time_zone}"
        decision.reply_invalid(invalid(command, "cron", message))
        return
    _tick_if_due(decision, command.schedule_id)
    decision.emit(
        derive(
            SchedulePut,
            command,
            **decision.event_fields(),
            queue=queue_of(command.schedule_id),
            next_due=next_due,
        )
    )
    _note_put(decision.state, command, former_owner, is_pinned=is_pinned)
    decision.reply(command, Result.OK)


def _note_put(
    state: PartitionState, command: PutSchedule, former_owner: str | None, *, is_pinned: bool
) -> None:
    """Store what no event says about a put."""
    schedule, actor = state.schedules[command.schedule_id], command.actor or ""
    owner = None if actor == (schedule.put_by or "") else actor
    declared_by = schedule.declared_by if actor == former_owner else None
    if (schedule.pinned_retry, schedule.owner, schedule.declared_by) != (is_pinned, owner, declared_by):
        schedule.pinned_retry, schedule.owner, schedule.declared_by = is_pinned, owner, declared_by
        state.schedules.changed[command.schedule_id] = None
    if (schedule.unvalidated or ()) != command.unvalidated:
        schedule.unvalidated = command.unvalidated or UNSET
        state.schedules.changed[command.schedule_id] = None
    state.schedule_index.undeclared.discard(command.schedule_id)


def _is_same(schedule: ScheduleEntry, command: PutSchedule) -> bool:
    return all(getattr(schedule, name) == getattr(command, name) for name in ScheduleSpec.__struct_fields__)


_Change: TypeAlias = type[ScheduleRemoved | SchedulePaused | ScheduleResumed]
_EVENTS: Final[dict[type, _Change]] = {
    RemoveSchedule: ScheduleRemoved,
    PauseSchedule: SchedulePaused,
    ResumeSchedule: ScheduleResumed,
}


def change_schedule(decision: Decision, command: RemoveSchedule | PauseSchedule | ResumeSchedule) -> None:
    """Remove, pause or resume a schedule. Its jobs stay."""
    if command.schedule_id not in decision.state.schedules:
        decision.reply(command, Result.SCHEDULE_NOT_FOUND)
        return
    emit_change(decision, _EVENTS[type(command)], command.schedule_id, command.actor)
    decision.reply(command, Result.OK)


def emit_change(decision: Decision, cls: _Change, schedule_id: ScheduleId, actor: str | None) -> None:
    """Handle the due ticks of a schedule, and then remove, pause or resume it."""
    _tick_if_due(decision, schedule_id)
    if cls is ScheduleRemoved:
        decision.state.schedule_index.confirmed.discard(schedule_id)
    fields = decision.event_fields()
    decision.emit(cls(**fields, actor=actor, schedule_id=schedule_id, queue=queue_of(schedule_id)))


def trigger_schedule(decision: Decision, command: TriggerSchedule) -> None:
    """Create a job of a schedule now. A repeat of the command returns the same job."""
    schedule = decision.state.schedules.get(command.schedule_id)
    if schedule is None:
        decision.reply(command, Result.SCHEDULE_NOT_FOUND)
        return
    state = decision.state
    names = _trigger_names(command.command_id, state.sequence)
    job_ids = (trigger_job_id(command.schedule_id, name) for name in names)
    job_id = next(each for each in job_ids if not state.is_taken(each) or _is_repeat(state, command, each))
    if not state.is_taken(job_id):
        _trigger(decision, command, schedule, job_id)
    decision.reply(command, Result.TRIGGERED, TriggerReply, job_id=job_id)


def _trigger_names(command_id: CommandId | None, sequence: int) -> Iterator[str]:
    """Possible names for a triggered job. A repeat of the command has the same ones."""
    text = str(sequence) if command_id is None else command_id
    if is_key(text):
        yield text
    for number in count(1):
        yield blake2b(f"{number}:{text}".encode(), digest_size=16).hexdigest()


def _is_repeat(state: PartitionState, command: TriggerSchedule, job_id: JobId) -> bool:
    """Whether the same command has created the job that has this id."""
    if command.command_id is None:
        return False
    job = state.jobs.load(job_id)
    return state.was_purged(job_id) if job is None else job.enqueue_command_id == command.command_id


def _trigger(decision: Decision, command: TriggerSchedule, schedule: ScheduleEntry, job_id: JobId) -> None:
    decision.emit(
        ScheduleTriggered(
            **decision.event_fields(),
            actor=command.actor,
            schedule_id=schedule.schedule_id,
            queue=schedule.queue,
            job_id=job_id,
        )
    )
    _create_job(decision, schedule, job_id, decision.now, command.actor)


def _create_job(
    decision: Decision, schedule: ScheduleEntry, job_id: JobId, due_time: Instant, actor: str | None = None
) -> None:
    deadline = None if schedule.expires_in is None else later(due_time, schedule.expires_in)
    is_overdue = deadline is not None and deadline <= decision.now
    state = JobState.SCHEDULED
    if is_overdue:
        state = JobState.CANCELLED
    elif schedule.order_key is not None and has_line(decision.state, schedule.queue, schedule.order_key):
        state = JobState.AWAITING_PARENT
    event = derive(
        Enqueued,
        schedule,
        **decision.event_fields(),
        actor=actor,
        job_id=job_id,
        ordinal=0,
        state=state,
        deadline=deadline,
        attempt=0,
        due_time=due_time,
        parents=(),
        mode=DependencyMode.ON_SUCCESS,
        parents_remaining=0,
        trace_context=None,
        unvalidated=schedule.unvalidated or (),
        workflow_id=None,
        terminal_at=decision.now if is_overdue else None,
        terminal_cause=DEADLINE_PASSED.text if is_overdue else None,
    )
    decision.emit(event)
    warn_if_exposed(decision, event)
    decision.wake_claims(schedule.queue)


# Ticks


def tick_schedules(decision: Decision, limit: int) -> None:
    """Handle the schedules that are due.

    With a limit, they come in the order of their due times. So those that exceed it come first in the next
    decision, and schedules that tick every second cannot starve the others.
    """
    state = decision.state
    if state.schedule_index.is_outdated:
        _recompute_all(decision)
    at_once = None if limit == NO_LIMIT else 1
    while limit > 0 and (due := state.schedule_index.timers.take_due(decision.now, at_once)):
        for schedule in map(state.schedules.__getitem__, due):
            limit -= (1 + _tick(decision, schedule)) * _weight(schedule)


def _tick_if_due(decision: Decision, schedule_id: ScheduleId) -> None:
    """Handle the due ticks of a schedule before it changes.

    Timers fire before commands, but the engine limits how many fire at once.
    """
    schedule = decision.state.schedules.get(schedule_id)
    if schedule is None or schedule.next_due is None or schedule.next_due > decision.now:
        return
    cause, decision.cause = decision.cause, None
    _tick(decision, schedule)
    decision.cause = cause


def _weight(schedule: ScheduleEntry) -> int:
    texts = chain.from_iterable((tag,) if isinstance(tag, str) else tag for tag in schedule.tags)
    size = len(schedule.payload) + _BYTES_PER_CHAR * sum(map(len, texts))
    return 1 + size // _WEIGHT_BYTES


def _tick(decision: Decision, schedule: ScheduleEntry) -> int:
    """Create or skip the job of each tick until now. Returns how many jobs were created."""
    try:
        cron = decision.state.schedule_index.cron_of(schedule)
    except (NotACron, UnknownZone) as error:
        _recompute(decision, schedule, None, _text(error))
        return 0
    settled, now = schedule.settled_until, decision.now
    jobs = _jobs_to_create(decision, schedule, cron)
    skipped_count = cron.count(settled, now) - len(jobs)
    newest = cron.last_ticks(settled, now, MAX_LISTED_SKIPS + len(jobs)) if skipped_count else []
    decision.emit(
        ScheduleTicked(
            **decision.event_fields(),
            schedule_id=schedule.schedule_id,
            queue=schedule.queue,
            minted=tuple(jobs.values()),
            skipped=tuple([tick for tick in newest if tick not in jobs][-MAX_LISTED_SKIPS:]),
            skipped_count=skipped_count,
            next_due=cron.next_after(now),
        )
    )
    for tick, job_id in jobs.items():
        _create_job(decision, schedule, job_id, tick)
    return len(jobs)


def _jobs_to_create(decision: Decision, schedule: ScheduleEntry, cron: Cron) -> dict[Instant, JobId]:
    """The ids of the jobs to create, by tick and in order of time."""
    if schedule.paused:
        return {}
    settled, now = schedule.settled_until, decision.now
    missed_until = Instant(max(now - _MISSED_AFTER - 1, settled))
    ticks = cron.last_ticks(missed_until, now, _MAX_TICKS_IN_TIME)
    if schedule.catch_up is CatchUp.COALESCE:
        ticks = [*cron.last_ticks(settled, missed_until, 1), *ticks]
    jobs = {tick: JobId(f"{schedule.schedule_id}@{format_basic(tick)}") for tick in ticks}
    free = {tick: job_id for tick, job_id in jobs.items() if not decision.state.is_taken(job_id)}
    if not schedule.no_overlap:
        return free
    if schedule.schedule_id in decision.state.schedule_index.live:
        return {}
    lifetime = schedule.expires_in
    # A job that is cancelled at once must not take the place of one that can run.
    in_time = [tick for tick in free if lifetime is None or tick + lifetime > now]
    return {tick: free[tick] for tick in (in_time or list(free))[:1]}


def _recompute_all(decision: Decision) -> None:
    """Compute all next ticks again with a new release of the time zone data, and write those that change."""
    state = decision.state
    for schedule_id in sorted(state.schedules):
        schedule = state.schedules[schedule_id]
        try:
            next_due = state.schedule_index.cron_of(schedule).next_after(schedule.settled_until)
            error = None if next_due is not None else "never fires again"
        except (NotACron, UnknownZone) as reason:
            next_due, error = None, _text(reason)
        if (next_due, error) != (schedule.next_due, schedule.error):
            _recompute(decision, schedule, next_due, error)
    state.schedule_index.release = state.schedule_index.zones.release


def _text(error: NotACron | UnknownZone) -> str:
    return f"{'cron' if isinstance(error, NotACron) else 'time_zone'} {error}"


def _recompute(
    decision: Decision, schedule: ScheduleEntry, next_due: Instant | None, error: str | None
) -> None:
    decision.emit(
        ScheduleRecomputed(
            **decision.event_fields(),
            schedule_id=schedule.schedule_id,
            queue=schedule.queue,
            next_due=next_due,
            error=error,
        )
    )


RULES: Final[Rules] = {
    RemoveSchedule: change_schedule,
    PauseSchedule: change_schedule,
    TriggerSchedule: trigger_schedule,
}
