"""Ends a process. Python would wait without a limit for the application's threads, pools and children."""

import atexit
import logging
import os
import sys
import threading
import time
from contextlib import suppress
from typing import Final, NoReturn

from tidelog.runtime.stopping import StopRequest, flush_logs

logger = logging.getLogger("tidelog.cli")

_THREADS_SECONDS: Final = 10.0
"""Threads get what a stop has left of the grace time, and at least this long."""
_EXIT_HANDLERS_SECONDS: Final = 60.0
_LOGGING_SECONDS: Final = 5.0
"""A thread that hangs may hold a lock of logging."""


def end_process(code: int) -> NoReturn:
    """Exit now, without waiting for threads and tasks that hang."""
    flush_logs()
    os._exit(code)


def limit_exit(code: int, grace_seconds: float) -> None:
    """Let the process exit as usual, but end it if that takes too long."""
    seconds = max(grace_seconds - max(time.monotonic() - StopRequest.signalled_at, 0), _THREADS_SECONDS)
    # Only one thread may run the exit handlers. The handler that is registered last runs first.
    turn = threading.RLock()
    atexit.register(turn.acquire)

    def skip_threads() -> None:
        if turn.acquire(blocking=False):
            _name_threads("Exiting although these threads still run")
            _kill_children(daemons=False)  # an exit handler ends those, and needs the locks that they hold
            atexit._run_exitfuncs()  # noqa: SLF001
            with suppress(OSError, ValueError):
                sys.stdout.flush()
            end_process(code)

    def skip_exit_handlers() -> None:
        _name_threads("Exiting although the exit handlers have not finished")
        _kill_children(daemons=True)
        end_process(code)

    for timer in (
        threading.Timer(_THREADS_SECONDS / 2, _name_threads, ["The process waits for these threads to end"]),
        threading.Timer(seconds, skip_threads),
        threading.Timer(seconds + _EXIT_HANDLERS_SECONDS, skip_exit_handlers),
        threading.Timer(seconds + _EXIT_HANDLERS_SECONDS + _LOGGING_SECONDS, os._exit, [code]),
    ):
        timer.daemon = True
        timer.start()


def _name_threads(message: str) -> None:
    frames = sys._current_frames()  # noqa: SLF001
    threads = [
        f"{thread.name} in {frame.f_code.co_name} ({frame.f_code.co_filename}:{frame.f_lineno})"
        for thread in reversed(threading.enumerate())
        if not thread.daemon and (frame := frames.get(thread.ident or 0))
    ]
    logger.warning("%s: %s", message, ", ".join(threads))


def _kill_children(*, daemons: bool) -> None:
    """The processes of a pool would otherwise wait for work for ever."""
    if (multiprocessing := sys.modules.get("multiprocessing")) is not None:
        for child in multiprocessing.active_children():
            if daemons or not child.daemon:
                child.kill()
