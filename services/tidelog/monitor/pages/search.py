"""The search field."""

import re

from starlette.responses import RedirectResponse, Response

from tidelog.client.freshness import Writes
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.monitor.security.access import Scope
from tidelog.monitor.security.visible import may_view
from tidelog_events.identity import KNOWN_JOB_ID_PATTERN, JobId
from tidelog_projections.read.search import search


@page("/search", "search.html", handler_checks_queues=True, interval=None)
async def show_hits(page: Page) -> Variables | Response:
    """List everything that begins with the search string. If the only hit is a job, redirect to it."""
    text = page.request.query_params.get("q", "").strip()
    patterns = page.visit.access.grants.queues(Scope.VIEW)
    projection = await page.connections.tables(Writes.NONE)
    hits = await projection.read(search, text, patterns)
    is_id = re.fullmatch(KNOWN_JOB_ID_PATTERN, text) and may_view(page.visit.access, text)
    if is_id and not (hits.jobs or hits.schedules):
        job_id = JobId(text)
        if await page.connections.find(job_id, lambda tables: tables.job(job_id)) is not None:
            hits = await projection.read(search, text, patterns)
    if len(hits.jobs) == 1 and not (hits.queues or hits.wire_names or hits.schedules):
        return RedirectResponse(page.url(f"/jobs/{hits.jobs[0].job_id}"), 303)
    return {"text": text, "hits": hits}
