"""Workers join and leave the roster of a partition (docs/how-to/workers.md)."""

from tidelog.core.decision import Decision
from tidelog_events.commands import PublishRoster
from tidelog_events.replies import Result
from tidelog_events.transitions import RosterReset


def publish_roster(decision: Decision, command: PublishRoster) -> None:
    """Write the roster and the job types again."""
    decision.emit(RosterReset(**decision.event_fields()))
    decision.reply(command, Result.OK)
