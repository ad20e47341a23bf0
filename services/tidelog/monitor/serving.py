"""Serves the monitor on an address."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

import uvicorn

from tidelog.monitor.app import monitor_app
from tidelog.monitor.security.access import AccessFile, MonitorError
from tidelog.monitor.security.addresses import announced
from tidelog.monitor.security.signing import Signer, sign_in_link
from tidelog.util.clock import unless_stopped

if TYPE_CHECKING:
    from tidelog.admin.check.report import Application
    from tidelog.settings import Settings

_STOP_SECONDS: Final = 3
_MAX_HEAD_BYTES: Final = 256 * 1024


@dataclass(frozen=True, slots=True)
class Served:
    """A monitor that listens.

    Attributes:
        host, port: where a browser on this machine reaches it.
        address: the same as a URL, with the prefix.
        new_link: creates a link that signs its user in once, with all scopes.
        run: serves requests until the event is set.
        is_ready: the check behind its `/readyz`.
    """

    host: str
    port: int
    address: str
    new_link: Callable[[], str]
    run: Callable[[asyncio.Event], Awaitable[None]]
    is_ready: Callable[[], Awaitable[bool]]


@asynccontextmanager
async def serve_monitor(
    settings: Settings,
    host: str,
    port: int,
    *,
    user: str,
    any_port: bool = False,
    application: Application | None = None,
    owns_logging: bool = True,
) -> AsyncIterator[Served]:
    """Listen on an address.

    Args:
        settings: the installation's settings.
        host, port: where to listen.
        user: whom the link signs in.
        any_port: whether to use another port if this one is taken.
        application: as for `monitor_app`.
        owns_logging: whether it may silence uvicorn's loggers. An application's own server uses them too.

    Raises:
        MonitorError: the address is in use, or open to others without sign-in; or the access file is
            malformed.
    """
    access_file = AccessFile(settings.monitor_access)
    rules = access_file.rules()
    if not _is_local(host) and not rules.tokens and settings.monitor_user_header is None:
        raise MonitorError(
            f"Other machines can reach {host}:{port}, and nobody could sign in. Do one of these, and start "
            "again: create a token with `tidelog monitor token NAME`; set TIDELOG_MONITOR_USER_HEADER and "
            "TIDELOG_MONITOR_TRUSTED_PROXIES for a sign-in proxy; or listen on 127.0.0.1."
        )
    app = monitor_app(settings, application=application)
    with _listen(host, port, any_port=any_port) as listener:
        config = uvicorn.Config(
            app,
            access_log=not owns_logging,
            # The server drops a request whose head is larger. Up to this size, the gate names the limit.
            h11_max_incomplete_event_size=_MAX_HEAD_BYTES,
            http="h11",  # httptools has no such limit
            lifespan="off",
            log_config=None,
            log_level="warning" if owns_logging else None,
            proxy_headers=False,  # the gate reads them, from trusted proxies only
            server_header=False,
            timeout_graceful_shutdown=_STOP_SECONDS,
            ws="none",
        )
        server = _Server(config)

        async def run(stop: asyncio.Event) -> None:
            serving = asyncio.ensure_future(server.serve([listener]))
            try:
                await unless_stopped(stop, asyncio.wait([serving]))
            finally:
                app.state.streams.closed.set()
                if owns_logging:  # it logs a traceback for each request that it cancels now
                    logging.getLogger("uvicorn.error").setLevel(logging.CRITICAL)
                server.should_exit = True
                await serving

        shown = "127.0.0.1" if host in {"0.0.0.0", "::"} else host  # noqa: S104  compared, not bound
        shown = f"[{shown}]" if ":" in shown else shown
        used_port = listener.getsockname()[1]
        address = f"http://{shown}:{used_port}{settings.monitor_prefix}"
        new_link = partial(sign_in_link, address, Signer(rules.secret), user)
        with announced(access_file.path, shown, used_port):
            async with app.router.lifespan_context(app):
                yield Served(shown, used_port, address, new_link, run, app.state.connections.respond)


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the process."""
        yield


@contextmanager
def _listen(host: str, port: int, *, any_port: bool) -> Iterator[socket.socket]:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family)
    except OSError as error:
        if not any_port:
            raise MonitorError(
                f"The monitor cannot listen on {host}:{port}: {error.strerror}. Choose another port with "
                "--port."
            ) from None
        listener = socket.create_server((host, 0), family=family)
    with listener:
        yield listener


def _is_local(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
