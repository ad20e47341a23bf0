"""The headers of a record of `commands` that engines heed (docs/protocol/commands.md#headers).

An engine refuses a field that it does not know, but ignores such a header. So the fields that workers
send, and that earlier engines lack, travel in a header. That needs no negotiation, and holds even if such
an engine takes over while the command is in the log. Each release needs a header of its own for that, because
an engine also refuses an unknown field in a header that it reads.
"""

from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

from msgspec.structs import fields, replace

from tidelog.log.port import NewRecord
from tidelog_events.codec import encode_command
from tidelog_events.commands import (
    Claim,
    Command,
    Enqueue,
    Outcome,
    OutcomeRow,
    PollSteps,
    PutSchedule,
    RecordStep,
    Report,
    ReturnedOutcome,
    StepCommand,
)
from tidelog_events.completion import TypedT, as_sent
from tidelog_events.instants import SECOND
from tidelog_events.jsontext import Json, dumps
from tidelog_events.parsing import read_object
from tidelog_events.steps import StepKind
from tidelog_events.wire import encode

Header: TypeAlias = tuple[str, bytes]

CAN_WAIT: Final = ("can-wait", b"1")
"""The sender goes on without a reply, so the commands of this record may share a later transaction."""
UNAWAITED: Final = ("unawaited", b"1")
"""The caller has not waited for the reply, so a refused command of this record also goes to `rejects`."""
DECLARED: Final = ("declared", b"1")
"""The sender has applied the declarations of the job types to the commands of this record."""
_FIELDS_OF_0_12: Final = "new-fields"
_FIELDS_OF_0_13: Final = "new-fields-13"
_NEW_FIELDS: Final = frozenset({_FIELDS_OF_0_12, _FIELDS_OF_0_13})
_OF_COMPLETION: Final = ("complete", "provisional", "without", "unvalidated")
_DEFAULTS: Final = {field.name: field.default for cls in (Claim, OutcomeRow) for field in fields(cls)}
"""The encoder leaves out a duration only if it is the default object itself. An equal one is written."""


def command_record(
    topic: str, partition: int, key: bytes, command: Command, headers: tuple[Header, ...] = ()
) -> NewRecord:
    """The record of a command, which engines of the last release accept too."""
    value, new_fields = split_command(command)
    return NewRecord(topic, partition, key, value, headers + new_fields)


def split_command(command: Command) -> tuple[bytes, tuple[Header, ...]]:
    """Encode a command without its new fields, and as headers those of them that it has."""
    new: dict[str, object] = {}
    if isinstance(command, StepCommand) and command.follows is not None:
        new = {"follows": command.follows}
        command = replace(command, follows=None)
    elif type(command) is Claim and command.prefetch:  # the older engine would ignore the worker's promise
        new = {"prefetch": command.prefetch, "start_within": command.start_within}
        command = replace(command, prefetch=0, start_within=_DEFAULTS["start_within"])
    elif type(command) is Report and any(rows := list(map(_new_fields_of, command.outcomes))):
        new = {"outcomes": rows}
        command = replace(command, outcomes=list(map(_without_new_fields, command.outcomes)))
    headers: tuple[Header, ...] = ((_FIELDS_OF_0_12, encode(new)),) if new else ()
    if type(command) is PollSteps and command.wait_ends is not None:
        headers += ((_FIELDS_OF_0_13, encode({"wait_ends": command.wait_ends})),)
        command = replace(command, wait_ends=None)
    elif type(command) is Enqueue or type(command) is PutSchedule:
        command, headers = _split_completion(command)
    elif type(command) is Report:
        command, of_work = _split_work(command)
        value, of_entries = _split_entries(encode_command(command))
        return value, headers + of_work + of_entries
    elif type(command) is RecordStep and command.kind is StepKind.CALL:
        value, of_entries = _split_entries(encode_command(command))
        return value, headers + of_entries
    return encode_command(command), headers


def _split_completion(command: TypedT) -> tuple[TypedT, tuple[Header, ...]]:
    """An engine that applies no declarations needs none of the fields about them."""
    sent = as_sent(replace(command, unvalidated=()) if command.unvalidated else command)
    if sent is command:
        return command, ()
    values = {name: getattr(command, name, None) for name in _OF_COMPLETION}
    stated = {name: value for name, value in values.items() if value not in (None, ())}
    return sent, ((_FIELDS_OF_0_13, encode(stated)),)


def _split_work(command: Report) -> tuple[Report, tuple[Header, ...]]:
    """Nearly every row has `worked`, so the header has a plain list with a number or null for each."""
    rows = command.outcomes
    worked = [None if row.worked is None else row.worked / SECOND for row in rows]
    if worked.count(None) == len(rows):
        return command, ()
    command = replace(command, outcomes=[replace(row, worked=None) for row in rows])
    return command, ((_FIELDS_OF_0_13, encode({"worked": worked})),)


def _split_entries(value: bytes) -> tuple[bytes, tuple[Header, ...]]:
    """Take `unvalidated` out of the follow-ups and the children of calls in an encoded command."""
    if b'"unvalidated":' not in value:
        return value, ()
    given = read_object(value)
    new = [
        {"unvalidated": entry.pop("unvalidated")} if "unvalidated" in entry else {}
        for entry in _entries_in(given)
    ]
    return (dumps(given), ((_FIELDS_OF_0_13, encode({"entries": new})),)) if any(new) else (value, ())


def _entries_in(given: dict[str, Json]) -> Iterator[dict[str, Json]]:
    """The follow-ups and the children of calls in a `report` or a `record_step`, which may be invalid."""
    yield from _objects_in([given.get("value")])
    for row in _objects_in(given.get("outcomes")):
        yield from _objects_in(row.get("follow_ups"))
        yield from _objects_in([call.get("value") for call in _objects_in(row.get("next_calls"))])


def _objects_in(items: Json) -> list[dict[str, Json]]:
    return [item for item in items if isinstance(item, dict)] if isinstance(items, list) else []


def whole_command(record: NewRecord) -> bytes:
    """The value of a `command_record`, with the fields that it has in a header."""
    if all(name not in _NEW_FIELDS for name, _ in record.headers):
        return record.value or b""
    given = read_object(record.value)
    add_new_fields(given, record.headers)
    return dumps(given)


def _new_fields_of(row: Outcome) -> dict[str, object]:
    new: dict[str, object] = {"waited": row.waited} if row.waited else {}
    if type(row) is ReturnedOutcome:
        new |= {name: True for name in ("unstarted", "pause_key") if getattr(row, name)}
    return new


def _without_new_fields(row: Outcome) -> Outcome:
    if type(row) is ReturnedOutcome:
        return replace(row, waited=_DEFAULTS["waited"], unstarted=False, pause_key=False)
    return replace(row, waited=_DEFAULTS["waited"])


def add_new_fields(given: dict[str, Json], headers: Iterable[tuple[str, bytes | None]]) -> None:
    """Add the fields in the headers of a record to one of its commands. Raises `NotACommand`."""
    for name, value in headers:
        if name in _NEW_FIELDS:
            new = read_object(value)
            if "outcomes" in new:
                _add_to_each(_objects_in(given.get("outcomes")), new.pop("outcomes"))
            if "entries" in new:
                _add_to_each(_entries_in(given), new.pop("entries"))
            if isinstance(worked := new.pop("worked", None), list):
                for row, seconds in zip(_objects_in(given.get("outcomes")), worked, strict=False):
                    row["worked"] = seconds
            given |= new


def _add_to_each(objects: Iterable[dict[str, Json]], additions: Json) -> None:
    for addition, each in zip(_objects_in(additions), objects, strict=False):
        each.update(addition)
