"""Recognizes the error of a handler whose program got the same stop signal as the worker.

systemd and Ctrl-C signal all processes at once. A signal concerns the whole process, so this state is global.
"""

import asyncio
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from subprocess import CalledProcessError
from typing import Final

from tidelog.util.web_server import server_is_stopping

_EXIT_CODES: Final = (-signal.SIGTERM, -signal.SIGINT, 128 + signal.SIGTERM, 128 + signal.SIGINT)
"""A shell adds 128 to the number of the signal that has ended its program."""
_SIGNAL_SECONDS: Final = 1.0
"""Python handles signals in the main thread, so another thread may see the end of its program first."""
_watches: Final[list[Callable[[], bool]]] = []


@contextmanager
def watch_for_stop(was_signalled: Callable[[], bool]) -> Iterator[None]:
    """Within the block, `was_signalled` tells whether this process has received a stop signal."""
    _watches.append(was_signalled)
    try:
        yield
    finally:
        _watches.remove(was_signalled)


def is_group_stop(error: BaseException | None) -> bool:
    """Whether a stop signal has ended the handler's program, and this process has received one too."""
    if not _watches or not _is_from_signal(error):
        return False
    deadline = time.monotonic() + _SIGNAL_SECONDS
    while not any(was_signalled() for was_signalled in _watches):
        if threading.current_thread() is threading.main_thread() or time.monotonic() > deadline:
            return server_is_stopping()
        time.sleep(0.01)  # a signal handler cannot set an event, which takes a lock
    return True


async def wait_for_group_stop(error: BaseException) -> None:
    """Call this before `is_group_stop` on an event loop, where a web server needs a moment to stop."""
    if _watches and _is_from_signal(error):
        deadline = time.monotonic() + _SIGNAL_SECONDS
        while time.monotonic() < deadline and not any(each() for each in _watches):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def _is_from_signal(error: BaseException | None) -> bool:
    with suppress(BaseException):  # every attribute may be the handler's code, and causes may form a circle
        if isinstance(error, CalledProcessError):
            return error.returncode in _EXIT_CODES
        if isinstance(error, BaseExceptionGroup):
            return all(map(_is_from_signal, error.exceptions))
        return error is not None and _is_from_signal(error.__cause__)
    return False
