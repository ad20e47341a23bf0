"""Gives a job what its type declares, before any rule sees it (docs/protocol/commands.md#declared-job-types).

The partition that first reads a command completes it, and only then forwards it to that of its queue.
"""

import json
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.state.partition import PartitionState
from tidelog_events.commands import Command, Enqueue, PutSchedule
from tidelog_events.completion import (
    NOT_ENCRYPTED,
    TypedCommand,
    TypedT,
    as_sent,
    completed,
    declaration_for,
    is_exposed,
    named_queue,
    with_stated_constants,
)
from tidelog_events.fields import InvalidValue
from tidelog_events.identity import CLIENT_PREFIX, DEFAULT_QUEUE, ClientId, is_generated, is_uuid7
from tidelog_events.jsontext import Json
from tidelog_events.parsing import Invalid, invalid
from tidelog_events.transitions import Enqueued

_NAMES: Final = ("type", "command_id", "actor", "wire_name", "queue", "job_id", "schedule_id")


def as_declared(
    state: PartitionState, command: Command | Invalid, given: Mapping[str, Json], *, is_awaited: bool = True
) -> Command | Invalid:
    """A command as the rules get it. It is the same object if nothing has changed.

    Args:
        state: that of any partition.
        command: the result of `parse_command`.
        given: its input.
        is_awaited: False if the sender has gone on, although the command has a `reply_to`.
    """
    if type(command) is Enqueue or type(command) is PutSchedule:
        return _as_declared(state, command, given, is_awaited and command.reply_to is not None)
    return command


def _as_declared(
    state: PartitionState, command: TypedT, given: Mapping[str, Json], is_awaited: bool
) -> TypedT | Invalid:
    if command.complete or not state.job_types.named(command.wire_name):
        return as_sent(command)
    try:
        if not _is_from_python(command):
            return _completed(state, _with_drawn_id(command), given, is_awaited=is_awaited)
        if is_awaited and _must_be_encrypted(state, command):
            raise InvalidValue(NOT_ENCRYPTED, ".payload")  # noqa: TRY301
    except InvalidValue as error:
        return invalid(command, error.path[1:], error.message)
    return command


def _is_from_python(command: TypedCommand) -> bool:
    """Whether Tidelog's own client has sent a command, and has not said that it lacks the job type.

    Only the ids that it draws have a checksum. Unlike a field or a header, that mark needs no room, passes
    through every outbox, and is on the commands of all releases.
    """
    if command.complete is not None or command.without:
        return False
    if isinstance(command, Enqueue) and (not is_complete_entry(command) or command.provisional):
        return False
    return _is_python_client(command.reply_to) or is_generated(command.command_id or "")


@lru_cache(maxsize=4_096)
def _is_python_client(client_id: ClientId | None) -> bool:
    return client_id is not None and is_generated(client_id.removeprefix(CLIENT_PREFIX))


def _with_drawn_id(command: TypedT) -> TypedT:
    """Make the id provisional if one was drawn for both the command and the job, as `tidelog.enqueue` does.

    That function cannot say so: an outbox has no headers, and engines of the last release refuse the field.
    """
    if not isinstance(command, Enqueue) or command.job_id is None or command.complete is not None:
        return command
    queue, _, key = command.job_id.partition("/")
    if key != command.command_id or not is_uuid7(key):
        return command
    has_queue = command.queue is not None or queue != DEFAULT_QUEUE
    return replace(command, provisional=("key",) if has_queue else ("queue", "key"))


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
    if declaration.encrypted and _must_be_encrypted(state, command):
        raise InvalidValue(NOT_ENCRYPTED, ".payload")
    return completed(with_stated_constants(command, given), declaration, is_awaited=is_awaited)[0]


def _is_exposed(state: PartitionState, job: TypedCommand | Enqueued) -> bool:
    """Whether a payload is plain, and each declaration that may apply to it is encrypted."""
    declarations = state.job_types.named(job.wire_name).values()
    for declaration in declarations:
        if declaration.encrypted and is_exposed(job.payload, declaration):
            queue = job.queue if isinstance(job, Enqueued) else named_queue(job)
            of_queue = [each for each in declarations if each.queue == queue]
            return all(each.encrypted for each in of_queue or declarations)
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


def _must_be_encrypted(state: PartitionState, command: TypedCommand) -> bool:
    """As `_is_exposed`, but not during the deploy that turns encryption on: some workers lack the keys."""
    if not _is_exposed(state, command):
        return False
    owners = state.job_types.named(command.wire_name)
    codes = [code for code in state.roster.declarations.code.values() if code.application in owners]
    variants = [(code.application, code.job_types.get(command.wire_name)) for code in codes]
    return not any(each and not each.encrypted and owners[owner].encrypted for owner, each in variants)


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
