"""Ends the declarations of an application that no longer runs (docs/how-to/queues.md#declared-limits).

Only an application's own workers end its declarations, so without them an operator has to.
"""

from tidelog.core.decision import Decision
from tidelog.core.rules.declarations import schedules_of
from tidelog.core.rules.queue_limits import set_declarations
from tidelog.core.rules.schedules import emit_change
from tidelog.core.state.silences import LONGEST_SILENCE
from tidelog_events.commands import RetireApplication
from tidelog_events.identity import QueueName
from tidelog_events.replies import Result, RetirementReply
from tidelog_events.transitions import ScheduleRemoved


def retire_application(decision: Decision, command: RetireApplication) -> None:
    """End the limits and remove the schedules that an application has declared, and no longer repeats.

    Each queue counts by itself, because an application that still runs may have stopped serving it.
    """
    state, application = decision.state, command.application
    limited = sorted(name for name, each in state.settings.items() if application in each.applications)
    queues = [each for each in limited if _is_silent(decision, application, each)]
    for queue in queues:
        others = tuple(each for each in state.settings[queue].declarations if each.application != application)
        state.silences.pop(queue, None)
        set_declarations(decision, queue, others, command.actor)
    declared = [each.schedule_id for each in schedules_of(state, application)]
    schedules = declared if _is_silent(decision, application, None) else []
    for schedule_id in schedules:
        emit_change(decision, ScheduleRemoved, schedule_id, command.actor)
    state.schedule_index.undeclared.update(schedules)
    decision.reply(
        command,
        Result.OK,
        RetirementReply,
        queues=tuple(queues),
        schedules=tuple(schedules),
        may_run=queues != limited or schedules != declared,
    )


def _is_silent(decision: Decision, application: str, queue: QueueName | None) -> bool:
    """Whether an application has not declared the limits of a queue, or its schedules, for long enough."""
    heard_at = decision.state.declared_at.get((application, queue), decision.state.served_since)
    return heard_at is not None and decision.now >= heard_at + LONGEST_SILENCE
