"""Is Tidelog itself healthy?"""

from starlette.responses import Response

from tidelog.admin.doctor.findings import Health
from tidelog.client.freshness import Writes
from tidelog.log.port import LogError
from tidelog.monitor.operations import redrive_dead_letters
from tidelog.monitor.rendering.page import Page, Variables, action, page
from tidelog.monitor.security.access import Scope
from tidelog.observer.status import observer_statuses
from tidelog.util.clock import wall_clock
from tidelog.util.formatting import plural
from tidelog_postgres.errors import ProjectionError


@page("/system", "system.html", interval=5.0)
async def system(page: Page) -> Variables:
    """What `tidelog doctor` finds, and how far observers are behind. Without the log, only the findings."""
    connections = page.connections
    findings = await connections.findings()
    order = list(Health)
    now = wall_clock()
    try:
        partitions = await connections.partitions()
        observers = await observer_statuses(await connections.log(), connections.settings.topics)
    except LogError:  # the findings report this error, with advice
        partitions, observers = [], []
    try:
        positions = await (await connections.tables(Writes.NONE)).positions()
    except ProjectionError:
        positions = {}
    return {
        "now": now,
        "findings": sorted(findings, key=lambda finding: -order.index(finding.health)),
        "partitions": partitions,
        "positions": positions,
        "observers": [(observer, observer.lag_seconds(now)) for observer in observers],
    }


@action("/system/redrive", scope=Scope.OBSERVERS)
async def redrive(page: Page) -> Response:
    """Deliver an observer's dead letters again."""
    count = await redrive_dead_letters(
        page.connections, page.visit.access, page.visit.form.get("observer", "")
    )
    return page.back(f"{plural(count, 'dead letter')} will be delivered again.")
