"""What the code of an application declares, as its workers announce it (docs/protocol/commands.md)."""

from typing import Annotated, Final, TypeAlias

import msgspec

from tidelog_events.bounds import MAX_SCHEMA_BYTES, MAX_WIRE_NAME_CHARS
from tidelog_events.fields import (
    QUEUE,
    SCHEDULE_ID,
    TAGS,
    Field,
    InvalidValue,
    QueueField,
    json_within,
    list_of,
    map_of,
    object_of,
    seconds,
    shared,
    text,
)
from tidelog_events.identity import QueueName, ScheduleId
from tidelog_events.instants import SECOND, Micros
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.key_texts import parse_template
from tidelog_events.limits import Limits
from tidelog_events.retry import DEFAULT_RETRY, RetryPolicy
from tidelog_events.specs import PriorityField
from tidelog_events.template_values import TemplateValue
from tidelog_events.wire import NO_TAGS, Tags

USUAL_INTERVAL: Final = Micros(15 * SECOND)
"""How often a partition hears from each of its workers, unless these are many."""
LONGEST_WATCH: Final = Micros(75 * SECOND)
"""How often a partition hears from each worker of a very large fleet, whose claims wait this long."""
LONGEST_INTERVAL: Final = Micros(300 * SECOND)
"""How often a partition hears from a worker that has neither a queue nor a schedule there."""
MAX_PART_BYTES: Final = 400_000
MAX_PARTS: Final = 100
MAX_ANNOUNCED_QUEUES: Final = 5_000
"""So many of the longest names fit into a record beside a part."""

_WIRE_NAME: Final = text(1, MAX_WIRE_NAME_CHARS)


def _map_by(key: Field, what: str, cls: type[msgspec.Struct]) -> Field:
    """An object whose keys are valid values of a field."""

    def check_keys(values: dict[str, object]) -> dict[str, object]:
        for name in values:
            try:
                key.read(name)
            except InvalidValue as error:
                raise InvalidValue(f"has a key that is no {what}: it {error.message}") from None
        return values

    return map_of(object_of(cls)).then(check_keys, propertyNames=key.schema)


LimitsByQueue: TypeAlias = Annotated[
    dict[QueueName, Limits],
    _map_by(QUEUE, "queue name", Limits).described(
        "The limits by queue. A queue without limits has an empty object."
    ),
]


def _check_template(template: str) -> str:
    try:
        parse_template(template)
    except ValueError as error:
        raise InvalidValue(f"must be a template: {error}") from None
    return template


def _check_tags(tags: Tags) -> Tags:
    for tag in tags:
        _check_template(tag if isinstance(tag, str) else tag[1])
    return tags


_TemplateField: TypeAlias = Annotated[str, text(1).then(_check_template)]
_SchemaField: TypeAlias = Annotated[JsonBytes, json_within(MAX_SCHEMA_BYTES)]


class DeclaredDebounce(msgspec.Struct, frozen=True, gc=False):
    """The debounce of a job type. Its `key` is a template."""

    key: _TemplateField
    quiet_seconds: Annotated[Micros, seconds()]
    at_most_seconds: Annotated[Micros, seconds()]


class JobTypeDeclaration(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, cache_hash=True):
    """A job type: the `queue` and the options of its jobs, and the `retry` policy of its handler.

    The keys and the texts of tags are templates, and `values` says where a payload has what they name.
    With `has_validators`, code of the type may change these values as it reads them. `arguments_schema` and
    `result_schema` are JSON Schemas, if the type has them. The payloads of an `encrypted` type must never be
    stored in plain text.
    """

    queue: QueueField
    retry: Annotated[RetryPolicy, shared(object_of(RetryPolicy))] = DEFAULT_RETRY
    priority: PriorityField | None = None
    key: _TemplateField | None = None
    unique_key: _TemplateField | None = None
    concurrency_key: _TemplateField | None = None
    order_key: _TemplateField | None = None
    continue_on_failure: bool = False
    debounce: DeclaredDebounce | None = None
    data_key: _TemplateField | None = None
    tags: Annotated[Tags, TAGS.then(_check_tags)] = NO_TAGS
    values: Annotated[tuple[TemplateValue, ...], list_of(object_of(TemplateValue))] = ()
    has_validators: bool = False
    arguments_schema: _SchemaField = NULL
    result_schema: _SchemaField = NULL
    encrypted: bool = False


class WorkerDeclaration(msgspec.Struct, gc=False, omit_defaults=True):
    """What the code of a worker declares in all partitions, or one part of that.

    `job_types` are those of its handlers, by wire name. It also runs the `other_handlers`, which belong to no
    application. `schedules` has only ids: the worker sends a `put_schedule` for each.
    """

    job_types: Annotated[
        dict[str, JobTypeDeclaration], _map_by(_WIRE_NAME, "wire name", JobTypeDeclaration)
    ] = {}
    other_handlers: Annotated[tuple[str, ...], list_of(_WIRE_NAME)] = ()
    limits: LimitsByQueue = {}
    schedules: Annotated[tuple[ScheduleId, ...], list_of(SCHEDULE_ID)] = ()
