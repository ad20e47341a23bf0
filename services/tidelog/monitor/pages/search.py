"""The search field."""

from starlette.responses import RedirectResponse, Response

from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.monitor.security.access import Scope
from tidelog_projections.read.search import search


@page("/search", "search.html", handler_checks_queues=True, interval=None)
async def show_hits(page: Page) -> Variables | Response:
    """List everything that begins with the search string. If the only hit is a job, redirect to it."""
    text = page.request.query_params.get("q", "").strip()
    patterns = page.visit.access.grants.queues(Scope.VIEW)
    hits = await (await page.connections.projection()).read(search, text, patterns)
    if len(hits.jobs) == 1 and not (hits.queues or hits.wire_names or hits.schedules):
        return RedirectResponse(page.url(f"/jobs/{hits.jobs[0].job_id}"), 303)
    return {"text": text, "hits": hits}
