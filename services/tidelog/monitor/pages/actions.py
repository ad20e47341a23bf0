"""Forms that send a command: `POST /actions/{type}`, with the fields of the command.

```html
<form method="post" action="{{ page.url('/actions/requeue') }}">
  <input type="hidden" name="csrf" value="{{ page.csrf }}">
  <input type="hidden" name="job_id" value="{{ job.job_id }}">
  <input type="hidden" name="if_version" value="{{ job.version }}">
  <button>Requeue</button>
</form>
```

The macro `action` of `macros.html` writes this. The next page shows the result, and the state after it.
"""

import re
from typing import Final

from starlette.responses import RedirectResponse, Response

from tidelog.client.errors import CommandRefused, JobChanged
from tidelog.monitor.operations import OPERATIONS, execute
from tidelog.monitor.pages.signals import check_signal
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, action
from tidelog_events.commands import RemoveSchedule, SignalJob
from tidelog_events.fields import declared_fields
from tidelog_events.jsontext import Json, NotJson, loads
from tidelog_events.replies import Result

_COMMANDS: Final = {cls.TYPE: cls for cls in OPERATIONS}
_VERSION: Final = re.compile(r"-1|[0-9]{1,18}")
_NOTICES: Final = {
    Result.OK: "Done.",
    Result.CANCELLED_IMMEDIATELY: "Cancelled.",
    Result.CANCELLATION_REQUESTED: "The job has been asked to stop, and to run its undos if it has any.",
}


@action("/actions/{type}", scope=None)  # `execute` checks the scope of the command for its queues
async def run_command(page: Page) -> Response:
    """Send the command."""
    cls = _COMMANDS.get(page.request.path_params["type"])
    if cls is None:
        raise Problem(404, "There is no such action.")
    if cls is SignalJob:
        await check_signal(page)
    types = {name: declared.field.schema.get("type") for name, declared in declared_fields(cls).items()}
    fields = {name: _value(text, types.get(name)) for name, text in page.visit.form.items()}
    try:
        reply = await execute(page.connections, page.visit.access, cls, fields)
    except CommandRefused as error:  # often another user was faster, or the button was pressed twice
        return page.back(refusal(error))
    if cls is RemoveSchedule:  # its page is gone
        queue = page.visit.form["schedule_id"].partition("/")[0]
        response = RedirectResponse(page.url("/schedules", queue=queue), 303)
        page.set_notice(response, "The schedule was removed.", (reply.partition, reply.sequence))
        return response
    return page.back(_NOTICES.get(reply.result, f"{reply.result}."), (reply.partition, reply.sequence))


def refusal(error: CommandRefused) -> str:
    """The notice for a command that had no effect."""
    if isinstance(error, JobChanged):
        return "Nothing was done, because the job has changed since you saw it. This is its state now."
    return str(error)


def read_version(text: str) -> int:
    """The version of a job in a form. Raises `Problem`."""
    if not _VERSION.fullmatch(text):
        raise Problem(422, "This form is damaged. Open the page again.")
    return int(text)


def _value(text: str, kind: str | None) -> Json:
    """The JSON value of a form's field. An empty field is absent."""
    if kind == "string" or not text:
        return text or None
    try:
        return loads(text.encode())
    except NotJson:  # a word, such as `OnSuccess`; or the command's own check names the field
        return text
