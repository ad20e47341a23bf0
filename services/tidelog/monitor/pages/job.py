"""One job: what happened to it, and what comes next?"""

import re
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from msgspec.structs import replace
from starlette.responses import RedirectResponse, Response

from tidelog.client.building.checking import check_job_id
from tidelog.client.errors import CommandRefused, Duplicate
from tidelog.client.freshness import Writes
from tidelog.explain.repairs import Repairs
from tidelog.explain.why.ending import expiry_hint
from tidelog.handler.attempt_log import split_detail
from tidelog.monitor.operations import prepare_rerun, submit
from tidelog.monitor.pages.actions import read_version, refusal
from tidelog.monitor.pages.signals import signal_type
from tidelog.monitor.problems import Problem, no_such_job
from tidelog.monitor.rendering.drawing import attempts
from tidelog.monitor.rendering.page import Page, Variables, action, page
from tidelog.monitor.rendering.payloads import json_markup
from tidelog.monitor.rendering.program import program_chart, tally
from tidelog.monitor.security.access import Scope
from tidelog.monitor.security.visible import ask_timeline_as, ask_why_as, may_read, may_view, quotes_child
from tidelog.util.clock import wall_clock
from tidelog.values.envelope import DataKeyErased, Envelope
from tidelog.values.old_data import redacted_step
from tidelog.values.reference import Reference
from tidelog_events.identity import queue_of
from tidelog_events.record import JobRecord
from tidelog_events.states import REQUEUEABLE_STATES
from tidelog_events.unset_fields import complete_text
from tidelog_projections.projection import Projection
from tidelog_projections.read import queries
from tidelog_projections.read.access import may_lack_steps, readable_notes
from tidelog_projections.read.archive import ArchivedJob, newest_archived
from tidelog_projections.read.diagnostics import LastError, last_error
from tidelog_projections.read.job_traits import JobTries, job_tries
from tidelog_projections.read.program import JobOperation, program

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tidelog_events.identity import JobId
    from tidelog_postgres.connection import Connection
    from tidelog_projections.projection import Projection
    from tidelog_projections.read.queries import RelatedJob

T = TypeVar("T")

_TRACE_PARENT: Final = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-", re.ASCII)


def trace_of(context: str | None) -> str | None:
    """The trace id in a W3C trace context."""
    found = _TRACE_PARENT.match(context or "")
    return None if found is None else found[1]


def _job_id(page: Page) -> JobId:
    return check_job_id("{queue}/{key}".format_map(page.request.path_params))


async def _record(page: Page, job_id: JobId) -> tuple[JobRecord, ArchivedJob | None]:
    """A job, and its row in the archive if only that has it. Raises `Problem` if it does not exist."""

    async def lookup(tables: Projection) -> tuple[JobRecord, ArchivedJob | None] | None:
        if (record := await tables.job(job_id)) is not None:
            return record, None
        archived = await tables.read(newest_archived, job_id)
        return None if archived is None else (archived.record, archived)

    if (found := await page.connections.find(job_id, lookup)) is None:
        raise no_such_job(job_id)
    return found


@page("/jobs/{queue}/{key}", "job.html")
async def job(page: Page) -> Variables:
    """A job with its history."""
    job_id = _job_id(page)
    projection = await page.connections.tables(Writes.NONE)
    record, archived = await _record(page, job_id)
    trace = trace_of(record.trace_context)
    now = wall_clock()
    is_readable = partial(may_read, page.visit.access, record.queue)
    cipher = page.connections.codec.cipher if is_readable() else None

    if is_whole := page.request.query_params.get("steps") == "all":
        page.is_live = False  # it may have 1,000 rows
    erased: set[str] = set()
    awaited: dict[JobId, JobTries] = {}

    async def decrypted(row: T) -> T:
        if cipher is None or row is None:
            return row
        shown, errors = await page.connections.codec.decode(row, record, loads=False)
        for name, error in errors.items():
            value = getattr(row, name)
            if isinstance(error, DataKeyErased) and name != "signal" and (envelope := Envelope.parse(value)):
                erased.add(envelope.key_name)
        return shown

    async def read_operations() -> list[JobOperation]:
        steps, redact = await projection.steps(job_id), page.connections.redact
        shown = [redacted_step(step, await decrypted(step), redact) for step in steps]
        operations = program(record, shown, await projection.read(readable_notes, job_id), now)
        children = [each.child_id for each in operations if each.child_id and each.is_open]
        awaited.update(await projection.read(job_tries, children))
        # The name of an operation without a kind comes from a value, which may only resemble a race's record.
        return [each for each in operations if each.kind or is_readable()]

    async def read_last_error() -> LastError | None:
        return await decrypted(await projection.read(last_error, job_id))

    return {
        "now": now,
        "archived": archived,
        "job": await decrypted(record),
        "stored": record,
        "takes_payload": page.connections.codec.key is not None
        or Envelope.of_payload(record.payload) is None,
        "signal_type": partial(signal_type, page, record.wire_name),
        "reference_of": Reference.parse,
        "envelope_of": Envelope.parse,
        "erased": erased,
        "expiry_hint": expiry_hint(record),
        "json_markup": json_markup,
        "complete_text": complete_text,
        "transitions": projection.history(job_id),
        "cancel_requests": projection.cancel_requests(job_id),
        "attempts": partial(attempts, now=now),
        "operations": read_operations(),
        "program_chart": partial(program_chart, now=now, is_whole=is_whole),
        "tally": tally,
        "awaited": awaited,
        "may_lack_steps": projection.read(may_lack_steps),
        "repairs_of": partial(Repairs, record),
        "last_error": read_last_error(),
        "split_detail": split_detail,
        "parents": _related(page, projection, queries.parents, job_id),
        "children": _related(page, projection, queries.children, job_id),
        "trace": trace,
        "trace_url": page.connections.settings.trace_url.replace("{trace_id}", trace or ""),
        "may_read": is_readable(),
        "is_readable": is_readable,
        "quotes_child": partial(quotes_child, page.visit.access),
        "may_view": partial(may_view, page.visit.access),
        "is_requeueable": record.state in REQUEUEABLE_STATES,
    }


@page("/jobs/{queue}/{key}/values/{value_id}", "job.html", interval=None)
async def large_value(page: Page) -> Response:
    """Download a large value. The job must refer to the value, so the user's scopes for the job apply."""
    job_id, connections = _job_id(page), page.connections
    projection = await connections.tables(Writes.NONE)
    record, _ = await _record(page, job_id)
    places: list[tuple[Any, str, str | None]] = [(record, "payload", None), (record, "output", None)]
    places += [
        (step, "value", step.child.job_id if step.child else None) for step in await projection.steps(job_id)
    ]
    for row, name, child_id in places:
        reference = Reference.parse(getattr(row, name))
        if reference is None or reference.id != page.request.path_params["value_id"]:
            continue
        if not may_read(page.visit.access, queue_of(job_id), child_id):
            raise Problem(403, "You need the scope `sensitive` to download this value.")
        stored = replace(row, **{name: await connections.codec.load(getattr(row, name))})
        shown, errors = await connections.codec.decode(stored, record, loads=False)
        if name in errors:
            raise Problem(409, f"{errors[name]}.")
        headers = {"Content-Disposition": f'attachment; filename="{name}.json"', "Cache-Control": "no-store"}
        return Response(getattr(shown, name), media_type="application/json", headers=headers)
    raise Problem(404, f"The job {job_id} has no such value. It may have been deleted.")


async def _related(
    page: Page,
    projection: Projection,
    query: Callable[[Connection, JobId], Awaitable[list[RelatedJob]]],
    job_id: JobId,
) -> list[RelatedJob]:
    """The parents or children of a job, except for those that the user may not see."""
    return [job for job in await projection.read(query, job_id) if may_view(page.visit.access, job.job_id)]


@action("/jobs/{queue}/{key}/rerun", scope=Scope.RERUN)
async def rerun(page: Page) -> Response:
    """Enqueue a copy of the job, and redirect to the copy."""
    job_id, seen = _job_id(page), page.visit.form.get("if_version")
    version = None if seen is None else read_version(seen)
    try:
        copy = await prepare_rerun(page.connections, page.visit.access, job_id, if_version=version)
        reply = await submit(page.connections, copy)
    except Duplicate as error:
        return page.back(f"This job has a copy already. To run it once more, rerun that: {error.job_id}")
    except CommandRefused as error:
        return page.back(refusal(error))
    response = RedirectResponse(page.url(f"/jobs/{copy.job_id}"), 303)
    page.set_notice(response, f"This is the copy of {job_id}.", (reply.partition, reply.sequence))
    return response


@page("/jobs/{queue}/{key}/why", "why.html", interval=None)
async def why(page: Page) -> Variables:
    """Why a job is not running. It reads the log, so the page loads it afterwards."""
    return {"reasons": (await ask_why_as(page.visit.access, page.connections, _job_id(page)))["reasons"]}


@page("/jobs/{queue}/{key}/why-late", "timeline.html", interval=None)
async def timeline(page: Page) -> Variables:
    """Where the time of a job went. The page loads this afterwards too."""
    return {"timeline": await ask_timeline_as(page.visit.access, page.connections, _job_id(page))}
