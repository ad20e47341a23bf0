"""Generates the JSON Schemas of commands, events, replies and job records, for programs in other languages.

They are generated from the classes that encode and decode the messages, so they always match the code.
Commands must not have unknown fields. Events and replies may have some, which readers must ignore
(docs/protocol/events.md).

`python -m tidelog_events.schemas FOLDER` writes the files. The project keeps them in `docs/schemas`.
"""

import json
import sys
from collections.abc import Iterable
from dataclasses import is_dataclass
from enum import StrEnum
from inspect import getdoc
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, Final, Literal, get_args, get_origin, get_type_hints

from msgspec import NODEFAULT, UNSET, Struct, UnsetType, structs

from tidelog_events.codec import REPLIES
from tidelog_events.fields import DeclaredField, Schema, declared_fields
from tidelog_events.instants import Instant, Micros
from tidelog_events.jsontext import NULL, JsonBytes, loads
from tidelog_events.parsing import COMMANDS_BY_TYPE
from tidelog_events.record import JobRecord
from tidelog_events.replies import CancelRequestedPush, Hello, InvalidReply, Reply, Result
from tidelog_events.specs import LATER_FIELDS
from tidelog_events.transitions import TRANSITION_CLASSES
from tidelog_events.wire import Tags, encode

DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
_NULL: Final[Schema] = {"type": "null"}
_TAG_TEXT: Final[Schema] = {"type": "string", "minLength": 1}
_TAG: Final[Schema] = {
    "anyOf": [
        _TAG_TEXT,
        {"type": "object", "minProperties": 1, "maxProperties": 1, "additionalProperties": _TAG_TEXT},
    ]
}
_TYPES: Final[dict[Any, Schema]] = {
    float: {"type": "number"},
    str: {"type": "string"},
    int: {"type": "integer"},
    bool: {"type": "boolean"},
    NoneType: _NULL,
    Instant: {"type": "string", "format": "date-time"},
    Micros: {"type": "number"},
    JsonBytes: {},
    Tags: {"type": "array", "items": _TAG},
}


def schemas() -> dict[str, Schema]:
    """Generate all schemas, by file name."""
    return {
        "commands.json": command_schema(),
        "transitions.json": transition_schema(),
        "replies.json": reply_schema(),
        "job-record.json": record_schema(),
    }


def command_schema() -> Schema:
    """The commands that clients may send (docs/protocol/commands.md).

    Every valid command matches the schema. So do some invalid ones: with contradictions between fields, more
    than 32 distinct tags, more than 512 levels of nesting, or lone surrogates.
    """
    classes = tuple(COMMANDS_BY_TYPE.values())
    one_of = [_reference(cls) for cls in classes]
    description = "A command: the value of a record on `commands`."
    return _document("commands", description, classes, title="Command", oneOf=one_of)


def transition_schema() -> Schema:
    """The events of the log (docs/protocol/events.md). Types that are not listed match, too."""
    known = [cls.TYPE for cls in TRANSITION_CLASSES]
    return _document(
        "transitions",
        "An event: the value of a record on `transitions`. Ignore types and fields that are not listed here.",
        TRANSITION_CLASSES,
        **_open_union(
            "Event", TRANSITION_CLASSES, _having("type", {"type": "string", "not": {"enum": known}})
        ),
    )


def reply_schema() -> Schema:
    """The replies of engines (docs/protocol/events.md). Types that are not listed match, too."""
    kinds: dict[type, list[str]] = {}
    for kind in COMMANDS_BY_TYPE:
        kinds.setdefault(REPLIES.get(kind, Reply), []).append(kind)
    classes = (Hello, CancelRequestedPush, InvalidReply, *kinds)
    invalid: Schema = {"const": Result.INVALID.value, "type": "string"}
    is_valid = {"not": _having("result", invalid)}
    known = [Hello.TYPE, "cancel_requested", *COMMANDS_BY_TYPE]
    unknown = _having("type", {"type": ["string", "null"], "not": {"enum": known}}) | is_valid
    document = _document(
        "replies",
        "A reply: the value of a record on `replies`. Ignore types and fields that are not listed here.",
        classes,
        **_open_union("Reply", classes, unknown),
    )
    # The classes of replies do not say which records they describe.
    found = document["$defs"]
    found[InvalidReply.__name__]["properties"]["result"] = invalid
    for cls, names in kinds.items():
        found[cls.__name__]["properties"]["type"] = {"enum": names, "type": "string"}
        found[cls.__name__] |= is_valid
    return document


def record_schema() -> Schema:
    """The JobRecord (docs/protocol/events.md)."""
    return _document("job-record", "The current state of a job.", (JobRecord,), **_reference(JobRecord))


def _document(name: str, description: str, classes: Iterable[type], **keywords: Any) -> Schema:
    return {
        "$schema": DIALECT,
        "$id": f"urn:tidelog:schema:{name}:1",
        "description": description,
        **keywords,
        "$defs": definitions(classes, is_closed=name == "commands"),
    }


def definitions(classes: Iterable[type], *, is_closed: bool = False) -> dict[str, Schema]:
    """The schemas of messages and dataclasses, and of those that they contain, by name."""
    return {
        cls.__name__: _definition(cls, is_closed=is_closed)
        for cls in sorted(_with_parts(classes), key=lambda cls: cls.__name__)
    }


def _reference(cls: type) -> Schema:
    return {"$ref": f"#/$defs/{cls.__name__}"}


def _having(name: str, value: Schema) -> Schema:
    return {"type": "object", "properties": {name: value}, "required": [name]}


def _open_union(noun: str, classes: Iterable[type], unknown: Schema) -> Schema:
    """One of the classes, or a message of a later release.

    Generators make types of a union, but not of conditions. The classes have a union of their own, because
    TypeScript cannot select a member by its `type` if another member takes any string there.
    """
    return {
        "title": f"Any{noun}",
        "oneOf": [
            {"title": f"Known{noun}", "oneOf": [_reference(cls) for cls in classes]},
            {"title": f"Unknown{noun}", **unknown},
        ],
    }


def _has_definition(hint: Any) -> bool:
    return isinstance(hint, type) and (issubclass(hint, Struct | StrEnum) or is_dataclass(hint))


def _with_parts(classes: Iterable[type]) -> set[type]:
    """Add the classes that the fields refer to."""
    found: set[type] = set()
    todo: list[Any] = list(classes)
    while todo:
        hint = todo.pop()
        todo += get_args(hint)
        if _has_definition(hint) and hint not in found:
            found.add(hint)
            todo += () if issubclass(hint, StrEnum) else get_type_hints(hint).values()
    return found


def _definition(cls: type, *, is_closed: bool) -> Schema:
    described = {"description": getdoc(cls)}
    if issubclass(cls, StrEnum):
        return {**described, "enum": [member.value for member in cls], "type": "string"}
    if not issubclass(cls, Struct):
        fields = {name: _type(hint) for name, hint in get_type_hints(cls).items()}
        return {**described, "type": "object", "properties": fields, "required": list(fields)}
    properties: dict[str, Schema] = {}
    required: list[str] = []
    config = cls.__struct_config__
    if config.tag_field is not None:
        properties[config.tag_field] = {"const": config.tag, "type": "string"}
        required.append(config.tag_field)
    for field in structs.fields(cls):
        is_optional = field.default is not NODEFAULT  # the value of a `default_factory` is always written
        has_value = is_optional and field.default not in (None, UNSET, NULL)
        default = {"default": loads(encode(field.default))} if has_value else {}
        if is_closed:
            declared = declared_fields(cls)[field.name]
            properties[field.name] = _nullable(declared) | default
            is_required = field.required
        else:
            is_left_out = is_optional and (config.omit_defaults or field.default is UNSET)
            is_required = field.required or not (is_left_out or field.name in LATER_FIELDS)
            properties[field.name] = _type(field.type, without_null=is_left_out)
            if not is_required:
                properties[field.name] = properties[field.name] | default
        if is_required:
            required.append(field.name)
    closed = {"additionalProperties": False} if is_closed else {}
    return {**described, "type": "object", "properties": properties, "required": required, **closed}


def _nullable(declared: DeclaredField) -> Schema:
    """The schema of a field in a command. Optional fields accept null."""
    schema = declared.field.schema
    if declared.is_required and not declared.takes_null:
        return schema
    described = {"description": schema["description"]} if "description" in schema else {}
    choice = {name: value for name, value in schema.items() if name != "description"}
    return {**({"anyOf": [choice, _NULL]} if choice else {}), **described}


def _type(hint: Any, *, without_null: bool = False) -> Schema:
    """The schema of a field in an event, reply or record."""
    hint = getattr(hint, "__supertype__", hint)
    if hint in _TYPES:
        return _TYPES[hint]
    if _has_definition(hint):
        return _reference(hint)
    arguments = get_args(hint)
    if get_origin(hint) is Annotated:
        return _type(arguments[0], without_null=without_null)
    if get_origin(hint) is Literal:
        return {"const": arguments[0], **_type(type(arguments[0]))}
    if get_origin(hint) in {list, tuple}:
        return {"type": "array", "items": _type(arguments[0])}
    if get_origin(hint) is dict:
        return {"type": "object", "additionalProperties": _type(arguments[1])}
    left_out = (UnsetType, NoneType) if without_null else (UnsetType,)
    choices = [_type(part) for part in arguments if part not in left_out]
    return choices[0] if len(choices) == 1 else {"anyOf": choices}


def write(folder: Path) -> None:
    """Write all schemas into a folder."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, schema in schemas().items():
        (folder / name).write_text(as_text(schema), encoding="utf-8")


def as_text(schema: Schema) -> str:
    """Format a schema as it is written to its file."""
    return json.dumps(schema, indent=2, ensure_ascii=False) + "\n"


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python -m tidelog_events.schemas FOLDER")
    write(Path(sys.argv[1]))
