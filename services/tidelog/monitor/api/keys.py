"""The operations that list concurrency keys, and change the controls of one."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias

from fastapi import Query, Request
from starlette.responses import Response

from tidelog.admin.views import KeyView
from tidelog.client.building.checking import check_command, check_queue, check_rate
from tidelog.client.errors import InvalidCommand
from tidelog.client.freshness import Writes
from tidelog.monitor.api.bodies import json_body
from tidelog.monitor.api.commands import RATE_SCHEMA, positions
from tidelog.monitor.api.common import (
    POSITION,
    V1,
    Queue,
    Viewer,
    connections_of,
    field_schema,
    json_response,
    permitted,
    returns,
)
from tidelog.monitor.key_commands import execute_for_key
from tidelog.monitor.problems import Problem
from tidelog.monitor.security.access import Access, Scope
from tidelog.util.clock import wall_clock
from tidelog_events.bounds import MAX_CONTROL_KEY_CHARS
from tidelog_events.commands import KeyCommand, PauseKey, ResumeKey, SetKey
from tidelog_events.identity import ALL_QUEUES, QueueName
from tidelog_events.replies import Reply, ResumeKeyReply
from tidelog_postgres.paging import DEFAULT_PAGE, MAX_PAGE
from tidelog_projections.read.keys import busiest_keys

if TYPE_CHECKING:
    from tidelog_events.jsontext import Json

_KEY: Final = Query(min_length=1, max_length=MAX_CONTROL_KEY_CHARS, description="A concurrency key.")
_Limit: TypeAlias = Annotated[int, Query(ge=1, le=MAX_PAGE)]
_PAUSE: Final = {"paused": {"type": "boolean"}, "pause_seconds": field_schema(PauseKey, "duration_seconds")}
_VALUES: Final = {
    "limit": field_schema(SetKey, "limit"),
    "rate": {"anyOf": [RATE_SCHEMA, field_schema(SetKey, "rate")]},
    "weight": field_schema(SetKey, "weight"),
}


@dataclass(frozen=True, slots=True)
class ConcurrencyKeys:
    """Some keys, first those with the most due jobs, and how many have jobs or controls in all."""

    keys: list[KeyView]
    total: int


@dataclass(frozen=True, slots=True)
class KeyChanged:
    """After a resume, the queues whose own pause still holds the key's jobs, or `*` for one in all queues."""

    still_paused: list[str]


def _body(properties: dict[str, Any]) -> dict[str, Any]:
    schema = {
        "type": "object",
        "additionalProperties": False,
        "minProperties": 1,
        "dependentRequired": {"pause_seconds": ["paused"]},
        "properties": properties,
    }
    return {"requestBody": {"required": True, "content": {"application/json": {"schema": schema}}}}


@V1.get("/queues/{queue}/keys", operation_id="keys", responses=returns(ConcurrencyKeys))
async def list_keys(
    queue: Queue,
    request: Request,
    _access: Viewer,
    key: Annotated[str | None, _KEY] = None,
    limit: _Limit = DEFAULT_PAGE,
) -> Response:
    """The concurrency keys of a queue that have jobs or controls of their own."""
    return await _list(request, check_queue(queue), key, limit)


@V1.get("/keys", operation_id="paused_keys", responses=returns(ConcurrencyKeys))
async def list_paused_keys(
    request: Request, _access: Viewer, key: Annotated[str | None, _KEY] = None, limit: _Limit = DEFAULT_PAGE
) -> Response:
    """The concurrency keys that are paused in all queues, with their jobs in all of them."""
    return await _list(request, ALL_QUEUES, key, limit)


async def _list(request: Request, queue: QueueName, key: str | None, limit: int) -> Response:
    projection = await connections_of(request).tables(Writes.NONE)
    found = await projection.read(busiest_keys, queue, wall_clock(), limit=limit, key=key)
    return json_response(ConcurrencyKeys([KeyView.of(each) for each in found.keys], found.total))


@V1.patch(
    "/queues/{queue}/keys",
    operation_id="change_key",
    summary="Pause or resume one concurrency key of a queue, or change its limit, rate or weight",
    responses=returns(KeyChanged),
    openapi_extra=_body(_PAUSE | _VALUES),
)
async def change_key(
    queue: Queue, key: Annotated[str, _KEY], request: Request, access: Access = permitted(Scope.QUEUES)
) -> Response:
    """Takes the fields to change. null removes a value. With `pause_seconds`, a pause ends by itself."""
    return await _change(request, access, queue, key, _PAUSE | _VALUES)


@V1.patch(
    "/keys",
    operation_id="change_key_everywhere",
    summary="Pause or resume one concurrency key in all queues",
    responses=returns(KeyChanged),
    openapi_extra=_body(_PAUSE),
)
async def change_key_everywhere(
    key: Annotated[str, _KEY], request: Request, access: Access = permitted(Scope.QUEUES)
) -> Response:
    """The pause also holds in queues that do not exist yet."""
    return await _change(request, access, ALL_QUEUES, key, _PAUSE)


async def _change(request: Request, access: Access, queue: str, key: str, known: dict[str, Any]) -> Response:
    body = await json_body(request)
    if not isinstance(body, dict) or not body or not body.keys() <= known.keys():
        raise Problem(422, f"The body must be an object with some of {', '.join(sorted(known))}.")
    is_paused, seconds = body.get("paused"), body.get("pause_seconds")
    if "paused" in body and not isinstance(is_paused, bool):
        raise InvalidCommand("paused", "paused must be true or false")
    if "pause_seconds" in body and (is_paused is None or (seconds is not None and not is_paused)):
        raise InvalidCommand("pause_seconds", "pause_seconds needs paused to be true")
    changes: dict[type[KeyCommand], dict[str, Json]] = {}
    values: dict[str, Json] = {name: body[name] for name in _VALUES if name in body}
    if isinstance(values.get("rate"), str):
        values["rate"] = check_rate("rate", values["rate"])
    if values:
        changes[SetKey] = values
    if is_paused:
        check_command(PauseKey, queue="any", concurrency_key=key, duration_seconds=seconds)
        changes[PauseKey] = {"duration_seconds": seconds}
    elif is_paused is not None:
        changes[ResumeKey] = {}
    replies: list[Reply] = []
    for cls, fields in changes.items():
        target = {"queue": queue, "concurrency_key": key}
        replies += await execute_for_key(connections_of(request), access, cls, {**target, **fields})
    still = [name for each in replies if isinstance(each, ResumeKeyReply) for name in each.still_paused]
    return json_response(KeyChanged(sorted(still)), 200, {POSITION: positions(replies)})
