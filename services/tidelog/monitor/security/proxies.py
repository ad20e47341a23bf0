"""Proxies in front of the monitor: signs that there is one, and the values of its headers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidelog.monitor.problems import Problem

if TYPE_CHECKING:
    from starlette.datastructures import Headers

    from tidelog.settings import Settings

_PROXY_HEADERS: Final = (
    "cdn-loop",
    "cf-",
    "client-ip",
    "fastly-",
    "fly-",
    "forwarded",
    "remote-user",
    "tailscale-",
    "true-client-ip",
    "via",
    "x-amzn-",
    "x-auth-request-",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-envoy-",
    "x-forwarded",
    "x-original-",
    "x-real-",
    "x-scheme",
)
"""The prefixes of headers that proxies add, and that browsers do not send."""


def has_proxy_settings(settings: Settings) -> bool:
    """Whether a setting says that users come through a proxy."""
    return bool(
        settings.monitor_trusted_proxies
        or settings.monitor_hosts
        or settings.monitor_prefix
        or settings.monitor_user_header
    )


def has_proxy_headers(headers: Headers) -> bool:
    """Whether a request has passed a proxy. One that adds no header cannot be recognised."""
    return any(name.lower().startswith(_PROXY_HEADERS) for name in headers)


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
