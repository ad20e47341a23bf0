"""The part of a queue's page that shows how long its jobs would have waited with other limits."""

from __future__ import annotations

from fastapi.exceptions import RequestValidationError
from pydantic import ValidationError

from tidelog.monitor.page import Page, Variables, page
from tidelog.monitor.what_if import Parameters, ask_what_if


@page("/queues/{queue}/what-if", "what_if.html", interval=None)
async def what_if(page: Page) -> Variables:
    """The answer to the form in `what_if_form.html`. Its empty fields stay as they were."""
    fields = {name: value for name, value in page.request.query_params.items() if value.strip()}
    try:
        given = Parameters.model_validate(fields)
    except ValidationError as error:
        raise RequestValidationError(error.errors()) from None
    return {"found": await ask_what_if(page.connections, page.request.path_params["queue"], given)}
