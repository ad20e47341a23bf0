"""Errors as problem documents (RFC 9457), and the status of each result of a command."""

import logging
import secrets
from http import HTTPStatus
from typing import Any, Final

from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException
from starlette.responses import Response

from tidelog.client.errors import BatchTooLarge, ClientClosed, CommandRefused, ProjectionBehind, ReplyTimeout
from tidelog.encryption import Undecryptable
from tidelog.log.port import LogError, OutcomeUnknown, RecordTooLarge
from tidelog.values.errors import StoreUnavailable, ValueUnreadable
from tidelog_events.errors import TidelogError
from tidelog_events.replies import Result
from tidelog_events.wire import encode
from tidelog_postgres.errors import InvalidQuery, ProjectionError

_logger = logging.getLogger(__name__)

MEDIA_TYPE: Final = "application/problem+json"
_TYPE: Final = "urn:tidelog:problem:"
_MAX_ERRORS: Final = 20
STATUS_OF_RESULT: Final = {
    Result.PAYLOAD_TOO_LARGE: 413,
    Result.INVALID: 422,
    Result.WIRE_NAME_TOO_LONG: 422,
    Result.TOO_MANY_PARENTS: 422,
    Result.UNKNOWN_PARENT: 422,
    Result.SCHEDULE_NOT_FOUND: 404,
}
"""The status of the results by which an engine rejects a command.

All others are 409, because they depend on the state of the job.
"""

_FRAMEWORK: Final = {
    404: "There is nothing at this address.",
    405: "This address does not support the method. See the header `Allow`.",
}


class Problem(TidelogError):
    """An error to show to the client.

    Args:
        status: the HTTP status.
        detail: what is wrong, and what to do.
        headers: additional headers of the response.
        members: additional members of the document, such as `result` and `errors`.
    """

    def __init__(
        self, status: int, detail: str, *, headers: dict[str, str] | None = None, **members: Any
    ) -> None:
        super().__init__(detail)
        self.status = status
        self.detail = detail
        self.headers = headers or {}
        self.members = members

    @property
    def title(self) -> str:
        """The name of the status."""
        return HTTPStatus(self.status).phrase

    def response(self) -> Response:
        """The problem document."""
        kind = self.members.get("result", self.title.replace(" ", ""))
        document = {
            "type": f"{_TYPE}{kind}",
            "title": self.title,
            "status": self.status,
            "detail": self.detail,
        }
        return Response(encode(document | self.members), self.status, self.headers, MEDIA_TYPE)


def problem_of(error: Exception) -> Problem:
    """The problem that describes an error. An unexpected one is logged, and gets a number."""
    if isinstance(error, Problem):
        return error
    if isinstance(error, HTTPException):
        detail = _FRAMEWORK.get(error.status_code, str(error.detail))
        return Problem(error.status_code, detail, headers=dict(error.headers or {}))
    if isinstance(error, RequestValidationError):
        errors = [
            {"pointer": "/".join(["#", *map(str, each["loc"])]), "detail": each["msg"]}
            for each in error.errors()[:_MAX_ERRORS]
        ]
        return Problem(422, f"{errors[0]['pointer']}: {errors[0]['detail']}", errors=errors)
    if isinstance(error, CommandRefused):
        return Problem(STATUS_OF_RESULT.get(error.result, 409), str(error), result=error.result)
    if isinstance(error, Undecryptable):
        return Problem(409, f"Nothing was sent to the job: {error}.")
    if isinstance(error, ValueUnreadable):
        return Problem(409, f"The job cannot be read: {error}.")
    if isinstance(error, ReplyTimeout | OutcomeUnknown):
        return Problem(504, str(error), outcome="unknown")
    if isinstance(error, BatchTooLarge | RecordTooLarge):
        return Problem(413, str(error))
    if isinstance(error, InvalidQuery):
        return Problem(404, str(error))  # the cursor in the address leads to no page
    if isinstance(error, LogError | ProjectionError | ProjectionBehind | ClientClosed | StoreUnavailable):
        return Problem(503, f"{str(error).removesuffix('.')}.", headers={"Retry-After": "5"})
    number = secrets.token_hex(6)
    _logger.error("Unexpected error %s", number, exc_info=error)
    return Problem(500, f"This is a bug in Tidelog. The log of the monitor has the details under {number}.")


def no_such_job(job_id: str) -> Problem:
    """The problem for a job that `Connections.find` has not found."""
    return Problem(
        404, f"There is no job {job_id}. It was deleted after its retention time, or the id is misspelt."
    )
