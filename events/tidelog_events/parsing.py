"""Parses and validates commands (docs/protocol/commands.md)."""

from collections.abc import Mapping
from typing import Any, Final

from tidelog_events import commands, roster_commands
from tidelog_events.bounds import cut_text
from tidelog_events.codec import MAX_ARRAY
from tidelog_events.commands import Command
from tidelog_events.fields import InvalidValue, declared_fields, read_fields
from tidelog_events.identity import ClientId, CommandId
from tidelog_events.jsontext import Json, NotJson, loads
from tidelog_events.wire import Message, typed_classes

COMMANDS_BY_TYPE: Final = {
    cls.TYPE: cls for module in (commands, roster_commands) for cls in typed_classes(vars(module), Command)
}


class NotACommand(ValueError):
    """The value of a record is not a JSON object, so there is no client to reply to."""


class Invalid(Message):
    """The reason why a command is `Invalid`: its first invalid field.

    Attributes:
        type: as sent, or None if it is not a string.
        command_id: as sent, or None if it is absent or invalid.
        reply_to: as sent, or None if it is absent or invalid.
    """

    type: str | None
    command_id: CommandId | None
    reply_to: ClientId | None
    field: str
    message: str


def read_object(raw: bytes | None) -> dict[str, Json]:
    """The JSON object in the value of a record. Raises `NotACommand`."""
    if raw is None:
        raise NotACommand("the record has no value")
    try:
        value = loads(raw)
    except NotJson as error:
        raise NotACommand(str(error)) from None
    if not isinstance(value, dict):
        raise NotACommand(
            f"a command must be a JSON object, and an array must hold 1 to {MAX_ARRAY:,} of them"
        )
    return value


def parse_command(given: Mapping[str, Json]) -> Command | Invalid:
    """Validate a command. Returns `Invalid` with the first invalid field, in the order of the contract."""
    kind = given.get("type")
    cls = COMMANDS_BY_TYPE.get(kind) if isinstance(kind, str) else None
    if cls is None:
        return _invalid(given, InvalidValue(f"must be one of {', '.join(COMMANDS_BY_TYPE)}", ".type"))
    try:
        command = read_fields(cls, given)
        command.validate()
    except InvalidValue as error:
        return _invalid(given, error)
    return command


def _invalid(given: Mapping[str, Json], error: InvalidValue) -> Invalid:
    kind = given.get("type")
    field = _encodable(error.path[1:])
    return Invalid(
        type=_encodable(kind) if isinstance(kind, str) else None,
        command_id=_valid_or_none(given, "command_id"),
        reply_to=_valid_or_none(given, "reply_to"),
        field=field,
        message=f"{field} {error.message}",
    )


def invalid(command: Command, field: str, message: str) -> Invalid:
    """The reason why an engine rejects a command whose fields are valid."""
    return Invalid(
        type=command.TYPE,
        command_id=command.command_id,
        reply_to=command.reply_to,
        field=field,
        message=f"{field} {message}",
    )


def _valid_or_none(given: Mapping[str, Json], name: str) -> Any:
    value = given.get(name)
    try:
        return None if value is None else declared_fields(Command)[name].field.read(value)
    except InvalidValue:
        return None


def _encodable(text: str) -> str:
    """Truncate a string, and replace lone surrogates, so that a reply can contain it."""
    return cut_text(text.encode(errors="replace").decode())
