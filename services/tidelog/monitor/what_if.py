"""What if a queue had other limits or slots? The parameters and errors that the API and the page share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import BaseModel, Field

from tidelog.client.checking import check_queue
from tidelog.clock import wall_clock
from tidelog.monitor.problems import Problem
from tidelog.whatif import process
from tidelog.whatif.answer import UnknownQueue, WhatIf, find_queue
from tidelog.whatif.question import BadQuestion, Question, parse_changes
from tidelog_events.instants import Instant, NotAnInstant
from tidelog_events.spellings import parse_time_or_duration

if TYPE_CHECKING:
    from tidelog.monitor.connections import Connections


class Parameters(BaseModel):
    """The options of `tidelog what-if`."""

    since: Annotated[str, Field(description="A time, or a duration such as `1d` for a day ago.")] = "1h"
    until: Annotated[str | None, Field(description="The same, for the end. By default now.")] = None
    slots: Annotated[int | None, Field(ge=1, description="Those of all workers together.")] = None
    limit: Annotated[str | None, Field(description="Jobs at once, such as `8`, or `none`.")] = None
    key_limit: Annotated[str | None, Field(description="The same, for each concurrency key.")] = None
    rate: Annotated[str | None, Field(description="Starts, such as `100/min`, or `none`.")] = None
    key_rate: Annotated[str | None, Field(description="The same, for each concurrency key.")] = None
    fair: Annotated[bool | None, Field(description="Whether the concurrency keys take turns.")] = None


def _time(name: str, text: str | None, now: Instant) -> Instant:
    try:
        return now if text is None else min(now, parse_time_or_duration(text, now, ago=True))
    except NotAnInstant as error:
        raise BadQuestion(f"`{name}` is {error}. A duration such as 1h is possible too.") from None


async def ask_what_if(connections: Connections, queue: str, given: Parameters) -> WhatIf:
    """The answer, from a child process. Raises `Problem`."""
    name, now = check_queue(queue), wall_clock()
    try:
        changes = parse_changes(name, **given.model_dump(exclude={"since", "until", "slots"}))
        since, until = _time("since", given.since, now), _time("until", given.until, now)
        question = Question(name, since, until, given.slots, changes)
        await find_queue(await connections.projection(), name)
        return await process.ask(connections.settings, question)
    except BadQuestion as error:
        raise Problem(422, str(error)) from None
    except UnknownQueue as error:
        raise Problem(404, str(error)) from None
    except process.Busy as error:
        raise Problem(429, str(error), headers={"Retry-After": "5"}) from None
    except process.NoAnswer as error:
        raise Problem(503, str(error)) from None
