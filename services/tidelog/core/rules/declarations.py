"""Keeps the schedules of an application as its running code declares them (docs/how-to/schedules.md).

A schedule belongs to whoever has put it last, and stores which workers of that application declare it. It is
removed when one of these workers declares others, and none that declares this one is left. So during a
rolling deploy the schedules of both versions exist, and an application without workers keeps all that it has.
A paused schedule stays, since it creates no jobs, and would come back without its pause.

The definition is that of the newest worker that declares the schedule. Whenever that may no longer hold, the
engine asks this worker to put the schedule again.
"""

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
    state, application, worker_id = decision.state, command.application, command.worker_id
    declarers, undeclared = _declarers_of(state, application), state.schedule_index.undeclared
    for schedule in filter(None, map(state.schedules.get, command.schedules)):
        if _owns(command, schedule) and worker_id not in (schedule.declared_by or ()):
            schedule.declared_by = [*(schedule.declared_by or ()), worker_id]
            state.schedules.changed[schedule.schedule_id] = None
            declarers.schedules.add(schedule.schedule_id)
    if command.leaves:
        _forget(state, application, worker_id)
        decision.reply(command, Result.OK, DeclarationReply)
        return
    if declarers.schedules:  # elsewhere, workers never say that they leave, so their entries would pile up
        state.declared_at[application, None] = decision.now
        for silent in declarers.hear(worker_id):
            _forget(state, application, silent)
    others = [
        each
        for each in schedules_of(state, application)
        if _owns(command, each) and worker_id not in (each.declared_by or ())
    ]
    removed = tuple(each.schedule_id for each in others if not (each.declared_by or each.paused))
    for schedule_id in removed:
        emit_change(decision, ScheduleRemoved, schedule_id, application)
    undeclared.update(removed)
    decision.reply(
        command,
        Result.OK,
        DeclarationReply,
        missing=tuple(each for each in command.schedules if _must_put(state, worker_id, each)),
        removed=removed,
        others=len(others) - len(removed),
    )


def _must_put(state: PartitionState, worker_id: WorkerId, schedule_id: ScheduleId) -> bool:
    """Whether a worker that declares a schedule must put it again."""
    schedule = state.schedules.get(schedule_id)
    if schedule is None:
        return schedule_id in state.schedule_index.undeclared
    if schedule_id in state.schedule_index.confirmed or schedule.declared_by is None:
        return False
    if not schedule.declared_by:  # the workers of another application have put it, and are gone
        return True
    return schedule.declared_by[-1] == worker_id


def forget_dead_worker(state: PartitionState, worker_id: WorkerId) -> None:
    """A worker's process has died, so there is no need to wait for its silence."""
    for application in sorted({each.application for each in state.schedules.values() if each.declared_by}):
        _forget(state, application, worker_id)


def _owns(command: DeclareSchedules, schedule: ScheduleEntry) -> bool:
    """Applications without a name cannot be told apart, so each owns only the schedules of its job types."""
    has_type = command.job_types is None or f"{schedule.queue}/{schedule.wire_name}" in command.job_types
    return has_type and schedule.application == command.application


def _forget(state: PartitionState, application: str, worker_id: WorkerId) -> None:
    _declarers_of(state, application).forget(worker_id)
    for schedule in schedules_of(state, application):
        if schedule.declared_by and worker_id in schedule.declared_by:
            state.schedule_index.confirmed.discard(schedule.schedule_id)
            schedule.declared_by.remove(worker_id)
            state.schedules.changed[schedule.schedule_id] = None


def _declarers_of(state: PartitionState, application: str) -> Declarers:
    """Only the first call for an application visits all schedules, of which clients may have put many."""
    known = state.schedule_index.declarers
    if application not in known:
        own = [each for each in state.schedules.values() if _was_declared(each, application)]
        workers = (worker for each in own for worker in each.declared_by or ())
        known[application] = Declarers((each.schedule_id for each in own), workers)
    return known[application]


def schedules_of(state: PartitionState, application: str) -> list[ScheduleEntry]:
    """The schedules that workers of an application have declared."""
    declarers = _declarers_of(state, application)
    existing = filter(None, map(state.schedules.get, sorted(declarers.schedules)))
    own = [each for each in existing if _was_declared(each, application)]
    declarers.schedules = {each.schedule_id for each in own}
    return own


def _was_declared(schedule: ScheduleEntry, application: str) -> bool:
    return schedule.declared_by is not None and schedule.application == application


RULES: Final[Rules] = {DeclareSchedules: declare_schedules}
