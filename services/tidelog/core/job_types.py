"""Gives a job what its type declares, before any rule sees it (docs/protocol/commands.md#declared-job-types).

The partition that first reads a command completes it, and only then forwards it to that of its queue.
"""

import json
from collections.abc import Mapping
from typing import Final

from tidelog.core.decision import Decision
from tidelog.core.old_data import is_from_old_python, may_be_from_old_python
from tidelog.core.state.partition import PartitionState
from tidelog_events.commands import Command, Enqueue, PutSchedule
from tidelog_events.completion import (
    NOT_ENCRYPTED,
    TypedCommand,
    TypedT,
    as_sent,
    completed,
    declaration_for,
    is_exposed_in,
    named_queue,
    with_stated_constants,
)
from tidelog_events.fields import InvalidValue
from tidelog_events.jsontext import Json
from tidelog_events.parsing import Invalid, invalid
from tidelog_events.transitions import Enqueued

_NAMES: Final = ("type", "command_id", "actor", "wire_name", "queue", "job_id", "schedule_id")


def as_declared(
    state: PartitionState,
    command: Command | Invalid,
    given: Mapping[str, Json],
    *,
    is_awaited: bool = True,
    is_declared: bool = False,
) -> Command | Invalid:
    """A command as the rules get it. It is the same object if nothing has changed.

    Args:
        state: that of any partition.
        command: the result of `parse_command`.
        given: its input.
        is_awaited: False if the sender has gone on, although the command has a `reply_to`.
        is_declared: whether the sender has applied the declaration of the job type.
    """
    if type(command) is not Enqueue and type(command) is not PutSchedule:
        return command
    if command.complete or not state.job_types.named(command.wire_name):
        return as_sent(command)
    is_awaited = is_awaited and command.reply_to is not None
    if is_declared or is_from_old_python(command):
        if is_awaited and _is_exposed(state, command):
            return invalid(command, "payload", NOT_ENCRYPTED)
        return as_sent(command)
    if _has_provisional_job(state, command):
        return as_sent(command)
    try:
        return _completed(state, command, given, is_awaited=is_awaited)
    except InvalidValue as error:
        if may_be_from_old_python(command) and not _is_exposed(state, command):
            return command
        return invalid(command, error.path[1:], error.message)


def _has_provisional_job(state: PartitionState, command: TypedCommand) -> bool:
    """Whether a command repeats one that was decided before its type was declared. Its job must stay one."""
    if not isinstance(command, Enqueue) or not command.provisional or command.job_id is None:
        return False
    return state.owns(command.job_id) and state.is_taken(command.job_id)


def is_complete_entry(command: Enqueue) -> bool:
    """Whether a follow-up or a call is taken as it is. Python's workers write an id, and never a queue."""
    if command.complete is not None:
        return command.complete
    return command.job_id is not None and command.queue is None and not command.without


def entry_as_declared(state: PartitionState, command: Enqueue, given: Mapping[str, Json]) -> Enqueue:
    """As `as_declared`, for a follow-up or the child of a call. Raises `InvalidValue`."""
    if is_complete_entry(command):
        return as_sent(command)
    return _completed(state, command, given, is_awaited=False)


def _completed(
    state: PartitionState, command: TypedT, given: Mapping[str, Json], *, is_awaited: bool
) -> TypedT:
    declaration = declaration_for(state.job_types.named(command.wire_name), named_queue(command))
    if declaration is None:
        return as_sent(command)
    if declaration.encrypted and _is_exposed(state, command):
        raise InvalidValue(NOT_ENCRYPTED, ".payload")
    return completed(with_stated_constants(command, given), declaration, is_awaited=is_awaited)[0]


def _is_exposed(state: PartitionState, job: TypedCommand | Enqueued) -> bool:
    declarations = state.job_types.named(job.wire_name)
    for declaration in declarations.values():
        if declaration.encrypted:
            queue = job.queue if isinstance(job, Enqueued) else named_queue(job)
            return is_exposed_in(declarations, queue, job.payload)
    return False


def warn_if_exposed(decision: Decision, event: Enqueued) -> None:
    """Point out a plain job of an encrypted type. A refusal would have lost it, since nobody waited."""
    if _is_exposed(decision.state, event):
        decision.warn_once(
            event,
            "encryption",
            "is stored in plain text, although its type is encrypted. Give the application that enqueues it "
            "the encryption, or put its schedule again with the keys",
        )


def may_expose(state: PartitionState, command: Command) -> bool:
    """Whether a command has the plain payload of an encrypted type."""
    return (type(command) is Enqueue or type(command) is PutSchedule) and _is_exposed(state, command)


def without_secrets(state: PartitionState, given: Mapping[str, Json]) -> bytes | None:
    """A command without its payload, if that is plain and may belong to an encrypted type. Otherwise None.

    It keeps only the fields that name the job, since an invalid command may have its arguments anywhere.
    """
    wire_name, payload = given.get("wire_name"), given.get("payload")
    if not isinstance(wire_name, str) or (isinstance(payload, dict) and "$encrypted" in payload):
        return None
    if not any(each.encrypted for each in state.job_types.named(wire_name).values()):
        return None
    return json.dumps({name: given[name] for name in _NAMES if isinstance(given.get(name), str)}).encode()
