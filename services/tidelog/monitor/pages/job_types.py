"""Job types: what do the workers declare? Each type's page has a form that enqueues a job."""

from typing import Final, NamedTuple, cast

from starlette.responses import RedirectResponse, Response

from tidelog.client.building.ids import new_id
from tidelog.client.errors import Duplicate
from tidelog.client.freshness import Writes
from tidelog.handler.type_declaration import options_in
from tidelog.monitor.operations import execute
from tidelog.monitor.problems import Problem, problem_of
from tidelog.monitor.rendering.page import Page, Variables, action, page
from tidelog.monitor.security.access import Scope
from tidelog_events.commands import Enqueue
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.errors import TidelogError
from tidelog_events.jsontext import Json, NotJson, dumps, loads
from tidelog_events.replies import EnqueueReply
from tidelog_projections.read.roster import live_workers
from tidelog_projections.tables.job_types import DeclaredJobType, job_types

_PAGE_SIZE: Final = 100
_TYPE: Final = "/job-types/{queue}/{wire_name:tidelog_text}"


class Argument(NamedTuple):
    """An argument of a job type, or a field of a model. `kind` describes its values in a few words."""

    name: str
    kind: str
    is_required: bool


@page("/job-types", "job_types.html", handler_checks_queues=True, interval=None)
async def list_job_types(page: Page) -> Variables:
    """The job types in the queues that the user may view."""
    query = page.request.query_params
    search, after = query.get("search", ""), query.get("after", "")
    projection = await page.connections.tables(Writes.NONE)
    found = [
        each
        for each in sorted(await projection.read(job_types), key=_cursor)
        if page.allows(Scope.VIEW, each.declaration.queue)
        and search.casefold() in each.wire_name.casefold()
        and _cursor(each) > after
    ]
    roster = await projection.read(live_workers)
    return {
        "rows": [(each, _options(each.declaration)) for each in found[:_PAGE_SIZE]],
        "after": _cursor(found[_PAGE_SIZE - 1]) if len(found) > _PAGE_SIZE else None,
        "search": search,
        "is_complete": roster is not None and not roster.unknown,
    }


@page(_TYPE, "job_type.html", interval=None)
async def job_type(page: Page) -> Variables:
    """One job type, with an empty form."""
    declared = await _declared(page)
    required = [each for each in _arguments(declared.declaration) if each.is_required]
    members = ",".join(f"\n  {dumps(each.name).decode()}: " for each in required)
    return _with_form(page, declared, key=new_id(), typed=f"{{{members}\n}}" if required else "{}")


@action(_TYPE, scope=Scope.ENQUEUE)
async def enqueue(page: Page) -> Response:
    """Enqueue the job. The form has its key, so a form that is sent again creates no other job."""
    declared = await _declared(page)
    key, typed = page.visit.form.get("key", ""), page.visit.form.get("payload", "")
    job_id = f"{declared.declaration.queue}/{key}"
    try:
        fields: dict[str, Json] = {"wire_name": declared.wire_name, "payload": _payload(typed)}
        fields |= {"job_id": job_id, "provisional": ["key"]}
        reply = await execute(page.connections, page.visit.access, Enqueue, fields)
    except TidelogError as error:
        if isinstance(error, Duplicate) and error.job_id == job_id:
            return _to_job(page, job_id, "This form had already enqueued this job, so it enqueued no other.")
        problem = problem_of(error)
        variables = _with_form(page, declared, key=key, typed=typed, refusal=problem)
        return page.response("job_type.html", variables, problem.status)
    created = cast("EnqueueReply", reply).job_id  # a declared key replaces that of the form
    return _to_job(page, str(created), "Enqueued.", (reply.partition, reply.sequence))


async def _declared(page: Page) -> DeclaredJobType:
    path = page.request.path_params
    projection = await page.connections.tables(Writes.NONE)
    for each in await projection.read(job_types, path["wire_name"]):
        if each.declaration.queue == path["queue"]:
            return each
    raise Problem(404, f"No job type {path['wire_name'][:200]!r} is declared for the queue {path['queue']}.")


def _with_form(
    page: Page, declared: DeclaredJobType, *, key: str, typed: str, refusal: Problem | None = None
) -> Variables:
    queue, grants = declared.declaration.queue, page.visit.access.grants
    return {
        "declared": declared,
        "options": _options(declared.declaration),
        "arguments": _arguments(declared.declaration),
        "models": _models(declared.declaration),
        "may_enqueue": grants.allows_job_type(Scope.ENQUEUE, queue, declared.wire_name),
        "key": key,
        "typed": typed,
        "refusal": refusal,
    }


def _payload(typed: str) -> Json:
    try:
        return loads(typed.encode()) if typed.strip() else None
    except NotJson as error:
        raise Problem(422, f"The arguments cannot be read: {error}. A string needs double quotes.") from None


def _to_job(page: Page, job_id: str, notice: str, position: tuple[int, int] | None = None) -> Response:
    response = RedirectResponse(page.url(f"/jobs/{job_id}"), 303)
    page.set_notice(response, notice, position)
    return response


def _cursor(declared: DeclaredJobType) -> str:
    return f"{declared.wire_name} {declared.application}"


def _options(declaration: JobTypeDeclaration) -> dict[str, str]:
    options = options_in(declaration)
    del options["queue"]
    return {
        name: value if isinstance(value, str) else dumps(value).decode() for name, value in options.items()
    }


def _arguments(declaration: JobTypeDeclaration) -> list[Argument]:
    return _members(loads(declaration.arguments_schema))


def _models(declaration: JobTypeDeclaration) -> dict[str, list[Argument]]:
    """The fields of each model that the arguments use, by its name."""
    match loads(declaration.arguments_schema):
        case {"$defs": dict(models)}:
            return {name: fields for name, model in models.items() if (fields := _members(model))}
    return {}


def _members(schema: Json) -> list[Argument]:
    """Workers in other languages may declare any JSON as the schema."""
    match schema:
        case {"properties": dict(properties), **others}:
            required = others.get("required")
            names = required if isinstance(required, list) else []
            return [Argument(name, _kind(each), name in names) for name, each in properties.items()]
    return []


def _kind(schema: Json) -> str:
    match schema:
        case {"enum": list(values)}:
            return " or ".join(dumps(value).decode() for value in values)
        case {"anyOf": list(choices)} | {"oneOf": list(choices)}:
            return " or ".join(map(_kind, choices))
        case {"$ref": str(reference)}:
            return reference.rpartition("/")[2]
        case {"type": "array", "items": dict(item)}:
            return f"array of {_kind(item)}"
        case {"format": str(name)} | {"type": str(name)}:
            return name
    return "any"
