"""Which commands and messages must be decided in the order in which they were sent (ADR 27).

A partition has two inputs: the commands of clients and workers, and the messages of other partitions. Keeping
an order between them costs a request to the log, so it is kept only where the result can depend on it.

A stored position says that the `FREE` commands before some offset are decided. So a release that changes
which commands are free must still read that position by the rules of the release before.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Final

from tidelog.core.job_types import is_complete_entry
from tidelog.core.messages import FollowUp, PartitionMessage, StartChild
from tidelog.core.rules.followups import parse_entry
from tidelog.core.state.partition import PartitionState
from tidelog_events.commands import (
    HEALTH_PING,
    Command,
    DescribeDataKeys,
    Enqueue,
    Heartbeat,
    JobCommand,
    PollSteps,
    RecordStep,
    Report,
    ReturnedOutcome,
    SendSignal,
    Success,
    TriggerSchedule,
    WatchJob,
)
from tidelog_events.identity import JobId, is_generated, is_uuid7, partition_of
from tidelog_events.jsontext import JsonBytes
from tidelog_events.parsing import Invalid
from tidelog_events.roster_commands import ExpireWorker
from tidelog_events.steps import StepKind


class Turn(Enum):
    """What a command waits for."""

    FREE = auto()
    """Nothing: it may overtake commands that wait for messages. A repetition of it does no harm."""
    AFTER_COMMANDS = auto()
    """The commands before it."""
    AFTER_MESSAGES = auto()
    """The commands before it, and the messages that were sent before it."""


FREE: Final = Turn.FREE
AFTER_MESSAGES: Final = Turn.AFTER_MESSAGES
_CALL: Final = StepKind.CALL


class RecordTurns:
    """What the commands of one record wait for. Ask for each of them, from the first to the last.

    A worker sends the steps of concurrent branches in one record, and relies on their order. So no step
    overtakes a waiting call of its job there.
    """

    def __init__(self, state: PartitionState) -> None:
        self._state = state
        self._callers: set[JobId] = set()

    def of_next(self, command: Command | Invalid) -> Turn:
        """What the next command waits for."""
        turn = turn_of(command, self._state)
        if type(command) is RecordStep:
            if turn is not FREE:
                self._callers.add(command.job_id)
            elif command.job_id in self._callers:
                return Turn.AFTER_COMMANDS
        return turn


def turn_of(command: Command | Invalid, state: PartitionState) -> Turn:
    """What a lone command waits for. It does not depend on anything that changes in the state."""
    if type(command) is Enqueue:
        if command.parents or command.member_of is not None or _has_key(command):
            return AFTER_MESSAGES
        # Without an id, a repetition would create a second job.
        return Turn.AFTER_COMMANDS if command.job_id is None else FREE
    if type(command) is ExpireWorker:  # the worker's last report may be waiting
        return Turn.AFTER_COMMANDS
    return AFTER_MESSAGES if _needs_messages(command, state) else FREE


def needs_earlier_commands(message: PartitionMessage) -> bool:
    """Whether a message waits for the commands that its receiver had been sent before."""
    command = message.command if type(message) is FollowUp or type(message) is StartChild else None
    return command is not None and (command.member_of is not None or _has_key(command))


def _needs_messages(command: Command | Invalid, state: PartitionState) -> bool:
    if type(command) is Report:
        return any(_starts_job_in_order(entries, state) for entries in _entries_of(command))
    if type(command) is RecordStep:
        return command.kind is _CALL and _starts_job_in_order([command.value], state)
    if type(command) is Heartbeat:  # one without leases is a ping, whose reply proves that a job is missing
        return not command.leases and command.reply_to is not None and command.command_id != HEALTH_PING
    if type(command) is PollSteps or type(command) is WatchJob:
        return False
    return isinstance(command, (JobCommand, SendSignal, DescribeDataKeys, TriggerSchedule))


def _entries_of(report: Report) -> list[Iterable[JsonBytes]]:
    """The follow-ups or the next calls of each row that has any."""
    found: list[Iterable[JsonBytes]] = []
    for row in report.outcomes:
        if type(row) is Success and row.follow_ups:
            found.append(row.follow_ups)
        elif type(row) is ReturnedOutcome and row.next_calls:
            found.append([call.value for call in row.next_calls])
    return found


def _starts_job_in_order(entries: Iterable[JsonBytes], state: PartitionState) -> bool:
    """Whether one of these follow-ups or children may be created in this partition, and need its order there.

    An entry that is not complete may get any queue and keys from its job type.
    """
    return any(
        not is_complete_entry(command)
        or (_has_key(command) and partition_of(command.target_queue, state.partitions) == state.partition)
        for command in map(parse_entry, entries)
        if command is not None
    )


def _has_key(command: Enqueue) -> bool:
    """Whether a job has a key that another job may have too."""
    if command.unique_key is not None or command.order_key is not None or command.debounce is not None:
        return True
    if command.job_id is None:
        return False
    key = command.job_id.partition("/")[2]
    if key == command.command_id and is_uuid7(key):  # the client and `tidelog.enqueue` draw one id for both
        return False
    return not is_generated(key)
