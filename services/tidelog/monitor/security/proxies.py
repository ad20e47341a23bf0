"""Reads the headers that proxies in front of the monitor add."""

from typing import TYPE_CHECKING

from tidelog.monitor.problems import Problem

if TYPE_CHECKING:
    from starlette.datastructures import Headers


def last_value(headers: Headers, name: str) -> str:
    """The value that the last proxy added to a header. Clients may have sent the others."""
    return ",".join(headers.getlist(name)).rpartition(",")[2].strip()


def only_value(headers: Headers, name: str) -> str:
    """A header that names the user or the groups. Raises `Problem` if it is repeated: one may be forged."""
    values = headers.getlist(name)
    if len(values) > 1:
        raise Problem(
            400, f"The header {name} is repeated. The sign-in proxy must replace those that clients send."
        )
    return values[0] if values else ""
