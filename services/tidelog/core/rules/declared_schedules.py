"""Applies the rule of `declarations.py` to schedules (docs/how-to/schedules.md).

A schedule belongs to whoever has put it last. A paused one is never removed, since it creates no jobs, and
would come back without its pause.

Workers declare only the ids. So whenever a definition may no longer be that of the newest worker that
declares the schedule, the engine asks this worker to put it again.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from tidelog.core.decision import Decision, Rules
from tidelog.core.rules.schedules import change_schedule, emit_change, put_schedule
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.schedule_index import ScheduleEntry
from tidelog_events.commands import PutSchedule, ResumeSchedule
from tidelog_events.identity import ScheduleId, WorkerId
from tidelog_events.replies import AnnouncementReply, Result
from tidelog_events.roster_commands import Announce
from tidelog_events.transitions import ScheduleRemoved

_MAX_MISSING: Final = 1_000
"""So many ids fit into a reply. The next reply has the others."""


def review_schedules(decision: Decision, application: str, replies_to: WorkerId | None) -> None:
    """Find the newest worker of each schedule of an application, and remove those that have none."""
    state = decision.state
    declared = dict.fromkeys(each.schedule_id for each in schedules_of(state, application))
    seen: set[int] = set()
    for _, each in state.roster.of_application(application):
        if each.schedules and id(each.schedules) not in seen:  # workers with the same code share them
            seen.add(id(each.schedules))
            declared.update(each.schedules)
    own = [
        each
        for each in map(state.schedules.get, sorted(declared))
        if each and each.application == application
    ]
    heirs = [_review_schedule(decision, each) for each in own]
    _ask_for_puts(decision, (each for each in heirs if each != replies_to))


def _review_schedule(decision: Decision, schedule: ScheduleEntry) -> WorkerId | None:
    """Returns the worker that takes the schedule over, if one does. It may be of another application."""
    state, schedule_id = decision.state, schedule.schedule_id
    is_spoken_for = False
    for worker_id, declared in state.roster.of_application(schedule.application):
        types = declared.schedule_types
        if declared.schedules is None or not (
            types is None or f"{schedule.queue}/{schedule.wire_name}" in types
        ):
            continue
        is_spoken_for = True
        if schedule_id in declared.schedules:
            return worker_id if _hand_over(state, schedule, [worker_id]) else None
    if schedule.declared_by is None or not state.roster.is_whole:
        return None
    is_orphaned = _hand_over(state, schedule, [])
    if is_spoken_for and not schedule.paused:
        remove_undeclared(decision, schedule_id, schedule.application)
        decision.warnings += (f"Removed the schedule {schedule_id}, which is no longer declared.",)
    others = (
        each for each, declared in state.roster.declared.items() if schedule_id in (declared.schedules or ())
    )
    return max(others, default=None) if is_orphaned else None


def _hand_over(state: PartitionState, schedule: ScheduleEntry, newest: list[WorkerId]) -> bool:
    """Store the newest worker of a schedule, unless the last one may only be missing from the roster."""
    last = schedule.declared_by[-1] if schedule.declared_by else None
    if schedule.declared_by == newest:
        return False
    if last is not None and not state.roster.is_whole:
        declared = state.roster.declared.get(last)
        if declared is None or declared.schedules is None:
            return False
    if schedule.declared_by is not None:
        state.schedule_index.confirmed.discard(schedule.schedule_id)
    set_declared_by(state, schedule, newest)
    return True


def set_declared_by(state: PartitionState, schedule: ScheduleEntry, newest: list[WorkerId]) -> None:
    """Note that a schedule follows the code of its application."""
    schedule.declared_by = newest
    state.schedules.changed[schedule.schedule_id] = None
    state.schedule_index.declared.add(schedule.schedule_id)


def remove_undeclared(decision: Decision, schedule_id: ScheduleId, actor: str | None) -> None:
    """Remove a schedule that no live worker declares. A worker that was only silent puts it again."""
    emit_change(decision, ScheduleRemoved, schedule_id, actor)
    decision.state.schedule_index.undeclared.add(schedule_id)


def schedules_of(state: PartitionState, application: str) -> list[ScheduleEntry]:
    """The schedules that workers of an application have declared. Clients may have put many others."""
    index = state.schedule_index
    existing = filter(None, map(state.schedules.get, sorted(index.declared)))
    declared = [each for each in existing if each.declared_by is not None]
    index.declared = {each.schedule_id for each in declared}
    return [each for each in declared if each.application == application]


def missing_schedules(state: PartitionState, worker_id: WorkerId) -> tuple[ScheduleId, ...]:
    """The schedules that a worker must put again."""
    declared = state.roster.declared.get(worker_id)
    own = () if declared is None else declared.schedules or ()
    return tuple(islice((each for each in own if _must_put(state, worker_id, each)), _MAX_MISSING))


def _must_put(state: PartitionState, worker_id: WorkerId, schedule_id: ScheduleId) -> bool:
    schedule = state.schedules.get(schedule_id)
    if schedule is None:
        return schedule_id in state.schedule_index.undeclared
    if schedule_id in state.schedule_index.confirmed or schedule.declared_by is None:
        return False
    if not schedule.declared_by:  # the workers of another application have put it, and are gone
        return True
    return schedule.declared_by[-1] == worker_id


def _ask_for_puts(decision: Decision, workers: Iterable[WorkerId | None]) -> None:
    """Send these workers another reply to their announcement, since the next one may be minutes away."""
    state = decision.state
    for worker_id in dict.fromkeys(filter(None, workers)):
        member = state.roster.members.get(worker_id)
        if member is not None and member.reply_to is not None:
            reply = AnnouncementReply(
                command_id=None,
                type=Announce.TYPE,
                result=Result.OK,
                partition=state.partition,
                sequence=state.last_sequence,
                missing=missing_schedules(state, worker_id),
            )
            decision.send(member.reply_to, reply)


def put_and_review(decision: Decision, command: PutSchedule) -> None:
    """Put a schedule, which its worker may have declared already, or a newer one declares differently."""
    state, schedule_id = decision.state, command.schedule_id
    sequence = state.sequence
    put_schedule(decision, command)
    if (schedule := state.schedules.get(schedule_id)) is None:
        return
    if schedule.declared_by is None:
        _review_schedule(decision, schedule)
    elif state.sequence != sequence:  # the definition has changed, perhaps by a late put of an older worker
        _ask_for_puts(decision, schedule.declared_by[-1:])


def resume_and_review(decision: Decision, command: ResumeSchedule) -> None:
    """Resume a schedule, which only its pause may have kept."""
    change_schedule(decision, command)
    if (schedule := decision.state.schedules.get(command.schedule_id)) is not None:
        _review_schedule(decision, schedule)


RULES: Final[Rules] = {PutSchedule: put_and_review, ResumeSchedule: resume_and_review}
