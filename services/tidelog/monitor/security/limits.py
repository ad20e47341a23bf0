"""Limits on what clients may send: the size of a request, the duration of its body, and failed sign-ins.

Each limit is checked before anything is parsed, so a refusal costs the same however large the request is.
"""

import asyncio
import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl

from tidelog.monitor.problems import Problem

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import Message, Receive, Scope

MAX_URL_BYTES: Final = 16 * 1024
MAX_HEADER_BYTES: Final = 64 * 1024
"""The limit for all headers together."""
MAX_FIELDS: Final = 1_000
"""The most fields of a query or a form."""
MAX_FORM_BYTES: Final = 256 * 1024
MAX_BODY_BYTES: Final = 16 * 1024 * 1024
"""An atomic batch has the same limit."""
_BODY_SECONDS: Final = 30.0
_MAX_FAILURES: Final = 10
_MINUTE: Final = 60.0
_MAX_ADDRESSES: Final = 10_000


def check_head(scope: Scope) -> None:
    """Raise `Problem` if the URL or the headers of a request are too large."""
    query: bytes = scope["query_string"]
    if len(scope["path"]) + len(query) > MAX_URL_BYTES:
        raise Problem(414, f"The URL has more than {MAX_URL_BYTES:,} bytes.")
    if query.count(b"&") >= MAX_FIELDS:
        raise Problem(414, f"The URL has more than {MAX_FIELDS:,} query parameters.")
    if sum(len(name) + len(value) for name, value in scope["headers"]) > MAX_HEADER_BYTES:
        raise Problem(431, f"The headers have more than {MAX_HEADER_BYTES:,} bytes.")


def parse_form(body: bytes) -> list[tuple[str, str]]:
    """The fields of a form. Raises `Problem` if there are too many."""
    if body.count(b"&") >= MAX_FIELDS:
        raise Problem(413, f"The form has more than {MAX_FIELDS:,} fields.")
    return parse_qsl(body.decode("utf-8", "replace"), keep_blank_values=True)


async def read_body(request: Request, max_bytes: int) -> bytes:
    """The body of a request. Raises `Problem` as soon as it is known to be too large."""
    declared = request.headers.get("content-length", "").lstrip("0")
    if declared.isascii() and declared.isdecimal():
        _check_size(int(declared[:20]), max_bytes)
    size, parts = 0, []
    async with aclosing(request.stream()) as stream:
        async for part in stream:
            size += len(part)
            _check_size(size, max_bytes)
            parts.append(part)
    return b"".join(parts)


def _check_size(size: int, max_bytes: int) -> None:
    if size > max_bytes:
        raise Problem(413, f"The body has more than {max_bytes:,} bytes.")


def replay(body: bytes, receive: Receive) -> Receive:
    """An ASGI `receive` that gives the next application a body that has been read already."""
    unread: list[Message] = [{"type": "http.request", "body": body}]

    async def receive_again() -> Message:
        return unread.pop() if unread else await receive()

    return receive_again


class LimitedBody:
    """An ASGI `receive` that stops a body that is too large, too slow or incomplete."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._deadline = asyncio.get_running_loop().time() + _BODY_SECONDS
        self._size = 0
        self._is_complete = False

    async def __call__(self) -> Message:
        """The next message."""
        if self._is_complete:  # what follows is the client's disconnect, whenever that is
            return await self._receive()
        try:
            async with asyncio.timeout_at(self._deadline):
                message = await self._receive()
        except TimeoutError:
            raise Problem(408, f"The body did not arrive within {_BODY_SECONDS:g} s.") from None
        if message["type"] == "http.disconnect":  # what has arrived may be a valid form that means more
            raise Problem(400, "The connection ended before the body was complete.")
        self._size += len(message.get("body", b""))
        self._is_complete = not message.get("more_body", False)
        _check_size(self._size, MAX_BODY_BYTES)
        return message


class FailedSignIns:
    """Counts failed attempts to sign in, by address.

    Tokens are too long to be guessed. This keeps a broken script from flooding the monitor.
    """

    def __init__(self) -> None:
        self._attempts: dict[str, list[float]] = {}

    def count(self, address: str) -> None:
        """Count a failed attempt. Raises `Problem` after ten within a minute."""
        now = time.monotonic()
        recent = [at for at in self._attempts.pop(address, ()) if now - at < _MINUTE]
        self._attempts[address] = [*recent[-_MAX_FAILURES:], now]
        if len(self._attempts) > _MAX_ADDRESSES:
            del self._attempts[next(iter(self._attempts))]  # the one that was quiet for longest
        if len(recent) >= _MAX_FAILURES:
            raise Problem(
                429,
                "Too many failed attempts to sign in. Try again in a minute.",
                headers={"Retry-After": "60"},
            )
