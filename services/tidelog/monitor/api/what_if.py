"""The operation that simulates a queue with other limits or slots."""

from __future__ import annotations

from typing import Annotated

from fastapi import Query, Request
from starlette.responses import Response

from tidelog.monitor.api.common import V1, Queue, Viewer, connections_of, json_response, returns
from tidelog.monitor.what_if import Parameters, ask_what_if
from tidelog.whatif.answer import WhatIf


@V1.get("/queues/{queue}/what-if", operation_id="what_if", responses=returns(WhatIf))
async def what_if(
    queue: Queue, request: Request, _access: Viewer, given: Annotated[Parameters, Query()]
) -> Response:
    """How long the jobs of a queue would have waited with other limits or slots, in seconds.

    It simulates the recorded jobs, and changes nothing. Settings that you leave out stay as they were. One
    simulation runs at a time, for up to a minute. Read its `notes`.
    """
    return json_response(await ask_what_if(connections_of(request), queue, given))
