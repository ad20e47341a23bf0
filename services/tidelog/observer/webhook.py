"""A ready-made handler that posts each transition to an HTTPS address, signed. Needs the extra `webhook`.

Receivers in Python check the signature with `verify`. For other languages see `docs/how-to/observers.md`.
"""

import asyncio
import hmac
import re
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from email.utils import parsedate_to_datetime
from hashlib import sha256
from os.path import expanduser
from typing import Final
from urllib.parse import urlsplit

import httpx

from tidelog.observer.context import ObserverContext
from tidelog.observer.errors import BadObserver, DeliveryRefused
from tidelog.values.guards import unguarded
from tidelog_events.errors import TidelogError
from tidelog_events.spellings import in_seconds
from tidelog_events.wire import encode, to_wire

ID_HEADER: Final = "Tidelog-Id"
TIMESTAMP_HEADER: Final = "Tidelog-Timestamp"
SIGNATURE_HEADER: Final = "Tidelog-Signature"
EVENT_HEADER: Final = "Tidelog-Event"
MAX_BODY_BYTES: Final = 262_144
"""The largest body. For a larger event, payload and output are null, and `truncated` is true."""
MAX_RESPONSE_BYTES: Final = 65_536
"""At most this much of a response is read."""
DEFAULT_TOLERANCE_SECONDS: Final = 300.0
MAX_RETRY_AFTER_SECONDS: Final = 600.0
"""The longest `Retry-After` that is honoured. All later events of the partition wait, too."""
_MIN_SECRET_BYTES: Final = 16
_SHOWN_CHARS: Final = 300
_LOCAL: Final = frozenset({"localhost", "127.0.0.1", "::1"})
_LARGE_FIELDS: Final = (("payload", "output", "failure_detail"), ("tags", "add_tags"), ("value", "signal"))
"""What to leave out of a body that is too large: the first group, then also the second."""
_RESERVED_HEADERS: Final = frozenset(
    ("connection", "content-length", "content-type", "transfer-encoding", "user-agent")
) | {name.lower() for name in (ID_HEADER, EVENT_HEADER, TIMESTAMP_HEADER, SIGNATURE_HEADER)}
_HEADER_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_HEADER_VALUE: Final = re.compile(r"([!-~]([ -~\t]*[!-~])?)?")
_PRINTABLE: Final = re.compile(r"[ -~]*")
_SECONDS: Final = re.compile(r"[0-9]{1,12}")
_BLANK_OR_CONTROL: Final = re.compile(r"[\x00-\x20\x7f-\xa0\s]")


class WebhookRefused(DeliveryRefused):
    """The receiver did not respond with a 2xx status. The delivery is retried."""


class BadSignature(TidelogError):
    """A request is not signed with this secret, or it is too old."""


def webhook(
    url: str,
    *,
    secret: str | bytes,
    timeout: float | timedelta = 20.0,
    headers: Mapping[str, str] | None = None,
    allow_http_localhost: bool = False,
    ca_file: str | None = None,
    with_job: bool = False,
    proxy: str | None = None,
) -> Callable[[ObserverContext], Awaitable[None]]:
    """A handler that posts each transition as JSON.

    The body is `{"id", "event_id", "observer", "transition", "job"}`; `job` is the JobRecord, or null unless
    `with_job`. `id`, `event_id` and the header `Tidelog-Id` all have the event's id, by which the receiver
    recognizes a repeat. `Tidelog-Timestamp` is the time of the try in seconds. `Tidelog-Signature` is `v1=`
    and the hex HMAC-SHA256 over `<id>.<timestamp>.<body>`.

    After any response but 2xx the try has failed, and the observer's retry policy applies. That includes 4xx,
    so that a misconfigured receiver loses nothing, and redirects, which are not followed. A `Retry-After` of
    up to 10 minutes lengthens the next delay.

    Example:
        `app.observer("crm", states=["Succeeded"])(webhook("https://crm.example/hook", secret=secret))`

    Args:
        url: an `https://` address without user and password.
        secret: the secret that is shared with the receiver, at least 16 bytes.
        timeout: seconds for one request. Keep it below the observer's timeout.
        headers: additional headers, such as `Authorization`.
        allow_http_localhost: allow `http://` to this host, for development.
        ca_file: a PEM file with the certificate authorities to trust instead of the public ones.
        with_job: send the job too, with its payload and tags (see `ObserverContext.job`).
        proxy: the address of an HTTP proxy, such as `os.environ.get("HTTPS_PROXY")`. Without it, requests go
            directly to the receiver, whatever the environment says.

    Raises:
        BadObserver: an argument is invalid.
    """
    timeout = in_seconds(timeout)
    _check_address(url, allow_http_localhost=allow_http_localhost)
    key = secret.encode() if isinstance(secret, str) else secret
    if len(key) < _MIN_SECRET_BYTES:
        raise BadObserver(f"The secret of the webhook has {len(key)} bytes; use {_MIN_SECRET_BYTES} or more.")
    if not timeout > 0:
        raise BadObserver(f"The timeout of the webhook is {timeout} s; it must be more than 0 s.")
    through = _checked_proxy(proxy) if proxy else None
    extra_headers = tuple(_checked_headers(headers or {}).items())
    tls = httpx.create_ssl_context() if ca_file is None else _tls_context(ca_file)
    return _Webhook(url, key, timeout, extra_headers, with_job, ca_file, proxy, tls, through)


@dataclass(frozen=True, repr=False)
class _Webhook:
    """Equal arguments make equal handlers, so an application factory may declare one again."""

    url: str
    key: bytes
    timeout: float
    headers: tuple[tuple[str, str], ...]
    with_job: bool
    ca_file: str | None
    proxy: str | None
    tls: ssl.SSLContext = field(compare=False)
    through: httpx.Proxy | None = field(compare=False)

    def __repr__(self) -> str:
        return "webhook(…)"  # the address, the headers and the proxy may all have secrets

    async def __call__(self, ctx: ObserverContext) -> None:
        record = await ctx.job() if self.with_job else None
        body = _body(ctx, None if record is None else to_wire(unguarded(record, passes_on=True)))
        timestamp = str(int(time.time()))
        sent = {
            **dict(self.headers),
            "Content-Type": "application/json",
            "User-Agent": "tidelog-webhook",
            ID_HEADER: ctx.event_id,
            EVENT_HEADER: ctx.transition.TYPE,
            TIMESTAMP_HEADER: timestamp,
            SIGNATURE_HEADER: sign(self.key, ctx.event_id, timestamp, body),
        }
        # A transport is bound to its event loop, and a handler that blocks the loop gets it replaced.
        # A client of httpx would give the address, which may be a secret, to its logger and to Sentry.
        async with httpx.AsyncHTTPTransport(
            verify=self.tls, trust_env=False, proxy=self.through
        ) as transport:
            await _post(transport, self.url, sent, body, self.timeout)


def sign(secret: bytes, event_id: str, timestamp: str, body: bytes) -> str:
    """The value of `Tidelog-Signature`."""
    digest = hmac.new(secret, b".".join((event_id.encode(), timestamp.encode(), body)), sha256)
    return f"v1={digest.hexdigest()}"


def verify(
    secret: str | bytes,
    headers: Mapping[str, str],
    body: bytes,
    *,
    tolerance_seconds: float | timedelta = DEFAULT_TOLERANCE_SECONDS,
    now: float | None = None,
) -> str:
    """Check a webhook's request in the receiver. Returns the event's id, by which you recognize a repeat.

    Args:
        secret: the secret that is shared with the sender.
        headers: the request's headers. Upper and lower case do not matter.
        body: the raw bytes.
        tolerance_seconds: how far the request's time may be from `now`.
        now: seconds since 1970; the current time by default.

    Raises:
        BadSignature: a header is missing or malformed, the request is too old, or the signature is wrong.
    """
    tolerance_seconds = in_seconds(tolerance_seconds)
    found = {name.lower(): value for name, value in headers.items()}
    try:
        event_id = found[ID_HEADER.lower()]
        timestamp = found[TIMESTAMP_HEADER.lower()]
        given = found[SIGNATURE_HEADER.lower()]
    except KeyError as error:
        raise BadSignature(f"The header {error.args[0]} is missing.") from None
    # Anyone can send a request. Whatever it contains, only `BadSignature` is raised.
    if not _SECONDS.fullmatch(timestamp):
        raise BadSignature(f"{TIMESTAMP_HEADER} is not a number of seconds.")
    if not _PRINTABLE.fullmatch(event_id) or not _PRINTABLE.fullmatch(given):
        raise BadSignature(f"{ID_HEADER} and {SIGNATURE_HEADER} must be printable ASCII.")
    key = secret.encode() if isinstance(secret, str) else secret
    # Check the signature first, so that an unsigned request does not reveal this host's clock.
    if not hmac.compare_digest(sign(key, event_id, timestamp, body), given):
        raise BadSignature("The signature does not match the body and the secret.")
    age = abs((time.time() if now is None else now) - int(timestamp))
    if age > tolerance_seconds:
        raise BadSignature(
            f"The request's time is {age:.0f} s from this host's time; {tolerance_seconds:g} s are allowed."
        )
    return event_id


async def _post(
    transport: httpx.AsyncHTTPTransport, url: str, headers: Mapping[str, str], body: bytes, timeout: float
) -> None:
    request = httpx.Request("POST", url, headers=headers, content=body)
    request.headers.setdefault("Accept", "*/*")
    try:
        # httpx applies its timeout to each read. A receiver that sends a byte a second would never reach it.
        async with (
            asyncio.timeout(timeout),
            aclosing(await transport.handle_async_request(request)) as response,
        ):
            if response.is_success:
                return
            raise WebhookRefused(
                f"{_origin(url)} responded with {response.status_code}: {await _excerpt(response)}",
                retry_after=_retry_after(response.headers.get("Retry-After", "")),
            )
    except TimeoutError:
        raise WebhookRefused(f"{_origin(url)} did not respond within {timeout:g} s.") from None
    except httpx.HTTPError as error:
        raise WebhookRefused(f"{_origin(url)} cannot be reached: {type(error).__name__}: {error}") from None


def _retry_after(header: str) -> float:
    """The seconds in a `Retry-After`, which is a number or a date. 0 if it is neither."""
    try:
        seconds = (
            int(header)
            if _SECONDS.fullmatch(header)
            else parsedate_to_datetime(header).timestamp() - time.time()
        )
    except ValueError, OverflowError:
        return 0.0
    return min(max(seconds, 0.0), MAX_RETRY_AFTER_SECONDS)


def _checked_proxy(address: str) -> httpx.Proxy:
    """Errors do not repeat the address, which may have a password."""
    with suppress(ValueError, httpx.InvalidURL):
        proxy = httpx.Proxy(address if "://" in address else f"http://{address}")
        if proxy.url.scheme in ("http", "https") and proxy.url.host:
            return proxy
    raise BadObserver("The proxy of the webhook must be an address such as http://proxy.example:3128.")


async def _excerpt(response: httpx.Response) -> str:
    """The start of the response, for the error message."""
    read = b""
    async for part in response.aiter_raw(4_096):
        read += part
        if len(read) >= MAX_RESPONSE_BYTES:
            break
    return read[:_SHOWN_CHARS].decode(errors="replace")


def _body(ctx: ObserverContext, job: dict[str, object] | None) -> bytes:
    # Send the envelopes that this process cannot decrypt, since the receiver may have their key.
    transition = to_wire(unguarded(ctx.transition, passes_on=True))
    ids = {"id": ctx.event_id, "event_id": ctx.event_id}
    whole = {**ids, "observer": ctx.observer_id, "transition": transition, "job": job}
    body = encode(whole)
    for names in _LARGE_FIELDS:
        if len(body) <= MAX_BODY_BYTES:
            break
        for part in (transition, job or {}):
            part.update(dict.fromkeys(part.keys() & names))
        body = encode({**whole, "truncated": True})
    return body


def _check_address(url: object, *, allow_http_localhost: bool) -> None:
    if not isinstance(url, str):
        raise BadObserver(f"The webhook's address must be one string, not {type(url).__name__}.")
    # Parsers of URLs treat blanks and control characters differently.
    if _BLANK_OR_CONTROL.search(url):
        raise BadObserver("The webhook's address has blanks or control characters; percent-encode them.")
    try:
        parts = urlsplit(url)
        host, _port = parts.hostname, parts.port
        _host = httpx.URL(url).host
    except (ValueError, httpx.InvalidURL) as error:
        raise BadObserver(f"The webhook's address is invalid: {error}.") from None
    if not host or parts.scheme not in {"http", "https"}:
        raise BadObserver(f"The webhook's address is {_origin(url)!r}; it must start with https://.")
    if parts.username is not None or parts.password is not None:
        raise BadObserver("The webhook's address has a user or password; use a header instead.")
    if parts.scheme == "http" and not (allow_http_localhost and host in _LOCAL):
        raise BadObserver(
            f"The webhook's address, {_origin(url)}, must start with https://. For localhost, http:// is "
            "allowed with allow_http_localhost=True."
        )


def _checked_headers(headers: Mapping[str, object]) -> dict[str, str]:
    """Check the headers. Values may be secret, so no error contains one. The errors of httpx would."""
    checked: dict[str, str] = {}
    for name, value in headers.items():
        if not _HEADER_NAME.fullmatch(name):
            raise BadObserver(f"{name!r} is not a valid header name.")
        if name.lower() in _RESERVED_HEADERS:
            raise BadObserver(f"Tidelog sets the webhook's header {name}. Remove it from your headers.")
        if not isinstance(value, str) or not _HEADER_VALUE.fullmatch(value):
            raise BadObserver(
                f"The value of the webhook's header {name} must be printable ASCII without blanks or line "
                "breaks around it. If it was read from a file, strip it."
            )
        checked[name] = value
    return checked


def _tls_context(ca_file: str) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cafile=expanduser(ca_file))
    except OSError as error:
        raise BadObserver(f"The webhook's ca_file {ca_file} cannot be read: {error}.") from None


def _origin(url: str) -> str:
    """The address without path and query, which may be secret."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.hostname or ''}{f':{parts.port}' if parts.port else ''}"
