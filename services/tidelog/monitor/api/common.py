"""What all operations of the API share: permissions, parameters, bodies, responses and their description."""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias, TypeVar, get_type_hints

from fastapi import APIRouter, Depends, Path, Request, Security
from fastapi.security import HTTPBearer, SecurityScopes
from starlette.responses import Response

from tidelog.monitor.api.bodies import json_text, parse
from tidelog.monitor.connections import Connections
from tidelog.monitor.problems import MEDIA_TYPE, Problem
from tidelog.monitor.security.access import NOTHING, Access, Scope
from tidelog.monitor.security.gate import API, refuse, require, visit_of
from tidelog_events import schemas
from tidelog_events.identity import JOB_ID_PATTERN, KNOWN_JOB_ID_PATTERN, QUEUE_PATTERN, Partition, Sequence
from tidelog_events.instants import Instant
from tidelog_events.states import JobState
from tidelog_events.wire import encode

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from tidelog_events.fields import Schema

T = TypeVar("T")

DESCRIPTION: Final = (
    "Responses to commands have the header `Tidelog-Position`. A GET request that sends it back waits until "
    "its response includes the effect of the command."
)
POSITION: Final = "Tidelog-Position"
"""The header with the last event that a response knows of: its partition and sequence."""
_POSITIONS: Final = re.compile(r"\d{1,5}-\d{1,18}(,\d{1,5}-\d{1,18}){0,200}", re.ASCII)
_MAX_EMPTY_BYTES: Final = 1_024
"""The body limit of operations that take no body. Some clients always send one, such as `{}`."""
_PROBLEM: Final = "Problem"
_BEARER: Final = HTTPBearer(auto_error=False, description="A token of `tidelog monitor token`.")


# --- Requests

PATH_PATTERNS: Final = {
    "queue": f"^{QUEUE_PATTERN}$",
    "key": f"^{KNOWN_JOB_ID_PATTERN.partition('/')[2]}$",
    "name": f"^{JOB_ID_PATTERN.partition('/')[2]}$",
}
"""The parts of ids in paths."""
Queue: TypeAlias = Annotated[str, Path(pattern=PATH_PATTERNS["queue"])]
Key: TypeAlias = Annotated[str, Path(pattern=PATH_PATTERNS["key"])]
Name: TypeAlias = Annotated[str, Path(pattern=PATH_PATTERNS["name"])]


async def _catch_up(request: Request) -> None:
    """Wait until the response includes the effect of the command whose position the client sends back."""
    position = request.headers.get(POSITION)
    if position is None or request.method != "GET" or visit_of(request).access.grants == NOTHING:
        return
    if _POSITIONS.fullmatch(position) is None:
        raise Problem(422, f"The header {POSITION} must be that of an earlier response, such as 3-18233.")
    pairs = sorted(tuple(map(int, each.split("-"))) for each in position.split(","))
    wanted = {Partition(partition): Sequence(sequence) for partition, sequence in pairs}
    if not await connections_of(request).can_show(wanted):
        raise Problem(
            503,
            "Postgres does not show your last command yet. Repeat the request. If that does not help, check "
            "that a projector runs.",
            headers={"Retry-After": "2"},
        )


async def _permit(
    scopes: SecurityScopes, request: Request, _token: Annotated[object, Depends(_BEARER)] = None
) -> Access:
    access = visit_of(request).access
    if access.grants == NOTHING:
        refuse(access, Scope.VIEW, ())
    for scope in scopes.scopes:
        require(
            request, Scope(scope), has_queue_filter=True
        )  # operations without that filter refuse it below
    await _refuse_unknown_parameters(request)
    return access


async def _permit_somewhere(
    scopes: SecurityScopes, request: Request, _token: Annotated[object, Depends(_BEARER)] = None
) -> Access:
    for scope in scopes.scopes:
        require(request, Scope(scope), handler_checks_queues=True)
    await _refuse_unknown_parameters(request)
    return visit_of(request).access


def permitted(*scopes: Scope, queue_in_body: bool = False) -> Any:
    """A parameter with the user, who must have these scopes for the queues that the request names.

    With `queue_in_body`, the operation itself must check that.
    """
    check = _permit_somewhere if queue_in_body else _permit
    return Security(check, scopes=[scope.value for scope in scopes])


Viewer = Annotated[Access, permitted(Scope.VIEW)]
"""A parameter with the user, who must have the scope `view`."""


async def _refuse_unknown_parameters(request: Request) -> None:
    """Refuse parameters that the operation does not declare: a misspelt filter would match all jobs."""
    operation = request.app.openapi()["paths"][request.scope["route"].path_format][request.method.lower()]
    known = {each["name"] for each in operation.get("parameters", ()) if each["in"] == "query"}
    for name in request.query_params:
        if name not in known:
            allowed = f"It takes {', '.join(sorted(known))}." if known else "It takes none."
            raise Problem(422, f"There is no query parameter {name[:100]!r} here. {allowed}")
    if "requestBody" not in operation and parse(await json_text(request, _MAX_EMPTY_BYTES)):
        raise Problem(422, "This operation takes no body, only parameters in the address.")


def connections_of(request: Request) -> Connections:
    """The connections of the monitor."""
    connections: Connections = request.app.state.connections
    return connections


# --- Responses


def json_response(value: object, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    """Messages, dataclasses and plain values as JSON. Payloads stay as they are, byte for byte."""
    return Response(encode(value), status, headers, "application/json")


# --- Description


def schema_of(cls: type, without: frozenset[str] = frozenset()) -> Schema:
    """The schema of a message of the contract. With `without`, a copy that lacks these fields."""
    if not without:
        return {"$ref": f"#/components/schemas/{cls.__name__}"}
    found = DEFINITIONS[cls.__name__]
    return {
        **found,
        "properties": {name: each for name, each in found["properties"].items() if name not in without},
        "required": [name for name in found["required"] if name not in without],
    }


def field_schema(cls: type, name: str) -> Schema:
    """The schema of one field of a message."""
    schema: Schema = DEFINITIONS[cls.__name__]["properties"][name]
    return schema


def returns(cls: type | None = None, status: int = 200) -> dict[int | str, dict[str, Any]]:
    """The `responses` of an operation: a message or a dataclass. None: any JSON value."""
    schema: Schema = {}
    if cls is not None:
        DEFINITIONS.update(_with_components(schemas.definitions([cls])))
        schema = schema_of(cls)
    return {status: {"description": "Done.", "content": {"application/json": {"schema": schema}}}}


def describes(row: type) -> Callable[[type[T]], type[T]]:
    """Give a class the fields of a row that prints itself. The class only names and describes it in OpenAPI.

    Version 1 of the API describes the times and states of such rows as plain strings.
    """
    as_text = {Instant: str, Instant | None: str | None, JobState: str}

    def decorate(cls: type[T]) -> type[T]:
        cls.__annotations__ = {name: as_text.get(hint, hint) for name, hint in get_type_hints(row).items()}
        return dataclass(cls)

    return decorate


def _with_components(value: Any) -> Any:
    """The schema with references to where OpenAPI has its definitions."""
    if isinstance(value, dict):
        return {
            name: each.replace("#/$defs/", "#/components/schemas/")
            if name == "$ref"
            else _with_components(each)
            for name, each in value.items()
        }
    return [_with_components(each) for each in value] if isinstance(value, list) else value


DEFINITIONS: Final[dict[str, Schema]] = {
    _PROBLEM: {
        "type": "object",
        "description": "An error (RFC 9457).",
        "required": ["type", "title", "status", "detail"],
        "properties": {
            "type": {"type": "string"},
            "title": {"type": "string"},
            "status": {"type": "integer"},
            "detail": {"type": "string", "description": "What is wrong, and what to do."},
            "result": {"type": "string", "description": "The result of the command in the contract."},
            "errors": {
                "type": "array",
                "items": {
                    "type": "object",
                    "properties": {"pointer": {"type": "string"}, "detail": {"type": "string"}},
                },
            },
        },
    },
    **_with_components(schemas.command_schema()["$defs"]),
}
"""What requests and responses contain, by name. `returns` adds to it."""

V1: Final = APIRouter(
    prefix=f"{API}v1",
    dependencies=[Depends(_catch_up)],
    responses={
        "default": {
            "description": "An error.",
            "content": {MEDIA_TYPE: {"schema": {"$ref": f"#/components/schemas/{_PROBLEM}"}}},
        }
    },
)
