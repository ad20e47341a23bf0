"""The metrics of a monitor."""

import time
from http import HTTPMethod
from typing import TYPE_CHECKING, Final

from fastapi.routing import APIRoute

from tidelog.metrics import definitions
from tidelog.metrics.definitions import MAX_HISTOGRAMS
from tidelog.metrics.serving import Limited, gauge, histogram, name_role

if TYPE_CHECKING:
    from starlette.datastructures import Headers
    from starlette.types import Scope

_STREAM: Final = "text/event-stream"
_REQUESTS: Final = Limited(histogram(definitions.REQUESTS), MAX_HISTOGRAMS)
_STREAMS: Final = gauge(definitions.STREAMS)
name_role("monitor")  # if it is not a part of `tidelog up`


class RequestMetrics:
    """Measures a request. A stream counts while it is open."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._status = ""
        self._is_stream = False

    def respond(self, status: int, headers: Headers) -> None:
        """Record the start of the response."""
        self._status = str(status)
        if headers.get("content-type", "").startswith(_STREAM):
            self._is_stream = True
            _STREAMS.inc()

    def end(self, scope: Scope) -> None:
        """Record that the response is complete, or that the client has gone."""
        if self._is_stream:
            _STREAMS.dec()
        elif self._status:
            method = scope["method"] if scope["method"] in HTTPMethod.__members__ else "_OTHER"
            _REQUESTS.labels(method, _path_of(scope), self._status).observe(time.monotonic() - self._began)


def _path_of(scope: Scope) -> str:
    """The path of the route, such as `/queues/{queue}`. Empty if there is none."""
    route, endpoint = scope.get("route"), scope.get("endpoint")
    if not isinstance(route, APIRoute):  # pages have only an endpoint there
        route = next(
            (each for each in scope["app"].routes if getattr(each, "endpoint", each) is endpoint), None
        )
    return getattr(route, "path_format", "")
