"""What the code of an application declares, as its workers announce it (docs/protocol/commands.md)."""

from typing import Annotated, TypeAlias

import msgspec

from tidelog_events.bounds import MAX_SCHEMA_BYTES
from tidelog_events.fields import (
    TAGS,
    InvalidValue,
    QueueField,
    json_within,
    list_of,
    object_of,
    seconds,
    shared,
    text,
)
from tidelog_events.instants import Micros
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.key_texts import parse_template
from tidelog_events.retry import DEFAULT_RETRY, RetryPolicy
from tidelog_events.specs import PriorityField
from tidelog_events.template_values import TemplateValue
from tidelog_events.wire import NO_TAGS, Tags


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


class JobTypeDeclaration(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A job type: the `queue` and the options of its jobs, and the `retry` policy of its handler.

    The keys and the texts of tags are templates, and `values` says where a payload has what they name.
    `arguments_schema` and `result_schema` are JSON Schemas, if the type has them. The payloads of an
    `encrypted` type must never be stored in plain text.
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
    arguments_schema: _SchemaField = NULL
    result_schema: _SchemaField = NULL
    encrypted: bool = False
