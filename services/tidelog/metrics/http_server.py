"""The HTTP server of metrics and probes. Its clients cannot use up the threads or files of the process."""

import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from socketserver import ThreadingMixIn
from typing import Any, Final
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer
from wsgiref.types import WSGIApplication

_MAX_CONNECTIONS: Final = 32
"""A further connection takes the place of one whose request is incomplete."""
_REQUEST_SECONDS: Final = 5.0
"""The timeout of a whole request. A timeout per read would not stop a client that sends byte by byte."""
_RESPONSE_SECONDS: Final = 30.0


def start_server(host: str, port: int, app: WSGIApplication) -> Callable[[], None]:
    """Serve until the returned function is called. Raises `OSError` if the address cannot be used."""
    server = _BoundedServer(host, port)
    server.set_app(app)
    threading.Thread(target=server.serve_forever, daemon=True).start()

    def stop() -> None:
        server.shutdown()
        server.server_close()

    return stop


class _Handler(WSGIRequestHandler):
    server: _BoundedServer
    timeout = _RESPONSE_SECONDS

    def parse_request(self) -> bool:
        """Read the headers. A connection that was ended meanwhile gets no response."""
        return super().parse_request() and self.server.waiting.pop(self.connection, None) is not None

    def log_message(self, *_: Any, **__: Any) -> None:
        """Log no requests."""


class _BoundedServer(ThreadingMixIn, WSGIServer):
    """`waiting` has the deadline of each connection whose request is not complete, the oldest first."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, host: str, port: int) -> None:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        self.address_family = found[0]
        self.waiting: dict[socket.socket, float] = {}
        self._places = threading.Semaphore(_MAX_CONNECTIONS)
        super().__init__((str(found[4][0]), port), _Handler)

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve a new connection.

        At the connection limit, end the oldest connection with an incomplete request, so that a probe gets
        in.
        """
        if not self._places.acquire(blocking=False):
            for oldest in list(self.waiting)[:1]:
                self._end(oldest)
            if not self._places.acquire(timeout=1.0):
                self.shutdown_request(request)
                return
        self.waiting[request] = time.monotonic() + _REQUEST_SECONDS
        super().process_request(request, client_address)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self.waiting.pop(request, None)
            self._places.release()

    def service_actions(self) -> None:
        for connection, deadline in self.waiting.copy().items():
            if deadline < time.monotonic():
                self._end(connection)

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError):  # the client has left, or was ended
            super().handle_error(request, client_address)

    def _end(self, connection: socket.socket) -> None:
        """Wake the thread of a connection, which then closes it."""
        self.waiting.pop(connection, None)
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
