"""The AsyncAPI document of the topics that other programs use, with the job types of an application.

It is made from the JSON Schemas of the messages and from the handlers' type hints. AsyncAPI requires that a
record matches exactly one message of its channel, so the general `enqueue` and `succeeded` exclude what the
message of a job type describes.
"""

import re
from collections.abc import Sequence
from inspect import getdoc
from typing import Any, Final, TypeAlias
from zlib import crc32

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode

from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.job_types import JobType
from tidelog.handler.json_schemas import AsWorkersConvert, WithAliases
from tidelog.handler.type_declaration import options_in
from tidelog.log.topics import Topics
from tidelog.values.envelope import KEY_ID
from tidelog_events.fields import Schema
from tidelog_events.parsing import COMMANDS_BY_TYPE
from tidelog_events.schemas import command_schema, reply_schema, transition_schema
from tidelog_events.transitions import TRANSITION_CLASSES
from tidelog_events.unset_fields import UNSET_FIELDS

_Job: TypeAlias = AnyJobDefinition | JobType[Any, Any]
"""A job type with its handler, or without."""

_INTRODUCTION: Final = """\
The topics of Tidelog, a background-job service, if its log is in Kafka. Tidelog receives commands, and \
sends events and replies. Values are plain JSON in UTF-8, without the framing of a schema registry. \
Consumers must set `isolation.level=read_committed`, and ignore types and fields that they do not know."""
_COMMANDS: Final = """\
The key is the name of the command's queue. Use Kafka's default partitioner, murmur2 of the key; librdkafka \
needs `partitioner=murmur2_random`. The key only selects the partition: the command must name its queue too. \
A command in another partition is forwarded, and may be overtaken."""
_TRANSITIONS: Final = "Every event. The key is a job id, queue or schedule id. A queue's events are in order."
_REPLIES: Final = "Replies to commands that have a `reply_to`, which is the key. `hello` has no key."
_REJECTS: Final = "Commands that were refused and have no usable `reply_to`, with their key and their bytes."
_STRING: Final[Schema] = {"type": "string"}
_ENVELOPE: Final[Schema] = {
    "description": "An encrypted value. In an enqueue, its plain text has the schema `payload.<job type>`.",
    "type": "object",
    "properties": {
        "$encrypted": {"const": 1},
        "key": {"type": "string", "pattern": f"^{KEY_ID.pattern}$"},
        "data_key": _STRING,
        "data": {"type": "string", "contentEncoding": "base64"},
    },
    "required": ["$encrypted", "key", "data"],
    "additionalProperties": False,
}
_UNSET_FIELDS: Final[Schema] = {
    "description": "The fields that the writer has not set, with their values. A writer need not use it.",
    "type": "object",
}
_WITH_NAMED_SCHEMAS: Final = {"properties", "patternProperties"}
_WITH_SCHEMAS: Final = {
    *("allOf", "anyOf", "oneOf", "not", "if", "then", "else"),
    *("items", "additionalItems", "contains", "additionalProperties", "propertyNames", "contentSchema"),
}


def asyncapi(
    topics: Topics, jobs: Sequence[_Job] = (), *, title: str = "Tidelog", is_encrypted: bool = False
) -> Schema:
    """The document, in AsyncAPI 3.0. With `is_encrypted`, the payloads of handlers must be envelopes."""
    schemas: dict[str, Schema] = {"Envelope": _ENVELOPE} if is_encrypted else {}
    schemas |= _topic_schemas()
    schemas |= _job_schemas([job for job in jobs if not _has_sink(job)], AsWorkersConvert(), "models")
    schemas |= _job_schemas([job for job in jobs if _has_sink(job)], WithAliases(), "sinks")
    for job in jobs:
        schemas |= _typed_message_schemas(job, schemas, is_encrypted=is_encrypted)
    schemas["all"] = _root_schema(schemas)
    channels = _channels(topics, jobs)
    return {
        "asyncapi": "3.0.0",
        "info": {"title": title, "version": "1", "description": _INTRODUCTION},
        "defaultContentType": "application/json",
        "channels": channels,
        "operations": {
            name: {
                "action": "receive" if name == "commands" else "send",
                "channel": {"$ref": f"#/channels/{name}"},
            }
            for name in channels
        },
        "components": {"schemas": schemas},
    }


def _topic_schemas() -> dict[str, Schema]:
    """The schemas of all commands, events and replies, and for each topic their union."""
    documents = {"commands": command_schema(), "transitions": transition_schema(), "replies": reply_schema()}
    schemas: dict[str, Schema] = {}
    for topic, document in documents.items():
        for name, each in document.pop("$defs").items():
            schemas[f"{topic}.{name}"] = {"title": _title(f"{topic}.{name}"), **_adapt(each, topic)}
        schemas[topic] = _adapt({key: value for key, value in document.items() if key[0] != "$"}, topic)
    return schemas


def _typed_message_schemas(job: _Job, schemas: dict[str, Schema], *, is_encrypted: bool) -> dict[str, Schema]:
    """The schemas of the `enqueue` and the `succeeded` of a job type."""
    name = _name(job)
    enqueue, succeeded = f"enqueue.{name}", f"succeeded.{name}"
    sent = _enqueue_fields(job, schemas[f"payload.{name}"], is_encrypted=is_encrypted)
    ended = _having({"wire_name": _constant(job.wire_name), "output": _value(f"output.{name}", is_encrypted)})
    return {
        enqueue: _narrowed(enqueue, schemas["commands.Enqueue"], sent),
        succeeded: _narrowed(succeeded, schemas["transitions.Succeeded"], ended),
    }


def _root_schema(schemas: dict[str, Schema]) -> Schema:
    return {
        "description": "No message has this schema. It lets a generator make all types from one root.",
        "type": "object",
        "properties": {name: _ref(name) for name in schemas if "." in name},
    }


def _channels(topics: Topics, jobs: Sequence[_Job]) -> dict[str, Schema]:
    """Each topic with its messages."""
    commands, events = _command_messages(jobs), _event_messages(jobs)
    reply = {"oneOf": [_ref("replies"), _array(_ref("replies"))]}
    replies = {"reply": _message("reply", reply, key={"type": ["string", "null"]})}
    reject = {
        "name": "reject",
        "contentType": "application/octet-stream",
        "headers": _having({"reason": _STRING}),
    }
    return {
        "commands": {"address": topics.commands, "description": _COMMANDS, "messages": commands},
        "transitions": {"address": topics.transitions, "description": _TRANSITIONS, "messages": events},
        "replies": {"address": topics.replies, "description": _REPLIES, "messages": replies},
        "rejects": {"address": topics.rejects, "description": _REJECTS, "messages": {"reject": reject}},
    }


def _command_messages(jobs: Sequence[_Job]) -> dict[str, Schema]:
    commands = {
        kind: _command(kind, _ref(f"commands.{cls.__name__}")) for kind, cls in COMMANDS_BY_TYPE.items()
    }
    commands["array"] = _message("array", _array(_ref("commands")), "Commands for one partition, in order.")
    for job in jobs:
        name = f"enqueue.{_name(job)}"
        description = getdoc(job if isinstance(job, JobType) else job.function)
        declared = job if isinstance(job, JobType) else job.job_type
        commands[name] = _command(name, _ref(name), description, _constant(job.queue))
        commands[name]["x-declared-options"] = options_in(declared.options.declaration)
    if jobs:
        _exclude(commands["enqueue"], [_identity(job) for job in jobs])
    return commands


def _event_messages(jobs: Sequence[_Job]) -> dict[str, Schema]:
    events = {cls.TYPE: _event(cls.TYPE, _ref(f"transitions.{cls.__name__}")) for cls in TRANSITION_CLASSES}
    for job in jobs:
        name = f"succeeded.{_name(job)}"
        events[name] = _event("succeeded", _ref(name)) | {"name": name}
    if jobs:
        _exclude(events["succeeded"], [_having({"wire_name": {"enum": [job.wire_name for job in jobs]}})])
    return events


def _message(name: str, payload: Schema, description: str | None = None, key: Schema = _STRING) -> Schema:
    described = {"description": description} if description else {}
    return {"name": name, **described, "payload": payload, "bindings": {"kafka": {"key": key}}}


def _command(name: str, payload: Schema, description: str | None = None, key: Schema = _STRING) -> Schema:
    headers = {"type": "object", "properties": {"traceparent": _STRING}}
    return _message(name, payload, description, key) | {"headers": headers}


def _event(kind: str, payload: Schema) -> Schema:
    headers = {"type": "object", "properties": {"type": {"const": kind}, "traceparent": _STRING}}
    return _message(kind, payload) | {"headers": headers}


def _enqueue_fields(job: _Job, arguments: Schema, *, is_encrypted: bool) -> Schema:
    """The fields of the command that creates a job of this type in its declared queue."""
    own = _identity(job)
    if is_encrypted and not isinstance(job, JobType):  # only its handler makes a type encrypted
        own["properties"]["payload"] = _ref("Envelope")
    else:
        own["properties"]["payload"] = _value(f"payload.{_name(job)}", is_encrypted)
    if "required" in arguments:
        own["required"].append("payload")
    return own


def _narrowed(name: str, general: Schema, own: Schema) -> Schema:
    """A message with the fields of a job type. It is a copy, since generators make poor types of `allOf`."""
    properties = general["properties"] | own["properties"]
    required = list(dict.fromkeys([*general["required"], *own["required"]]))
    return general | {"title": _title(name), "properties": properties, "required": required}


def _has_sink(job: _Job) -> bool:
    return not isinstance(job, JobType) and job.sink is not None


def _identity(job: _Job) -> Schema:
    """The schema that matches an enqueue of this job type, unless it names another queue."""
    identity = _having({"wire_name": _constant(job.wire_name)})
    identity["properties"]["queue"] = _constant(job.queue)
    identity["properties"]["job_id"] = _STRING | {"pattern": f"^{job.queue.replace('.', '[.]')}/"}
    return identity


def _exclude(message: Schema, cases: list[Schema]) -> None:
    message["payload"] = {"allOf": [message["payload"], {"not": {"anyOf": cases}}]}


def _value(name: str, is_encrypted: bool) -> Schema:
    return {"anyOf": [_ref(name), _ref("Envelope")]} if is_encrypted else _ref(name)


def _having(properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _constant(text: str) -> Schema:
    return _STRING | {"const": text}


def _array(item: Schema) -> Schema:
    return {"type": "array", "items": item, "minItems": 1, "maxItems": 1_000}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def _name(job: _Job) -> str:
    """The wire name in the characters that AsyncAPI allows. A checksum keeps changed names apart."""
    name = re.sub(r"[^A-Za-z0-9._-]", "_", job.wire_name)
    return name if name == job.wire_name else f"{name}-{crc32(job.wire_name.encode()):08x}"


def _title(name: str) -> str:
    """The name of a generated type: `enqueue.send-mail` becomes `EnqueueSendMail`."""
    return "".join(word[:1].upper() + word[1:] for word in re.split(r"[._-]", name))


def _job_schemas(jobs: Sequence[_Job], generator: GenerateJsonSchema, namespace: str) -> dict[str, Schema]:
    """The payload and the output of each job type, and their models. pydantic keeps equal names apart."""
    inputs: list[tuple[str, JsonSchemaMode, Any]] = []
    for job in jobs:
        inputs.append((f"payload.{_name(job)}", "validation", job.signature.schema))
        inputs.append((f"output.{_name(job)}", "serialization", job.signature.result_schema))
    references, found = generator.generate_definitions(inputs)
    models: dict[str, Schema] = {str(name): model for name, model in found.items()}
    schemas: dict[str, Schema] = {}
    for (name, mode), reference in references.items():
        model = models.pop(reference["$ref"].removeprefix("#/$defs/"))
        schema = model["properties"].get("value", {}) if mode == "serialization" else _as_payload(model)
        schemas[name] = _adapt(schema, namespace) | {"title": _title(name)}
    for job in jobs:
        if job.signature.keeps_extra_fields:
            schemas[f"payload.{_name(job)}"]["properties"][UNSET_FIELDS] = _UNSET_FIELDS
    for name, model in models.items():
        if _must_name_unset_fields(model):
            model["properties"][UNSET_FIELDS] = _UNSET_FIELDS
        schemas[f"{namespace}.{name}"] = _adapt(model, namespace)
    return schemas


def _as_payload(arguments: Schema) -> Schema:
    """Change the model of a handler's arguments into the schema of its payloads."""
    for argument in arguments["properties"].values():
        argument.pop("default", None)  # it is always null, and only marks the argument as optional
    if "required" not in arguments:
        arguments["type"] = ["object", "null"]
    return arguments


def _must_name_unset_fields(model: Schema) -> bool:
    """Whether a model has optional fields, and would refuse the member that lists the unset ones."""
    is_closed = model.get("additionalProperties", True) is not True
    return is_closed and bool(model.get("properties", {}).keys() - model.get("required", ()))


def _adapt(schema: Any, namespace: str) -> Any:
    """Convert JSON Schema 2020-12 to AsyncAPI's dialect of draft 7, with references to its components."""
    if isinstance(schema, list):
        return [_adapt(each, namespace) for each in schema]
    if not isinstance(schema, dict):
        return schema
    adapted = dict(schema)
    # A worker needs the discriminator field in the payload, even if the field has a default.
    if isinstance(tag := adapted.pop("discriminator", None), dict):
        adapted["required"] = [tag["propertyName"]]
    if "prefixItems" in adapted:
        adapted |= {"additionalItems": adapted.get("items", True), "items": adapted.pop("prefixItems")}
    for key, value in adapted.items():
        if key == "$ref":
            adapted[key] = value.replace("#/$defs/", f"#/components/schemas/{namespace}.")
        elif key in _WITH_NAMED_SCHEMAS:
            adapted[key] = {name: _adapt(each, namespace) for name, each in value.items()}
        elif key in _WITH_SCHEMAS:
            adapted[key] = _adapt(value, namespace)
    return adapted
