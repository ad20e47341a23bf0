"""The contract's commands as operations of the API, mostly from `operations.py`, and the erasure of keys."""

import asyncio
import hashlib
import logging
import re
from collections.abc import Sequence
from dataclasses import dataclass
from inspect import getdoc
from typing import Annotated, Any, Final

from fastapi import Query, Request
from msgspec.structs import replace
from starlette.responses import Response

from tidelog.client.building.checking import check_command, check_data_key, check_rate
from tidelog.client.building.ids import new_id
from tidelog.client.errors import MAX_ATOMIC_JOBS, BatchTooLarge, CommandRefused, Duplicate, InvalidCommand
from tidelog.client.rerun import MAX_GENERATION
from tidelog.log.port import RecordTooLarge
from tidelog.monitor.api.bodies import json_body, json_text, parse, split_array
from tidelog.monitor.api.common import (
    PATH_PATTERNS,
    POSITION,
    V1,
    Key,
    Queue,
    connections_of,
    field_schema,
    json_response,
    permitted,
    returns,
    schema_of,
)
from tidelog.monitor.api.idempotency import REUSED, IdempotencyKeys
from tidelog.monitor.connections import Connections
from tidelog.monitor.operations import OPERATIONS, authorized, command_of, execute, prepare_rerun, submit
from tidelog.monitor.problems import Problem
from tidelog.monitor.security.access import Access, Scope
from tidelog.monitor.security.limits import MAX_BODY_BYTES
from tidelog_events import commands
from tidelog_events.bounds import MAX_DATA_KEY_CHARS, MAX_RATE
from tidelog_events.codec import REPLIES
from tidelog_events.commands import Command, Enqueue, PutSchedule, TriggerSchedule
from tidelog_events.fields import declared_fields
from tidelog_events.identity import DEFAULT_QUEUE, JobId
from tidelog_events.jsontext import Json
from tidelog_events.limits import with_strict_burst
from tidelog_events.replies import EnqueueReply, Reply, Result
from tidelog_events.states import CatchUp

_erasure_logger = logging.getLogger("tidelog.monitor.api.erasure")

_OURS: Final = frozenset(
    {"type", "command_id", "reply_to", "actor", "provisional", "complete", "unvalidated"}
)
"""Fields that the monitor sets."""
_FIELDS: Final = {"{key}": "job_id", "{name}": "schedule_id", "{queue}": "queue"}
"""Maps a path parameter to the command's field that the path identifies."""
_DEFAULTS: Final[dict[type[Command], dict[str, Json]]] = {PutSchedule: {"catch_up": CatchUp.COALESCE.value}}
"""Defaults as in the Python client. Those of the log's format cannot change, because writers omit them."""
_ETAG: Final = r'^(W/)?"(-?[0-9]{1,18})"$'
_IF_MATCH: Final = {
    "name": "If-Match",
    "in": "header",
    "description": "The ETag of the job. If the job has changed since, the result is `Changed`.",
    "schema": {"type": "string", "pattern": _ETAG},
}
_IDEMPOTENCY_KEY: Final = {
    "name": "Idempotency-Key",
    "in": "header",
    "description": "Any string. A repeated request with the same key enqueues nothing else.",
    "schema": {"type": "string", "minLength": 1, "maxLength": 255},
}


def _declare(cls: type[Command], scope: Scope, route: str) -> None:
    """Add the operation that sends a command."""
    method, path = route.split()
    subject = next(name for part, name in _FIELDS.items() if part in path)
    hidden = _OURS | {subject}
    has_body = bool(declared_fields(cls).keys() - hidden)
    is_guarded = "if_version" in declared_fields(cls)
    defaults = _DEFAULTS.get(cls, {})

    async def send(request: Request, access: Access = permitted(scope)) -> Response:
        fields = read_fields(cls, await json_body(request) if has_body else None, hidden)
        fields |= {name: value for name, value in defaults.items() if fields.get(name) is None}
        fields[subject] = "/".join(request.path_params.values())
        if is_guarded and (etag := request.headers.get("if-match")) is not None:
            fields["if_version"] = _version(etag)
        if cls is TriggerSchedule and (key := idempotency_key(request)) is not None:
            fields["command_id"] = _digest(access.name, key)
        return reply_response(await execute(connections_of(request), access, cls, fields))

    extra: dict[str, Any] = {
        "parameters": [
            *(
                {
                    "name": name,
                    "in": "path",
                    "required": True,
                    "schema": {"type": "string", "pattern": pattern},
                }
                for name, pattern in PATH_PATTERNS.items()
                if f"{{{name}}}" in path
            ),
            *([_IF_MATCH] if is_guarded else []),
            *([_IDEMPOTENCY_KEY] if cls is TriggerSchedule else []),
        ]
    }
    if has_body:
        schema = schema_of(cls, hidden)
        for name, value in defaults.items():
            schema["properties"][name] = {**schema["properties"][name], "default": value}
        extra["requestBody"] = {
            "required": bool(schema["required"]),
            "content": {"application/json": {"schema": schema}},
        }
    V1.add_api_route(
        path,
        send,
        methods=[method],
        operation_id=cls.TYPE,
        summary=(getdoc(cls) or "").partition("\n")[0].rstrip("."),
        responses=returns(REPLIES.get(cls.TYPE, Reply)),
        openapi_extra=extra,
    )


for _cls, _operation in OPERATIONS.items():
    if _operation.route is not None:
        _declare(_cls, _operation.scope, _operation.route)


def read_fields(cls: type[Command], body: Json, hidden: frozenset[str] = _OURS) -> dict[str, Json]:
    """The fields of a command in a body. Raises `InvalidCommand` for an unknown or reserved one."""
    if body is None:
        return {}
    if not isinstance(body, dict):
        raise Problem(422, "The body must be a JSON object.")
    allowed = declared_fields(cls).keys() - hidden
    for name in body:
        if name not in allowed:
            shown = name[:100].encode(errors="replace").decode()
            raise InvalidCommand(shown, f"{shown} is an unknown field")
    return dict(body)


def reply_response(reply: Reply, status: int = 200) -> Response:
    """The reply of an engine, with its position."""
    return json_response(reply, status, {POSITION: positions([reply])})


def positions(replies: Sequence[Reply]) -> str:
    """The last event of each partition that the replies know of."""
    newest: dict[int, int] = {}
    for reply in replies:
        newest[reply.partition] = max(reply.sequence, newest.get(reply.partition, 0))
    return ",".join(f"{partition}-{sequence}" for partition, sequence in newest.items())


def _version(etag: str) -> int:
    matched = re.match(_ETAG, etag, re.ASCII)
    if matched is None:
        raise Problem(422, "The header If-Match must be the ETag of the job.")
    return int(matched[2])


def idempotency_key(request: Request) -> str | None:
    """The header `Idempotency-Key`."""
    key = request.headers.get("idempotency-key")
    if key is not None and not 1 <= len(key) <= 255:
        raise Problem(422, "The header Idempotency-Key must have 1 to 255 characters.")
    return key


def _digest(*parts: str | bytes) -> str:
    """A short digest of several strings, valid as the key of a job."""
    found = hashlib.sha256()
    for part in parts:
        encoded = part.encode("utf-8", "surrogateescape") if isinstance(part, str) else part
        found.update(len(encoded).to_bytes(8, "big") + encoded)
    return found.hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class Enqueued:
    """The reply for each job of an array, in the same order."""

    replies: list[EnqueueReply]


_JOB: Final = schema_of(Enqueue, _OURS)


@V1.post(
    "/jobs",
    status_code=201,
    operation_id="enqueue",
    summary="Create a job",
    responses={**returns(EnqueueReply, 201), **returns(Enqueued)},
    openapi_extra={
        "parameters": [_IDEMPOTENCY_KEY],
        "requestBody": {
            "required": True,
            "content": {
                "application/json": {
                    "schema": {"anyOf": [_JOB, {"type": "array", "items": _JOB, "maxItems": MAX_ATOMIC_JOBS}]}
                }
            },
        },
    },
)
async def enqueue(
    request: Request, access: Access = permitted(Scope.ENQUEUE, queue_in_body=True)
) -> Response:
    """Without a `job_id`, one is generated. An array is written to the log completely or not at all.

    The response to an array has a reply for each job, since some may exist already.

    With the header `Idempotency-Key`, the id comes from it. Then the same request may be sent again: it has
    the same result, and another request with that key is a `Duplicate`.
    """
    text, key = await json_text(request, MAX_BODY_BYTES), idempotency_key(request)
    items = split_array(text)
    digest = "" if key is None else _digest(text)  # once, since there may be 10,000 jobs
    connections, jobs = connections_of(request), []
    for index, item in enumerate([text] if items is None else items):
        command = await _enqueue_of(connections, access, parse(item), key, index, digest)
        jobs.append(await connections.prepared(command))
        await asyncio.sleep(0)  # other requests are served in between
    keys: IdempotencyKeys = request.app.state.idempotency_keys
    uses: dict[str, str] = {}
    if key is not None:
        uses[_digest(access.name, key)] = _digest(*(str(job.job_id) for job in jobs))
        if items is not None:  # in an array, a `Duplicate` may also be a job that existed before the key
            uses[_digest(access.name, key, "array")] = digest
    first_uses: list[str] = []
    is_rejected = False  # not after a timeout, since the jobs may exist then
    try:
        for use, value in uses.items():
            if await keys.reserve(use, value):
                first_uses.append(use)
        if items is None:
            return reply_response(await submit(connections, jobs[0]), 201)
        replies = await (await connections.client()).execute_enqueues(jobs) if jobs else []
        is_rejected = all(reply.result is not Result.OK for reply in replies)
        if key is not None and is_rejected:
            _refuse_reuse(access, key, replies)
        return json_response({"replies": replies}, 200, {POSITION: positions(replies)})
    except (CommandRefused, Problem, BatchTooLarge, RecordTooLarge) as error:
        is_rejected = True
        if key is not None and isinstance(error, Duplicate):
            raise Problem(422, f"{REUSED} {error}", result=error.result) from None
        raise
    finally:
        for use in first_uses if is_rejected else ():
            await keys.release(use)


def _refuse_reuse(access: Access, key: str, replies: Sequence[Reply]) -> None:
    """Raise `Problem` if another request has created a job whose id comes from this Idempotency-Key."""
    for index, reply in enumerate(replies):
        taken = reply.job_id if isinstance(reply, EnqueueReply) and reply.state is not None else None
        if taken is not None and taken.endswith(f"/{_digest(access.name, key, str(index))}"):
            raise Problem(422, REUSED, result=Result.DUPLICATE)


async def _enqueue_of(
    connections: Connections, access: Access, job: Json, key: str | None, index: int, digest: str
) -> Enqueue:
    """The enqueue of a job, with ids. With an Idempotency-Key, a repeated request has the same ones.

    `digest` is the digest of the whole body.
    """
    fields = read_fields(Enqueue, job)
    fields["command_id"] = new_id() if key is None else _digest(access.name, key, str(index), digest)
    command = command_of(access, Enqueue, fields)  # first, so that a malformed job waits for no lookup
    if command.job_id is None:
        job_key = new_id() if key is None else _digest(access.name, key, str(index))
        command = await _with_provisional_id(connections, access, command, job_key)
    return authorized(access, command, fields)


async def _with_provisional_id(
    connections: Connections, access: Access, command: Enqueue, job_key: str
) -> Enqueue:
    """Give a job an id in the queue that its sender has named, or else in that of its type."""
    queue, provisional = command.queue, ["key"]
    if queue is None:
        if (declaration := await connections.job_types.find(command.wire_name, None)) is not None:
            queue = declaration.queue
        elif access.grants.allows_job_type(Scope.ENQUEUE, None, command.wire_name):
            provisional = ["queue", "key"]  # an engine may know the type, and choose any queue
    job_id = JobId(f"{queue or DEFAULT_QUEUE}/{job_key}")
    return replace(command, job_id=job_id, provisional=tuple(provisional))


@V1.post(
    "/jobs/{queue}/{key}/rerun", status_code=201, operation_id="rerun", responses=returns(EnqueueReply, 201)
)
async def rerun(
    queue: Queue,
    key: Key,
    request: Request,
    access: Access = permitted(Scope.RERUN),
    generation: Annotated[
        int | None,
        Query(ge=1, le=MAX_GENERATION, description="The copy's generation. By default the next one."),
    ] = None,
) -> Response:
    """Enqueue a copy of a job that has ended.

    The reply has the id of the copy. The same request again is a `Duplicate`, and enqueues nothing.
    """
    connections = connections_of(request)
    copy = await prepare_rerun(connections, access, f"{queue}/{key}", generation)
    return reply_response(await submit(connections, copy), 201)


_SETTINGS: Final[dict[type[Command], dict[str, str]]] = {
    commands.PauseQueue: {"paused": "", "pause_seconds": "duration_seconds"},
    commands.SetConcurrencyLimit: {"concurrency_limit": "limit"},
    commands.SetKeyLimit: {"key_limit": "limit"},
    commands.SetRateLimit: {"rate_limit": "limit", "rate_window": "window_seconds", "rate_burst": "burst"},
    commands.SetKeyRateLimit: {
        "key_rate_limit": "limit",
        "key_rate_window": "window_seconds",
        "key_rate_burst": "burst",
    },
    commands.SetFairness: {"fair": "fair"},
}
"""Maps the fields of the request's body to the fields of each command.

The first field of a command is required if any of its other fields is given.
"""
_RATES: Final = {"rate": commands.SetRateLimit, "key_rate": commands.SetKeyRateLimit}
"""The fields of the body that have a whole rate, in place of its three numbers."""
RATE_SCHEMA: Final = {
    "type": ["string", "null"],
    "description": "A rate such as `100/min`, as in `App.queue`.",
}
_BURST_SCHEMA: Final = {
    "type": ["integer", "null"],
    "minimum": 1,
    "maximum": MAX_RATE,
    "description": "Without a burst, no window holds more starts than the limit.",
}
_SCHEMAS: Final = {
    **{
        name: field_schema(cls, field) if field else {"type": "boolean"}
        for cls, fields in _SETTINGS.items()
        for name, field in fields.items()
    },
    **dict.fromkeys(_RATES, RATE_SCHEMA),
    **dict.fromkeys(("rate_burst", "key_rate_burst"), _BURST_SCHEMA),
}
_NEEDS: Final = {name: [first] for first, *others in _SETTINGS.values() for name in others}


@V1.patch(
    "/queues/{queue}",
    operation_id="change_queue",
    summary="Pause or resume a queue, or change its limits",
    responses=returns(Reply),
    openapi_extra={
        "requestBody": {
            "required": True,
            "content": {
                "application/json": {
                    "schema": {
                        "type": "object",
                        "additionalProperties": False,
                        "minProperties": 1,
                        "dependentRequired": _NEEDS,
                        "properties": _SCHEMAS,
                    }
                }
            },
        }
    },
)
async def change_queue(queue: Queue, request: Request, access: Access = permitted(Scope.QUEUES)) -> Response:
    """Takes the fields to change. null removes a limit. With `pause_seconds`, a pause ends by itself."""
    body = await json_body(request)
    if not isinstance(body, dict) or not body or not body.keys() <= _SCHEMAS.keys():
        raise Problem(422, f"The body must be an object with some of {', '.join(sorted(_SCHEMAS))}.")
    for name, (needed,) in _NEEDS.items():
        if name in body and needed not in body:
            raise InvalidCommand(needed, f"{needed} is required with {name}")
    if not isinstance(body.get("paused", True), bool):
        raise InvalidCommand("paused", "paused must be true or false")
    body = _with_rates_as_numbers(body)
    changes: list[tuple[type[Command], dict[str, Json]]] = []
    for cls, names in _SETTINGS.items():
        if not names.keys().isdisjoint(body):
            given = {field: body[name] for name, field in names.items() if field and name in body}
            changes.append((cls, with_strict_burst(given) if cls in _RATES.values() else given))
    if body.get("paused") is False:
        if body.get("pause_seconds") is not None:
            raise InvalidCommand("pause_seconds", "pause_seconds needs paused to be true")
        changes[0] = commands.ResumeQueue, {}
    for cls, fields in changes:  # check all before the first one takes effect
        check_command(cls, queue=queue, **fields)
    replies = [
        await execute(connections_of(request), access, cls, {"queue": queue, **fields})
        for cls, fields in changes
    ]
    return reply_response(replies[-1])


def _with_rates_as_numbers(body: dict[str, Json]) -> dict[str, Json]:
    """A body in which the three numbers of each rate replace its text. Raises `InvalidCommand`."""
    numbers = dict(body)
    for name, cls in _RATES.items():
        if name not in body:
            continue
        if twice := sorted(_SETTINGS[cls].keys() & body.keys()):
            raise InvalidCommand(name, f"{name} is the whole rate, so leave out {' and '.join(twice)}")
        rate = {"limit": None} if body[name] is None else check_rate(name, body[name])
        numbers |= {part: rate[field] for part, field in _SETTINGS[cls].items() if field in rate}
    return numbers


@dataclass(frozen=True, slots=True)
class Erased:
    """The data key that was deleted."""

    data_key: str


@V1.post("/erase", operation_id="erase", responses=returns(Erased))
async def erase(
    request: Request,
    data_key: Annotated[str, Query(min_length=1, max_length=MAX_DATA_KEY_CHARS)],
    access: Access = permitted(Scope.ERASE),
) -> Response:
    """Delete a data key, so that nobody can read what was encrypted with it. This cannot be undone."""
    connections = connections_of(request)
    if not await connections.codec.erase(check_data_key(data_key), access.actor):
        raise Problem(
            404, f"There is no data key {data_key!r}, or it is erased already. The erasure is recorded."
        )
    _erasure_logger.info("%s erased the data key %r.", access.actor, data_key)
    return json_response(Erased(data_key))
