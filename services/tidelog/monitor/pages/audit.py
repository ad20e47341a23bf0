"""Who changed what?"""

from typing import TYPE_CHECKING, Final

from tidelog.client.freshness import Writes
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog_events.key_controls import KEY_TARGET
from tidelog_events.transitions import TRANSITION_CLASSES
from tidelog_projections.read import audit, jobs
from tidelog_projections.read.audit import AuditFilter

if TYPE_CHECKING:
    from tidelog_events.states import JobState
    from tidelog_projections.projection import Projection
    from tidelog_projections.read.audit import AuditPage

_ACTIONS: Final = sorted({"erase", *(cls.AUDIT.action for cls in TRANSITION_CLASSES if cls.AUDIT)})


@page("/audit", "audit.html", interval=5.0)
async def list_changes(page: Page) -> Variables:
    """Changes that people and programs made, the newest first."""
    query = page.request.query_params
    given = {name: query.get(name) or None for name in ("actor", "action", "target", "bulk")}
    projection = await page.connections.tables(Writes.NONE)
    return {
        "changes": _changes(projection, AuditFilter(**given), query.get("after") or None),
        "actions": _ACTIONS,
        "key_target": KEY_TARGET,
        "filters": {name: value for name, value in given.items() if value is not None},
    }


async def _changes(
    projection: Projection, filters: AuditFilter, after: str | None
) -> tuple[AuditPage, dict[str, JobState]]:
    """A page of changes, and the current states of their jobs."""
    found = await projection.read(audit.page, filters, after=after)
    return found, await projection.read(jobs.states, [entry.target for entry in found.entries])
