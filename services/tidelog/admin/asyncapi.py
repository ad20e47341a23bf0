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
    for topic, document in (
        ("commands", command_schema()),
        ("transitions", transition_schema()),
        ("replies", reply_schema()),
    ):
        for name, each in document.pop("$defs").items():
            schemas[f"{topic}.{name}"] = {"title": _title(f"{topic}.{name}"), **_adapt(each, topic)}
        schemas[topic] = _adapt({key: value for key, value in document.items() if key[0] != "$"}, topic)
    schemas |= _job_schemas([job for job in jobs if not _has_sink(job)], AsWorkersConvert(), "models")
    schemas |= _job_schemas([job for job in jobs if _has_sink(job)], WithAliases(), "sinks")

    commands = {
        kind: _command(kind, _ref(f"commands.{cls.__name__}")) for kind, cls in COMMANDS_BY_TYPE.items()
    }
    commands["array"] = _message("array", _array(_ref("commands")), "Commands for one partition, in order.")
    events = {cls.TYPE: _event(cls.TYPE, _ref(f"transitions.{cls.__name__}")) for cls in TRANSITION_CLASSES}
    for job in jobs:
        name = _name(job)
        if job.signature.keeps_extra_fields:
            schemas[f"payload.{name}"]["properties"][UNSET_FIELDS] = _UNSET_FIELDS
        enqueue, succeeded = f"enqueue.{name}", f"succeeded.{name}"
        own = _enqueue_fields(job, schemas[f"payload.{name}"], is_encrypted=is_encrypted)
        schemas[enqueue] = _narrowed(enqueue, schemas["commands.Enqueue"], own)
        description = getdoc(job if isinstance(job, JobType) else job.function)
        commands[enqueue] = _command(enqueue, _ref(enqueue), description, _constant(job.queue))
        declared = job if isinstance(job, JobType) else job.job_type
        commands[enqueue]["x-declared-options"] = options_in(declared.options.declaration)
        fields = {"wire_name": _constant(job.wire_name), "output": _value(f"output.{name}", is_encrypted)}
        schemas[succeeded] = _narrowed(succeeded, schemas["transitions.Succeeded"], _having(fields))
        events[succeeded] = _event("succeeded", _ref(succeeded)) | {"name": succeeded}
    if jobs:
        _exclude(commands["enqueue"], [_identity(job) for job in jobs])
        _exclude(events["succeeded"], [_having({"wire_name": {"enum": [job.wire_name for job in jobs]}})])
    schemas["all"] = {
        "description": "No message has this schema. It lets a generator make all types from one root.",
        "type": "object",
        "properties": {name: _ref(name) for name in schemas if "." in name},
    }

    reply = {"oneOf": [_ref("replies"), _array(_ref("replies"))]}
    replies = {"reply": _message("reply", reply, key={"type": ["string", "null"]})}
    reject = {
        "name": "reject",
        "contentType": "application/octet-stream",
        "headers": _having({"reason": _STRING}),
    }
    channels = {
        "commands": {"address": topics.commands, "description": _COMMANDS, "messages": commands},
        "transitions": {"address": topics.transitions, "description": _TRANSITIONS, "messages": events},
        "replies": {"address": topics.replies, "description": _REPLIES, "messages": replies},
        "rejects": {"address": topics.rejects, "description": _REJECTS, "messages": {"reject": reject}},
    }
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
        schema = models.pop(reference["$ref"].removeprefix("#/$defs/"))
        if mode == "serialization":
            schema = schema["properties"].get("value", {})
        else:
            for argument in schema["properties"].values():
                # The default is always null, and only marks the argument as optional.
                argument.pop("default", None)
            if "required" not in schema:
                schema["type"] = ["object", "null"]
        schemas[name] = _adapt(schema, namespace) | {"title": _title(name)}
    for model in models.values():
        is_closed = model.get("additionalProperties", True) is not True
        if is_closed and model.get("properties", {}).keys() - model.get("required", ()):
            model["properties"][UNSET_FIELDS] = _UNSET_FIELDS
    return schemas | {f"{namespace}.{name}": _adapt(model, namespace) for name, model in models.items()}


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
