"""The commands with which a worker that sends no `announce` declares its handlers, limits and schedules.

They fill the same roster. What they declare is not stored, because their workers repeat it every 10 s.
"""

from dataclasses import replace as replace_fields
from hashlib import blake2b
from typing import Final

from msgspec.structs import replace

from tidelog.core.decision import Decision, Rules
from tidelog.core.rules.declarations import review
from tidelog.core.rules.declared_schedules import missing_schedules, schedules_of, set_declared_by
from tidelog.core.rules.queue_limits import stricter_applications
from tidelog.core.rules.roster import leave, save_member
from tidelog.core.state.roster import Declared
from tidelog_events.identity import WorkerId, actor_of, application_in
from tidelog_events.replies import DeclarationReply, LimitsReply, Result
from tidelog_events.roster_commands import DeclareHandlers, DeclareLimits, DeclareSchedules
from tidelog_events.transitions import LeaveReason, ScheduleRemoved
from tidelog_events.wire import encode


def declare_handlers(decision: Decision, command: DeclareHandlers) -> None:
    """Remember the job types of the workers that claim with a `policies_id`."""
    decision.state.policies.declare(command.policies_id, command.job_types)
    decision.reply(command, Result.OK)


def declare_limits(decision: Decision, command: DeclareLimits) -> None:
    """Note the limits of a worker. The command names no worker, so its `reply_to` or its content does."""
    state, application = decision.state, actor_of(application_in(command.actor))
    worker_id = WorkerId(command.reply_to or blake2b(encode((application, command.queues))).hexdigest()[:32])
    before = _declared_by(decision, worker_id, application)
    _declare(decision, worker_id, replace_fields(before, limits=before.limits | command.queues))
    limited = [
        each for each in command.queues if each in state.settings and state.settings[each].declarations
    ]
    stricter = stricter_applications(state, Declared(application, limits=command.queues))
    decision.reply(command, Result.OK, LimitsReply, limited=len(limited), stricter=stricter)


def declare_schedules(decision: Decision, command: DeclareSchedules) -> None:
    """Note the schedules of a worker."""
    state, worker_id = decision.state, command.worker_id
    if command.leaves:
        for schedule in filter(None, map(state.schedules.get, command.schedules)):
            if schedule.declared_by is None and schedule.application == command.application:
                set_declared_by(state, schedule, [])  # the worker has stopped before its first round
        leave(decision, worker_id, LeaveReason.STOPPED)
        review(decision, Declared(command.application))
        decision.reply(command, Result.OK, DeclarationReply)
        return
    own = dict.fromkeys(command.schedules)
    types = None if command.job_types is None else frozenset(command.job_types)
    before = _declared_by(decision, worker_id, command.application)
    _declare(decision, worker_id, replace_fields(before, schedules=own, schedule_types=types))
    decision.reply(
        command,
        Result.OK,
        DeclarationReply,
        missing=missing_schedules(state, worker_id),
        removed=tuple(each.schedule_id for each in decision.outputs if type(each) is ScheduleRemoved),
        others=sum(each.schedule_id not in own for each in schedules_of(state, command.application)),
    )


def _declared_by(decision: Decision, worker_id: WorkerId, application: str) -> Declared:
    declared = decision.state.roster.declared.get(worker_id) or Declared(application)
    return replace_fields(declared, application=application)


def _declare(decision: Decision, worker_id: WorkerId, declared: Declared) -> None:
    roster = decision.state.roster
    save_member(decision, replace(roster.find_or_new(worker_id), application=declared.application))
    before, roster.declared[worker_id] = roster.declared.get(worker_id), declared
    if declared != before:
        review(decision, before, declared, replies_to=worker_id)


RULES: Final[Rules] = {
    DeclareHandlers: declare_handlers,
    DeclareLimits: declare_limits,
    DeclareSchedules: declare_schedules,
}
