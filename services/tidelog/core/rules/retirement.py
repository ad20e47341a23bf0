"""Ends the declarations of an application that no longer runs (docs/how-to/queues.md#declared-limits).

Only an application's own workers end its declarations, so without them an operator has to.
"""

from typing import Final

from tidelog.core.decision import Decision
from tidelog.core.rules.declarations import forget_unused_code, live_job_types
from tidelog.core.rules.declared_schedules import remove_undeclared, schedules_of
from tidelog.core.rules.queue_limits import set_declarations
from tidelog.core.state.declarations import JobTypeEntry
from tidelog.core.state.roster import Declared
from tidelog_events.identity import QueueName, ScheduleId
from tidelog_events.replies import Result, RetirementReply
from tidelog_events.roster_commands import RetireApplication
from tidelog_events.transitions import JobTypeEnded
from tidelog_events.wire import derive

_MAX_LISTED_TYPES: Final = 1_000


def retire_application(decision: Decision, command: RetireApplication) -> None:
    """End the limits, schedules and job types of an application that none of its live workers declares.

    Each counts by itself, because an application that still runs may have passed some of them to another.
    """
    state, application = decision.state, command.application
    limited = sorted(name for name, each in state.settings.items() if application in each.applications)
    scheduled = [each.schedule_id for each in schedules_of(state, application)]
    typed = [entry for _, entry in sorted(state.job_types.items()) if entry.application == application]
    if state.roster.whole_at is not None:
        decision.reply(command, Result.OK, RetirementReply, may_run=bool(limited or scheduled or typed))
        return

    live = [each for _, each in state.roster.of_application(application)]
    handled = live_job_types(state, application)
    queues = _end_limits(decision, command, limited, live)
    schedules = _end_schedules(decision, command, scheduled, live)
    job_types = _end_job_types(decision, command, [each for each in typed if each.wire_name not in handled])
    forget_unused_code(state, application)
    decision.reply(
        command,
        Result.OK,
        RetirementReply,
        queues=tuple(queues),
        schedules=tuple(schedules),
        job_types=tuple(job_types[:_MAX_LISTED_TYPES]),
        may_run=queues != limited or schedules != scheduled or bool(handled),
    )


def _end_limits(
    decision: Decision, command: RetireApplication, limited: list[QueueName], live: list[Declared]
) -> list[QueueName]:
    """End the application's limits of the queues that no live worker speaks for. Returns these queues."""
    queues = [queue for queue in limited if all(queue not in each.limits for each in live)]
    for queue in queues:
        declarations = decision.state.settings[queue].declarations
        others = tuple(each for each in declarations if each.application != command.application)
        set_declarations(decision, queue, others, command.actor)
    return queues


def _end_schedules(
    decision: Decision, command: RetireApplication, scheduled: list[ScheduleId], live: list[Declared]
) -> list[ScheduleId]:
    """Remove the schedules that no live worker declares, and return them."""
    schedules = [one for one in scheduled if all(one not in (each.schedules or ()) for each in live)]
    for schedule_id in schedules:
        remove_undeclared(decision, schedule_id, command.actor)
    return schedules


def _end_job_types(decision: Decision, command: RetireApplication, entries: list[JobTypeEntry]) -> list[str]:
    """End these job types. Returns the wire names of those whose queue is in this partition."""
    own: list[str] = []
    for entry in entries:
        decision.state.job_types.remove(entry)
        if decision.state.owns(entry.declaration.queue):
            own.append(entry.wire_name)
            decision.publish(derive(JobTypeEnded, entry, **decision.event_fields(), actor=command.actor))
    return own
