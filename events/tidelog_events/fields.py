"""Validates the fields of commands, and describes them for the JSON Schema (docs/protocol/commands.md).

The annotations in the class of a command say what each field accepts: `queue: Annotated[QueueName, QUEUE]`.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from functools import cache, lru_cache
from types import NoneType
from typing import Annotated, Any, Final, NamedTuple, TypeAlias, TypeVar, get_args, get_origin, get_type_hints

from msgspec import UNSET, Struct, UnsetType, structs

from tidelog_events import bounds
from tidelog_events.identity import (
    JOB_ID_PATTERN,
    KNOWN_JOB_ID_PATTERN,
    QUEUE_PATTERN,
    ClientId,
    CommandId,
    JobId,
    QueueName,
    ScheduleId,
    WorkerId,
)
from tidelog_events.instants import (
    MAX_SECONDS,
    TIME_PATTERN,
    Instant,
    Micros,
    NotAnInstant,
    from_seconds,
    parse_instant,
)
from tidelog_events.jsontext import HugeInt, Json, JsonBytes, NotStorable, dumps, loads
from tidelog_events.started_for import counted_tags
from tidelog_events.wire import NO_TAGS, Tag, Tags

Schema: TypeAlias = dict[str, Any]


class InvalidValue(ValueError):
    """A value is invalid. `path` leads from the field to the invalid part: `[1].job_id`."""

    def __init__(self, message: str, path: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.path = path


@dataclass(frozen=True, eq=False, slots=True)
class Field:
    """What a field accepts. `read` converts a JSON value, or raises `InvalidValue`."""

    read: Callable[[Any], Any]
    schema: Schema

    def described(self, description: str) -> Field:
        """Copy this field, with a description for the schema."""
        return Field(self.read, {**self.schema, "description": description})

    def then(self, check: Callable[[Any], Any], **schema: object) -> Field:
        """Copy this field, with another check, which may also change the value."""
        read = self.read
        return Field(lambda value: check(read(value)), {**self.schema, **schema})


def _string(value: Any) -> str:
    if not isinstance(value, str):
        raise InvalidValue("must be a string")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise InvalidValue("must not contain a lone surrogate") from None
    return value


def text(min_chars: int = 0, max_chars: int | None = None) -> Field:
    """A string."""

    def read(value: Any) -> str:
        found = value if type(value) is str and value.isascii() else _string(value)
        if len(found) < min_chars:
            raise InvalidValue(f"has {len(found)} characters; at least {min_chars} required")
        if max_chars is not None and len(found) > max_chars:
            raise InvalidValue(f"has {len(found)} characters; at most {max_chars} are allowed")
        return found

    limits = {"minLength": min_chars or None, "maxLength": max_chars}
    return Field(read, {"type": "string", **{name: limit for name, limit in limits.items() if limit}})


def matching(pattern: str, form: str) -> Field:
    """A string that matches all of a regular expression. `form` describes it in the error message."""
    compiled = re.compile(pattern, re.ASCII)

    def read(value: Any) -> str:
        if not isinstance(value, str) or compiled.fullmatch(value) is None:
            raise InvalidValue(f"must be {form}")
        return value

    return Field(read, {"type": "string", "pattern": f"^{pattern}$"})


def whole_number(minimum: int | None = None, maximum: int | None = None) -> Field:
    """An integer of any size between the bounds."""

    def read(value: Any) -> int:
        if type(value) is HugeInt:  # any number beyond all bounds, attempts and leases
            value = -(1 << 63) if value.digits.startswith("-") else 1 << 63
        if type(value) is not int:
            raise InvalidValue("must be an integer")
        if minimum is not None and value < minimum:
            raise InvalidValue(f"must be at least {minimum}")
        if maximum is not None and value > maximum:
            raise InvalidValue(f"must be at most {maximum}")
        return value

    limits = {"minimum": minimum, "maximum": maximum}
    schema = {name: limit for name, limit in limits.items() if limit is not None}
    return Field(read, {"type": "integer", **schema})


def seconds(*, positive: bool = False) -> Field:
    """A duration in seconds. A positive one is at least a microsecond after rounding."""

    def read(value: Any) -> Micros:
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise InvalidValue("must be a number of seconds")
        if not 0 <= value <= MAX_SECONDS or (positive and value == 0):
            raise InvalidValue(
                f"must be {'more than ' if positive else ''}0 and at most {MAX_SECONDS} seconds"
            )
        return Micros(max(from_seconds(value), 1)) if positive else from_seconds(value)

    return Field(
        read, {"type": "number", "exclusiveMinimum" if positive else "minimum": 0, "maximum": MAX_SECONDS}
    )


def choice(members: type[Enum]) -> Field:
    """A value of an enumeration."""
    by_value = {member.value: member for member in members}

    def read(value: Any) -> Enum:
        found = by_value.get(value) if isinstance(value, str) else None
        if found is None:
            raise InvalidValue(f"must be one of {', '.join(by_value)}")
        return found

    return Field(read, {"$ref": f"#/$defs/{members.__name__}"})


def list_of(item: Field, *, min_items: int | None = None, max_items: int | None = None) -> Field:
    """A list. The error names the first invalid item."""

    def read(value: Any) -> tuple[Any, ...]:
        if not isinstance(value, list):
            raise InvalidValue("must be a list")
        if min_items is not None and len(value) < min_items:
            raise InvalidValue(f"has {len(value)} entries; at least {min_items} required")
        if max_items is not None and len(value) > max_items:
            raise InvalidValue(f"has {len(value)} entries; at most {max_items} are allowed")
        found = []
        for each in value:
            try:
                found.append(item.read(each))
            except InvalidValue as error:
                raise InvalidValue(error.message, f"[{len(found)}]{error.path}") from None
        return tuple(found)

    limits = {"minItems": min_items, "maxItems": max_items}
    return Field(
        read,
        {"type": "array", "items": item.schema, **{name: limit for name, limit in limits.items() if limit}},
    )


def map_of(item: Field) -> Field:
    """An object with any keys. The error names the first invalid value."""

    def read(value: Any) -> dict[str, Any]:
        if not isinstance(value, dict):
            raise InvalidValue("must be an object")
        found = {}
        for key, each in value.items():
            try:
                found[_string(key)] = item.read(each)
            except InvalidValue as error:
                raise InvalidValue(error.message, f".{key}{error.path}") from None
        return found

    return Field(read, {"type": "object", "additionalProperties": item.schema})


def _read_boolean(value: Any) -> bool:
    if not isinstance(value, bool):
        raise InvalidValue("must be true or false")
    return value


def _read_json(value: Any) -> JsonBytes:
    try:
        return dumps(value)
    except NotStorable as error:
        raise InvalidValue(f"must be a JSON value without {error}") from None


def json_within(max_bytes: int) -> Field:
    """A JSON value with a bound, above which the command is `Invalid`."""

    def read(value: Any) -> JsonBytes:
        found = _read_json(value)
        if len(found) > max_bytes:
            raise InvalidValue(f"has {len(found)} bytes of compact JSON; at most {max_bytes} are allowed")
        return found

    return Field(read, {"description": f"At most {max_bytes} bytes of compact JSON."})


def _read_time(value: Any) -> Instant:
    if not isinstance(value, str):
        raise InvalidValue("must be a time as a string, such as 2026-01-31T09:00:00Z")
    try:
        return parse_instant(value)
    except NotAnInstant as error:
        raise InvalidValue(f"is {error}") from None


_TAG_TEXT: Final = text(1, bounds.MAX_TAG_CHARS)


def _read_tag(value: Any) -> Tag:
    if isinstance(value, dict) and len(value) == 1:
        ((key, value),) = value.items()
        return _TAG_TEXT.read(key), _TAG_TEXT.read(value)
    if not isinstance(value, str):
        raise InvalidValue("must be a string, or an object with exactly one pair of strings")
    return _TAG_TEXT.read(value)  # type: ignore[no-any-return]


def _read_distinct_tags(tags: tuple[Tag, ...]) -> Tags:
    distinct = Tags(tags)
    if len(distinct) > bounds.MAX_TAGS and counted_tags(distinct) > bounds.MAX_TAGS:
        raise InvalidValue(f"has {len(distinct)} different tags; at most {bounds.MAX_TAGS} are allowed")
    return distinct or NO_TAGS


def _printable(value: str) -> str:
    if not value.isprintable():
        raise InvalidValue("must consist of printable characters")
    return value


CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def _without_control_characters(value: str) -> str:
    if not value.isprintable() and CONTROL_CHARACTER.search(value) is not None:
        raise InvalidValue("must not contain control characters")
    return value


_NO_CONTROL_CHARACTERS: Final = r"^[^\u0000-\u001f\u007f-\u009f]*$"


def printable_text(max_chars: int) -> Field:
    """A string of printable characters that is not empty."""
    return text(1, max_chars).then(_printable, pattern=_NO_CONTROL_CHARACTERS)


_TAG: Final = Field(
    _read_tag,
    {
        "anyOf": [
            _TAG_TEXT.schema,
            {
                "type": "object",
                "minProperties": 1,
                "maxProperties": 1,
                "propertyNames": _TAG_TEXT.schema,
                "additionalProperties": _TAG_TEXT.schema,
            },
        ]
    },
)
BOOLEAN: Final = Field(_read_boolean, {"type": "boolean"})
JSON: Final = Field(_read_json, {})
QUEUE: Final = matching(QUEUE_PATTERN, f"1 to {bounds.MAX_QUEUE_CHARS} characters of A-Z a-z 0-9 . _ -")
JOB_ID: Final = matching(KNOWN_JOB_ID_PATTERN, "a job id: <queue>/<key>")

QueueField = Annotated[QueueName, QUEUE]
KnownJobId = Annotated[JobId, JOB_ID]
ChosenJobId = Annotated[JobId, matching(JOB_ID_PATTERN, "a job id: <queue>/<key>")]
SCHEDULE_ID = matching(JOB_ID_PATTERN, "a schedule id: <queue>/<name>")
ScheduleIdField = Annotated[ScheduleId, SCHEDULE_ID]
WorkerIdField = Annotated[WorkerId, printable_text(bounds.MAX_WORKER_ID_CHARS)]
ClientIdField = Annotated[ClientId, printable_text(bounds.MAX_CLIENT_ID_CHARS)]
CommandIdField = Annotated[
    CommandId,
    text(0, bounds.MAX_COMMAND_ID_CHARS).then(_without_control_characters, pattern=_NO_CONTROL_CHARACTERS),
]
ControlKeyField = Annotated[
    str,
    text(1, bounds.MAX_CONTROL_KEY_CHARS).then(_without_control_characters, pattern=_NO_CONTROL_CHARACTERS),
]
TruncatedText = Annotated[str, text().then(bounds.cut_text)]
JsonField = Annotated[JsonBytes, JSON]
TIME = Field(_read_time, {"type": "string", "format": "date-time", "pattern": f"^{TIME_PATTERN}$"})
TimeField = Annotated[Instant, TIME]
TAGS: Final = (
    list_of(_TAG)
    .then(_read_distinct_tags)
    .described(f"A set in order of first appearance; at most {bounds.MAX_TAGS} distinct tags.")
)
TagsField = Annotated[Tags, TAGS]


class DeclaredField(NamedTuple):
    """A field in the class of a command."""

    field: Field
    is_required: bool
    takes_null: bool
    """Whether null is a value. In other optional fields it means that the field is absent."""


def _field_of(hint: Any) -> Field:
    """What a field with this annotation accepts."""
    if get_origin(hint) is Annotated:
        return next(part for part in hint.__metadata__ if isinstance(part, Field))
    if isinstance(hint, type):
        if issubclass(hint, Enum):
            return choice(hint)
        if issubclass(hint, bool):
            return BOOLEAN
        if issubclass(hint, Struct):
            return shared(object_of(hint)) if hint.__struct_config__.frozen else object_of(hint)
    (only,) = (part for part in get_args(hint) if part not in (NoneType, UnsetType))
    return _field_of(only)


def shared(field: Field) -> Field:
    """Copy a field so that equal values, such as retry policies, are checked once and share one object."""

    @lru_cache(maxsize=256)
    def read_text(text: JsonBytes) -> Any:
        return field.read(loads(text))

    def read(value: Any) -> Any:
        try:
            return read_text(dumps(value))
        except NotStorable:
            return field.read(value)

    return Field(read, field.schema)


def _allows_null(hint: Any) -> bool:
    return NoneType in get_args(hint.__origin__ if get_origin(hint) is Annotated else hint)


@cache
def declared_fields(cls: type[Struct]) -> dict[str, DeclaredField]:
    """The fields of a class by name, in the order of validation."""
    hints = get_type_hints(cls, include_extras=True)
    return {
        field.name: DeclaredField(
            _field_of(hints[field.name]),
            field.required,
            _allows_null(hints[field.name]) and (field.required or field.default is UNSET),
        )
        for field in structs.fields(cls)
    }


@lru_cache(maxsize=1_024)  # a program sends the same fields again and again
def _fields_to_read(cls: type[Struct], *names: str) -> list[tuple[str, Callable[[Any], Any], DeclaredField]]:
    """The named and the required fields with their readers, in the order of validation.

    Raises `InvalidValue` for an unknown name.
    """
    fields = declared_fields(cls)
    for name in names:
        if name not in fields and name != cls.__struct_config__.tag_field:
            raise InvalidValue("is an unknown field", f".{name}")
    return [
        (name, declared.field.read, declared)
        for name, declared in fields.items()
        if declared.is_required or name in names
    ]


def object_of(cls: type[Struct]) -> Field:
    """A JSON object with the fields of a class."""

    def read(value: Any) -> Struct:
        if not isinstance(value, dict):
            raise InvalidValue("must be an object")
        return read_fields(cls, value)

    return Field(read, {"$ref": f"#/$defs/{cls.__name__}"})


StructT = TypeVar("StructT", bound=Struct)


def read_fields(cls: type[StructT], given: Mapping[str, Json]) -> StructT:
    """Create an object of a class from JSON fields.

    Raises:
        InvalidValue: names the first unknown field, or else the first invalid one in the order of the class.
    """
    values: dict[str, Any] = {}
    for name, read, declared in _fields_to_read(cls, *given):
        value = given.get(name)
        if value is not None:
            try:
                values[name] = read(value)
            except InvalidValue as error:
                raise InvalidValue(error.message, f".{name}{error.path}") from None
        elif declared.takes_null and name in given:
            values[name] = None
        elif declared.is_required:
            raise InvalidValue("is required", f".{name}")
    return cls(**values)
