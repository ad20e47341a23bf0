"""Removes the schedules that an application's code no longer declares (docs/contract/schedules.md).

Each schedule stores which workers of which application declare it. An application gives a schedule up when
one of its workers declares others, and none that declares this one is left. So during a rolling deploy the
schedules of both versions exist, and an application without workers keeps all that it has.
"""

from __future__ import annotations

from typing import Final

from tidelog.core.decision import Decision, Rules
from tidelog.core.rules.schedules import emit_change
from tidelog.core.state.declarers import Declarers
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.schedule_index import ScheduleEntry
from tidelog_events.commands import DeclareSchedules
from tidelog_events.identity import ScheduleId, WorkerId
from tidelog_events.replies import DeclarationReply, Result
from tidelog_events.transitions import ScheduleRemoved


def declare_schedules(decision: Decision, command: DeclareSchedules) -> None:
    """Note what a worker declares, and remove the schedules that no worker declares any more."""
    state, application = decision.state, command.application
    declarers = _declarers_of(state, application)
    if command.leaves:
        _forget(state, application, command.worker_id)
        decision.reply(command, Result.OK, DeclarationReply)
        return
    # What an operator has removed stays away, unless the worker is new, or was taken for gone.
    is_new = command.worker_id not in declarers
    missing = tuple(each for each in command.schedules if is_new and each not in state.schedules)
    for silent in declarers.hear(command.worker_id):
        _forget(state, application, silent)
    for schedule in filter(None, map(state.schedules.get, command.schedules)):
        if _may_own(command, schedule) and command.worker_id not in schedule.declared_by.get(application, ()):
            schedule.declared_by.setdefault(application, []).append(command.worker_id)
            state.schedules.changed[schedule.schedule_id] = None
            declarers.schedules.add(schedule.schedule_id)
    others = [each for each in _schedules_of(state, application) if _may_own(command, each)]
    others = [each for each in others if command.worker_id not in each.declared_by[application]]
    unwanted = [each for each in others if not each.declared_by[application]]
    removed = _give_up(decision, application, unwanted)
    decision.reply(
        command,
        Result.OK,
        DeclarationReply,
        missing=missing,
        removed=removed,
        others=len(others) - len(unwanted),
    )


def forget_dead_worker(state: PartitionState, worker_id: WorkerId) -> None:
    """A worker's process has died, so there is no need to wait for its silence."""
    for application in sorted({name for each in state.schedules.values() for name in each.declared_by}):
        _forget(state, application, worker_id)


def _may_own(command: DeclareSchedules, schedule: ScheduleEntry) -> bool:
    """Applications without a name cannot be told apart, so each owns only the schedules of its job types."""
    return command.job_types is None or f"{schedule.queue}/{schedule.wire_name}" in command.job_types


def _give_up(decision: Decision, application: str, schedules: list[ScheduleEntry]) -> tuple[ScheduleId, ...]:
    """Returns the ids of the schedules that were removed, since no other application declares them."""
    removed = []
    for schedule in schedules:
        del schedule.declared_by[application]
        decision.state.schedules.changed[schedule.schedule_id] = None
        if not schedule.declared_by:
            emit_change(decision, ScheduleRemoved, schedule.schedule_id, application)
            removed.append(schedule.schedule_id)
    return tuple(removed)


def _forget(state: PartitionState, application: str, worker_id: WorkerId) -> None:
    _declarers_of(state, application).forget(worker_id)
    for schedule in _schedules_of(state, application):
        if worker_id in schedule.declared_by[application]:
            schedule.declared_by[application].remove(worker_id)
            state.schedules.changed[schedule.schedule_id] = None


def _declarers_of(state: PartitionState, application: str) -> Declarers:
    """Only the first call for an application visits all schedules, of which clients may have put many."""
    known = state.schedule_index.declarers
    if application not in known:
        own = [each for each in state.schedules.values() if application in each.declared_by]
        workers = (worker for each in own for worker in each.declared_by[application])
        known[application] = Declarers((each.schedule_id for each in own), workers)
    return known[application]


def _schedules_of(state: PartitionState, application: str) -> list[ScheduleEntry]:
    declarers = _declarers_of(state, application)
    existing = filter(None, map(state.schedules.get, sorted(declarers.schedules)))
    own = [each for each in existing if application in each.declared_by]
    declarers.schedules = {each.schedule_id for each in own}
    return own


RULES: Final[Rules] = {DeclareSchedules: declare_schedules}
