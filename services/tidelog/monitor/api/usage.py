"""The operation that sums the usage of concurrency keys."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Final, cast

from fastapi import Query, Request
from starlette.responses import Response

from tidelog.client.freshness import Writes
from tidelog.client.methods.past import past_question
from tidelog.explain.past.answers import KeyUsage
from tidelog.explain.past.usage import counted_usage
from tidelog.monitor.api.common import V1, Viewer, connections_of, json_response, returns
from tidelog.monitor.api.lists import After, QueueFilter, Time, next_page_link, read_time
from tidelog.monitor.problems import Problem
from tidelog_events.bounds import MAX_CONTROL_KEY_CHARS
from tidelog_events.instants import LAST_INSTANT, format_instant
from tidelog_postgres.paging import read_cursor, write_cursor

if TYPE_CHECKING:
    from datetime import datetime

_MAX_KEYS: Final = 20_000


@dataclass(frozen=True, slots=True)
class UsageGap:
    """A part of the period that the totals leave out. `until` is null if it lasts until now."""

    since: str
    until: str | None


@dataclass(frozen=True, slots=True)
class UsagePage:
    """The totals of keys, by queue and key, and where the next page begins. `after` is null on the last."""

    keys: list[KeyUsage]
    gaps: list[UsageGap]
    after: str | None


@V1.get("/usage", operation_id="usage", responses=returns(UsagePage))
async def key_usage(
    request: Request,
    _access: Viewer,
    since: Annotated[str, Query(max_length=50, json_schema_extra={"format": "date-time"})],
    until: Time = None,
    queue: QueueFilter = None,
    concurrency_key: Annotated[str | None, Query(min_length=1, max_length=MAX_CONTROL_KEY_CHARS)] = None,
    allow_gaps: Annotated[bool, Query(description="List the gaps instead of answering 409.")] = False,
    limit: Annotated[int, Query(ge=1, le=_MAX_KEYS)] = _MAX_KEYS,
    after: After = None,
) -> Response:
    """The jobs, failures, waits and work of each concurrency key in a period of whole hours."""
    question = past_question(
        by_key=True,
        since=cast("datetime", read_time("since", since)),
        until=read_time("until", until),
        queue=queue,
        concurrency_key=concurrency_key,
    )
    filters = since, until, queue, concurrency_key
    last = None if after is None else read_cursor(after, filters, (str, str))
    tables = await connections_of(request).tables(Writes.ALL_DECIDED, question.queue)
    found = await counted_usage(
        tables, question, after=None if last is None else (str(last[0]), str(last[1])), limit=limit + 1
    )
    gaps = [
        UsageGap(format_instant(start), None if end == LAST_INSTANT else format_instant(end))
        for start, end in found.uncounted
    ]
    if gaps and not allow_gaps:
        raise Problem(
            409,
            f"The tables lack the usage from {gaps[0].since} until {gaps[0].until or 'now'}. Choose a"
            " period without that time, from one full hour of UTC to another, or run `tidelog history"
            " --by-key`, which also reads the log. With allow_gaps=true, you get the totals of the other"
            " hours.",
        )
    keys, cursor = found.keys[:limit], None
    if len(found.keys) > limit:
        cursor = write_cursor((keys[-1].queue, keys[-1].concurrency_key or ""), filters)
    return json_response(UsagePage(keys, gaps, cursor), headers=next_page_link(request, cursor))
