"""What if a queue had other limits or slots? The operation of the API, and its part of the queue's page."""

from typing import TYPE_CHECKING, Annotated

from fastapi import Query, Request
from fastapi.exceptions import RequestValidationError
from pydantic import BaseModel, Field, ValidationError
from starlette.responses import Response

from tidelog.client.building.checking import check_queue
from tidelog.client.freshness import Writes
from tidelog.explain.unknown_queue import UnknownQueue
from tidelog.explain.whatif import process
from tidelog.explain.whatif.answer import WhatIf, find_queue
from tidelog.explain.whatif.question import BadQuestion, Question, parse_changes
from tidelog.monitor.api.common import V1, Queue, Viewer, connections_of, json_response, returns
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.util.clock import wall_clock
from tidelog_events.instants import Instant, NotAnInstant
from tidelog_events.spellings import parse_time_or_duration
from tidelog_events.states import JobState
from tidelog_projections.read import jobs
from tidelog_projections.read.jobs import JobFilter

if TYPE_CHECKING:
    from tidelog.monitor.connections import Connections


class Parameters(BaseModel):
    """The options of `tidelog what-if`."""

    since: Annotated[str, Field(description="A time, or a duration such as `1d` for a day ago.")] = "1h"
    until: Annotated[
        str | None, Field(description="The end of the period, written like `since`. By default now.")
    ] = None
    slots: Annotated[int | None, Field(ge=1, description="The slots of all workers together.")] = None
    limit: Annotated[str | None, Field(description="Jobs at once, such as `8`, or `none`.")] = None
    key_limit: Annotated[str | None, Field(description="Like `limit`, for each concurrency key.")] = None
    rate: Annotated[str | None, Field(description="Starts, such as `100/min`, or `none`.")] = None
    key_rate: Annotated[str | None, Field(description="Like `rate`, for each concurrency key.")] = None
    fair: Annotated[bool | None, Field(description="Whether the concurrency keys take turns.")] = None


def _time(name: str, text: str | None, now: Instant) -> Instant:
    try:
        return now if text is None else min(now, parse_time_or_duration(text, now, ago=True))
    except NotAnInstant as error:
        raise BadQuestion(f"`{name}` is {error}. A duration such as 1h is possible too.") from None


async def _ask(connections: Connections, queue: str, given: Parameters) -> WhatIf:
    """Run the simulation in a child process. Raises `Problem`."""
    name, now = check_queue(queue), wall_clock()
    try:
        changes = parse_changes(name, **given.model_dump(exclude={"since", "until", "slots"}))
        since, until = _time("since", given.since, now), _time("until", given.until, now)
        question = Question(name, since, until, given.slots, changes)
        await find_queue(await connections.tables(Writes.NONE), name)
        return await process.ask(connections.settings, question)
    except BadQuestion as error:
        raise Problem(422, str(error)) from None
    except UnknownQueue as error:
        raise Problem(404, str(error)) from None
    except process.Busy as error:
        raise Problem(429, str(error), headers={"Retry-After": "5"}) from None
    except process.NoAnswer as error:
        raise Problem(503, str(error)) from None


@V1.get("/queues/{queue}/what-if", operation_id="what_if", responses=returns(WhatIf))
async def what_if(
    queue: Queue, request: Request, _access: Viewer, given: Annotated[Parameters, Query()]
) -> Response:
    """How long the jobs of a queue would have waited with other limits or slots, in seconds.

    It simulates the recorded jobs, and changes nothing. Settings that you leave out stay as they were. One
    simulation runs at a time, for up to a minute. Read its `notes`.
    """
    return json_response(await _ask(connections_of(request), queue, given))


@page("/queues/{queue}/what-if", "what_if.html", interval=None)
async def what_if_page(page: Page) -> Variables:
    """The answer to the form in `what_if_form.html`. An empty field keeps the recorded setting."""
    fields = {name: value for name, value in page.request.query_params.items() if value.strip()}
    try:
        given = Parameters.model_validate(fields)
    except ValidationError as error:
        raise RequestValidationError(error.errors()) from None
    found = await _ask(page.connections, page.request.path_params["queue"], given)
    backlog = JobFilter(queue=found.queue, states=(JobState.SCHEDULED,), until=found.since)
    return {
        "found": found,
        "older": await (await page.connections.tables(Writes.NONE)).read(jobs.count, backlog),
    }
