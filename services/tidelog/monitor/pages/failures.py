"""Failures in groups: what is broken, since when, and is it one cause or many?"""

from typing import Final

from tidelog.client.freshness import Writes
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.util.clock import wall_clock
from tidelog_projections.read import failing_steps, jobs
from tidelog_projections.tables import failures
from tidelog_projections.tables.failures import FailureState

_MAX_GROUPS: Final = 200


@page("/failures", "failures.html")
async def list_failures(page: Page) -> Variables:
    """Jobs of one type that failed for the same reason, in tabs. The largest group comes first."""
    query = page.request.query_params
    state = (
        FailureState(query["state"])
        if query.get("state") in list(FailureState)
        else FailureState.DEAD_LETTERED
    )
    projection = await page.connections.tables(Writes.NONE)
    return {
        "now": wall_clock(),
        "state": state,
        "tabs": list(FailureState),
        "counts": projection.read(jobs.count_by_state),
        "ended": []
        if state is FailureState.RETRYING
        else projection.read(failures.groups, state, limit=_MAX_GROUPS, by_count=True),
        "retrying": projection.read(failing_steps.retrying, _MAX_GROUPS, jobs.MAX_COUNTED),
        "max_groups": _MAX_GROUPS,
        "last": projection.read(failures.last),
    }
