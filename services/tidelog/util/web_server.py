"""Tells whether the application's web server is stopping, without a signal handler.

ASGI says so only after the last response has ended. uvicorn, also under gunicorn, handles SIGTERM with a
method of its server, whose state shows it earlier.
"""

import signal


def server_is_stopping() -> bool:
    """Whether uvicorn has got a stop signal, or has closed its sockets at its limit of requests."""
    server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    if not any(each.__module__ == "uvicorn.server" for each in type(server).__mro__):
        return False
    is_closed = any(not each.is_serving() for each in getattr(server, "servers", ()))
    return is_closed or getattr(server, "should_exit", False) is True
