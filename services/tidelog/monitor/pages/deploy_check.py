"""Can the monitor's application decode the stored jobs? The operation of the API, and the page."""

from typing import Final

from fastapi import Request
from starlette.responses import Response

from tidelog.admin.check.report import DeployCheck
from tidelog.handler.signature import DefinitionError
from tidelog.monitor.api.common import V1, Viewer, connections_of, json_response, returns
from tidelog.monitor.connections import Connections, TimedCheck
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, Variables, page
from tidelog.settings import SettingsError

_NO_APPLICATION: Final = (
    "The check needs the code of the application. Start `tidelog monitor` or `tidelog mcp` with "
    "`--app MODULE:APP`, or pass `application=app` to `monitor_app`."
)


@V1.get("/check", operation_id="check", responses=returns(DeployCheck))
async def check(request: Request, _access: Viewer) -> Response:
    """Whether the application that the monitor has loaded can decode waiting jobs, schedules and recent jobs.

    At most a minute old. It reads for five seconds; `is_complete` says whether that was enough.
    """
    checked = await _check(connections_of(request))
    if checked is None:
        raise Problem(409, _NO_APPLICATION)
    return json_response(checked.result)


@page("/check", "check.html", interval=None)
async def check_page(page: Page) -> Variables:
    """The findings, and what was not checked."""
    return {"checked": await _check(page.connections), "no_application": _NO_APPLICATION}


async def _check(connections: Connections) -> TimedCheck | None:
    try:
        return await connections.deploy_check()
    except (SettingsError, DefinitionError) as error:
        raise Problem(409, f"The jobs of the project cannot be loaded. {error}") from error
