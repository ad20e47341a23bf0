"""Completes an `enqueue` or a `put_schedule` from its job type (docs/protocol/commands.md).

Engines do that for every sender. A front does it first only if it must know the job's id, or encrypts.
Functions raise `InvalidValue`, whose message never quotes a value of the payload.
"""

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from msgspec.structs import replace

from tidelog_events.bounds import MAX_DATA_KEY_CHARS, MAX_TAGS
from tidelog_events.commands import Enqueue, PutSchedule
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.declared_options import declared_options
from tidelog_events.fields import InvalidValue, read_fields
from tidelog_events.identity import JobId, QueueName, queue_of
from tidelog_events.jsontext import NULL, Json, JsonBytes, loads
from tidelog_events.options import (
    DECLARED_OPTIONS,
    NOT_IN_SCHEDULES,
    REMOVABLE_OPTIONS,
    TEMPLATE_OPTIONS,
    OptionTrait,
    options_with,
)
from tidelog_events.specs import DebounceSpec
from tidelog_events.started_for import counted_tags
from tidelog_events.template_values import UnfitArgument
from tidelog_events.wire import Tags, merged_tags, read_tag

TypedCommand: TypeAlias = Enqueue | PutSchedule
"""A command that names a job type."""
TypedT = TypeVar("TypedT", bound=TypedCommand)
Declarations: TypeAlias = Mapping[str, JobTypeDeclaration]
"""The declarations of one wire name, by application."""

_CONSTANTS: Final = options_with(OptionTrait.CONSTANT)
_DEFAULTS: Final = {name: getattr(Enqueue(wire_name=""), name) for name in _CONSTANTS}
_ALL_TEMPLATES: Final = frozenset(TEMPLATE_OPTIONS)
_KEY_FIELDS: Final = tuple(name for name in Enqueue.__struct_fields__ if name in REMOVABLE_OPTIONS)
_NO_ARGUMENTS: Final = (NULL, b"{}")
_MAX_SHOWN_CHARS: Final = 100
_WITHOUT: Final = 'To do without an option that the job type declares, name it in "without"'

NOT_ENCRYPTED: Final = (
    "is plain text, but the job type is encrypted. Send it through a client, a monitor or a command line "
    "that has the application's keys, or send an envelope"
)


def outlasts_erasure(job_id: str) -> str:
    """Why the plain payload of a signal is refused for this job, and what to do."""
    return (
        f"payload would stay readable after the data key of {job_id} is erased. Send it through a client "
        "that has the application's keys, or start the monitor or the command with --app"
    )


def named_queue(command: TypedCommand) -> QueueName | None:
    """The queue that the sender has chosen, if any."""
    if isinstance(command, PutSchedule):
        return queue_of(command.schedule_id)
    if "queue" in command.provisional or (command.queue is None and command.job_id is None):
        return None
    return command.target_queue


def declaration_for(declarations: Declarations, queue: str | None) -> JobTypeDeclaration | None:
    """The declaration that applies to a job, for which the sender may have named a queue."""
    if len(declarations) < 2:
        return next(iter(declarations.values()), None)
    of_queue = {each for each in declarations.values() if each.queue == queue}
    first, *others = of_queue or set(declarations.values())
    if others:
        owners = ", ".join(f"{name!r} in {each.queue}" for name, each in sorted(declarations.items()))
        raise InvalidValue(
            f"is declared differently by {owners}. Name a queue that only one of them has, rename a job "
            "type, or retire an application that is gone",
            ".wire_name",
        )
    return first


def with_stated_constants(command: TypedT, given: Mapping[str, Json]) -> TypedT:
    """Note the options that the sender has set, perhaps to their defaults, which the command cannot show."""
    if given.keys().isdisjoint(_CONSTANTS):
        return command
    stated = [name for name in _CONSTANTS if given.get(name) is not None and name not in command.without]
    return replace(command, without=(*command.without, *stated)) if stated else command


def as_sent(command: TypedT) -> TypedT:
    """The command without the fields that only say how to complete it."""
    if isinstance(command, Enqueue) and command.provisional:
        command = replace(command, provisional=())
    if command.complete is not None or command.without:
        command = replace(command, complete=None, without=())
    return command


def completed(
    command: TypedT, declaration: JobTypeDeclaration, *, is_awaited: bool
) -> tuple[TypedT, str | None]:
    """The command with each declared option that it does not override, and the name of its data key.

    Unknown and missing arguments are refused only if the sender `is_awaited`. Otherwise the job may be meant
    for the workers of the next deploy, and is kept even if its keys cannot be derived.
    """
    if is_awaited:
        _check_arguments(command.payload, declaration)
    if not _has_options(declaration) and not getattr(command, "provisional", ()):
        return _with_options(command, declaration, {}), None
    skipped = _overridden(command)
    if isinstance(command, PutSchedule):
        _check_schedulable(declaration, skipped)
    if is_opaque(command.payload):
        _check_opaque(command, declaration, skipped)
        skipped |= _ALL_TEMPLATES
    try:
        options = declared_options(command.wire_name, declaration, command.payload, without=skipped)
    except UnfitArgument as error:
        if declaration.data_key is not None or _has_right_names(command.payload, declaration):
            raise InvalidValue(f"does not fit its job type: {error}", ".payload") from None
        skipped |= _ALL_TEMPLATES
        options = declared_options(command.wire_name, declaration, NULL, without=skipped)
    if declaration.has_validators:
        command = _with_unvalidated(command, declaration, skipped)
    data_key: Any = options.pop("data_key", None)
    return _with_options(command, declaration, options), data_key


@lru_cache(maxsize=4_096)
def _has_options(declaration: JobTypeDeclaration) -> bool:
    plain = JobTypeDeclaration(declaration.queue)
    return any(getattr(declaration, name) != getattr(plain, name) for name in DECLARED_OPTIONS)


def _overridden(command: TypedCommand) -> set[str]:
    skipped = set(command.without)
    if isinstance(command, PutSchedule) or (command.job_id is not None and "key" not in command.provisional):
        skipped.add("key")
    for name in _KEY_FIELDS:
        if getattr(command, name, None) is not None:
            skipped.add(name)
    return skipped


def _with_unvalidated(command: TypedT, declaration: JobTypeDeclaration, skipped: set[str]) -> TypedT:
    """Record which options come from the payload as it was sent. Only a worker can run the validators."""
    derived = {name for name in TEMPLATE_OPTIONS if getattr(declaration, name) and name not in skipped}
    derived.update(command.unvalidated)
    return replace(command, unvalidated=tuple(name for name in TEMPLATE_OPTIONS if name in derived))


def _with_options(command: TypedT, declaration: JobTypeDeclaration, options: dict[str, Any]) -> TypedT:
    """Keys and tags are valid as they are rendered, so only their combinations are checked."""
    key = options.pop("key", None)
    for name in _CONSTANTS:
        if name in options and (name in command.without or getattr(command, name) != _DEFAULTS[name]):
            del options[name]
    if "tags" in options:
        options["tags"] = _all_tags(command.tags, options["tags"])
    if "debounce" in options:
        options["debounce"] = read_fields(DebounceSpec, options["debounce"])
    if isinstance(command, Enqueue):
        options["queue"] = queue = named_queue(command) or declaration.queue
        options["job_id"] = _job_id(command, queue, key)
        options["provisional"] = ()
    command = replace(command, complete=None, without=(), **options)
    if key is not None and getattr(command, "debounce", None) is not None:
        raise InvalidValue(f"would lose its changes to the declared key. {_WITHOUT}", ".debounce")
    try:
        command.validate()
    except InvalidValue as error:
        raise InvalidValue(f"{error.message}. {_WITHOUT}", error.path) from None
    return command


def _all_tags(own: Tags, declared: list[Json]) -> Tags:
    added = list(map(read_tag, declared))
    tags = Tags(dict.fromkeys(merged_tags(own, added) if own else added))
    if counted_tags(tags) > MAX_TAGS:
        raise InvalidValue(
            f"has {len(tags)} tags with the declared ones; at most {MAX_TAGS} are allowed", ".tags"
        )
    return tags


def _job_id(command: Enqueue, queue: QueueName, key: str | None) -> JobId | None:
    """A provisional key stays unless one is declared, so that a repeat has the same id."""
    if key is None and command.job_id is not None:
        key = command.job_id.partition("/")[2]
    return None if key is None else JobId(f"{queue}/{key}")


def _check_schedulable(declaration: JobTypeDeclaration, skipped: set[str]) -> None:
    for option in NOT_IN_SCHEDULES:
        if getattr(declaration, option) is not None and option not in skipped:
            raise InvalidValue(
                f"names a job type that declares a {option}, which no job of a schedule can have. Schedule "
                "another job, which starts this one as a follow-up",
                ".wire_name",
            )


# Payloads that an engine cannot read (docs/how-to/encryption.md, docs/how-to/large-values.md)


def _wrapper_of(payload: bytes) -> dict[str, Json] | None:
    """The fields of an envelope, or of the reference to a large value. None for any other payload."""
    if payload.find(b'"$encrypted"') < 0 and not payload.startswith(b'{"$large":'):
        return None
    fields = loads(payload)
    return fields if isinstance(fields, dict) and ("$encrypted" in fields or "$large" in fields) else None


def is_opaque(payload: bytes) -> bool:
    """Whether a payload is encrypted, or the reference to a large value."""
    return _wrapper_of(payload) is not None


def data_key_of(payload: bytes) -> tuple[str, str] | None:
    """The id and the name of the data key that a payload is encrypted with, if any."""
    match _wrapper_of(payload):
        case {"key": str(key), "data_key": str(name)} if max(len(key), len(name)) <= MAX_DATA_KEY_CHARS:
            return key, name
    return None


def is_exposed(payload: bytes, declaration: JobTypeDeclaration) -> bool:
    """Whether a job type is encrypted, and this payload of it is not. One without arguments need not be."""
    if not declaration.encrypted or payload.startswith(b'{"$encrypted":'):
        return False
    if payload in _NO_ARGUMENTS:
        return declaration.data_key is not None
    return (wrapper := _wrapper_of(payload)) is None or wrapper.get("key") is None


def is_exposed_in(declarations: Declarations, queue: str | None, payload: bytes) -> bool:
    """Whether `is_exposed` holds for each declaration that may apply to a job in this queue."""
    candidates = [each for each in declarations.values() if each.queue == queue] or declarations.values()
    return bool(candidates) and all(is_exposed(payload, each) for each in candidates)


def _check_opaque(command: TypedCommand, declaration: JobTypeDeclaration, skipped: set[str]) -> None:
    """The sender of a payload that cannot be read must have derived the keys and the tags itself."""
    wrapper = _wrapper_of(command.payload) or {}
    if missing := ", ".join(_missing(command, declaration, skipped, wrapper)):
        raise InvalidValue(
            f"is encrypted or large, so the job must bring what its type declares: {missing}. Derive that as "
            'the type does, or name it in "without"',
            ".payload",
        )
    is_moved = isinstance(command, Enqueue) and "queue" in command.provisional
    if is_moved and wrapper.get("key") is not None and declaration.queue not in command.routing_keys():
        raise InvalidValue(f"is encrypted for another queue. Name the queue {declaration.queue}", ".payload")


def _missing(
    command: TypedCommand, declaration: JobTypeDeclaration, skipped: set[str], wrapper: dict[str, Json]
) -> Iterator[str]:
    for option in ("key", *_KEY_FIELDS):
        if getattr(declaration, option) is not None and option not in skipped:
            yield option
    if declaration.data_key is not None and "data_key" not in skipped and wrapper.get("data_key") is None:
        yield "data_key"
    if declaration.tags and "tags" not in skipped:
        pairs = {tag[0] for tag in declaration.tags if not isinstance(tag, str)}
        if not command.tags or not pairs <= {tag[0] for tag in command.tags if not isinstance(tag, str)}:
            yield "tags"


# Arguments


class _Parameters(NamedTuple):
    known: frozenset[str]
    required: tuple[str, ...]


@lru_cache(maxsize=4_096)
def _parameters_in(schema: JsonBytes) -> _Parameters | None:
    """None unless the schema is that of an object with a closed set of members."""
    match loads(schema):
        case {"properties": dict(properties), "additionalProperties": False, **rest}:
            required = rest.get("required")
            names = [name for name in required if isinstance(name, str)] if isinstance(required, list) else []
            return _Parameters(frozenset(properties), tuple(names))
    return None


def _has_right_names(payload: JsonBytes, declaration: JobTypeDeclaration) -> bool:
    try:
        _check_arguments(payload, declaration)
    except InvalidValue:
        return False
    return True


def _check_arguments(payload: JsonBytes, declaration: JobTypeDeclaration) -> None:
    """Refuse a payload with an unknown argument, or without a required one.

    Values are left to the worker. Its validators may convert any value, which no JSON Schema shows.
    """
    if (parameters := _parameters_in(declaration.arguments_schema)) is None:
        return
    arguments = {} if payload == NULL else loads(payload)
    if not isinstance(arguments, dict):
        raise InvalidValue("must be an object with the arguments of the job by name", ".payload")
    if arguments.keys() == parameters.known or is_opaque(payload):
        return
    for name in arguments:
        if name not in parameters.known and not name.startswith("$"):  # such members are Tidelog's
            raise InvalidValue(_unknown(name[:_MAX_SHOWN_CHARS], parameters, arguments), ".payload")
    for name in parameters.required:
        if name not in arguments:
            raise InvalidValue(f"lacks the argument {name!r}", ".payload")


def _unknown(name: str, parameters: _Parameters, arguments: Mapping[str, Json]) -> str:
    known = sorted(parameters.known)
    near = get_close_matches(name, [each for each in known if each not in arguments], n=1)
    advice = f"Write {near[0]!r} if you mean that" if near else f"The job has: {', '.join(known) or 'none'}"
    return f"has the unknown argument {name!r}. {advice}"
