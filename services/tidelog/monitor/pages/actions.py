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

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from tidelog.client.errors import CommandRefused
from tidelog.monitor.operations import OPERATIONS, execute
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, action
from tidelog_events.fields import declared_fields
from tidelog_events.jsontext import Json, NotJson, loads
from tidelog_events.replies import Result

_COMMANDS: Final = {cls.TYPE: cls for cls in OPERATIONS}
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
    types = {name: declared.field.schema.get("type") for name, declared in declared_fields(cls).items()}
    fields = {name: _value(text, types.get(name)) for name, text in page.visit.form.items()}
    try:
        reply = await execute(page.connections, page.visit.access, cls, fields)
    except CommandRefused as error:  # often another user was faster, or the button was pressed twice
        return page.back(str(error))
    return page.back(_NOTICES.get(reply.result, f"{reply.result}."), (reply.partition, reply.sequence))


def _value(text: str, kind: str | None) -> Json:
    """The JSON value of a form's field. An empty field is absent."""
    if kind == "string" or not text:
        return text or None
    try:
        return loads(text.encode())
    except NotJson:  # a word, such as `OnSuccess`; or the command's own check names the field
        return text
