"""Why a job was late, as a bar on its page."""

from __future__ import annotations

from tidelog.client.checking import check_job_id
from tidelog.monitor.page import Page, Variables, page
from tidelog.monitor.visible import ask_timeline_as


@page("/jobs/{queue}/{key}/why-late", "timeline.html", interval=None)
async def timeline(page: Page) -> Variables:
    """Where the time of a job went. It reads the log, so the page loads it afterwards."""
    path = page.request.path_params
    job_id = check_job_id(f"{path['queue']}/{path['key']}")
    return {"timeline": await ask_timeline_as(page.visit.access, page.connections, job_id)}
