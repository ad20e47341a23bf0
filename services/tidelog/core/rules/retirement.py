"""Ends the declarations of an application that no longer runs (docs/how-to/queues.md#declared-limits).

Only an application's own workers end its declarations, so without them an operator has to.
"""

from tidelog.core.decision import Decision
from tidelog.core.rules.declarations import schedules_of
from tidelog.core.rules.queue_limits import set_declarations
from tidelog.core.rules.schedules import emit_change
from tidelog.core.state.silences import LONGEST_SILENCE
from tidelog_events.commands import RetireApplication
from tidelog_events.replies import Result, RetirementReply
from tidelog_events.transitions import ScheduleRemoved


def retire_application(decision: Decision, command: RetireApplication) -> None:
    """End the limits and remove the schedules that an application has declared, unless it may still run."""
    state, application = decision.state, command.application
    queues = sorted(name for name, each in state.settings.items() if application in each.applications)
    schedules = [each.schedule_id for each in schedules_of(state, application)]
    heard_at = state.declared_at.get(application, state.served_since)
    if (queues or schedules) and heard_at is not None and decision.now < heard_at + LONGEST_SILENCE:
        decision.reply(command, Result.OK, RetirementReply, may_run=True)
        return
    for queue in queues:
        others = tuple(each for each in state.settings[queue].declarations if each.application != application)
        state.silences.pop(queue, None)
        set_declarations(decision, queue, others, command.actor)
    for schedule_id in schedules:
        emit_change(decision, ScheduleRemoved, schedule_id, command.actor)
    state.schedule_index.undeclared.update(schedules)
    decision.reply(command, Result.OK, RetirementReply, queues=tuple(queues), schedules=tuple(schedules))
