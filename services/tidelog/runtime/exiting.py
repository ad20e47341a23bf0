"""Ends a process. Python would wait without a limit for the application's threads, pools and children."""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
from contextlib import suppress
from typing import Final, NoReturn

from tidelog.runtime.stopping import flush_logs

logger = logging.getLogger("tidelog.cli")

_THREADS_SECONDS: Final = 10.0
"""A worker and its supervisor may each wait this long after the grace time, within the minute of a pod."""
_EXIT_HANDLERS_SECONDS: Final = 60.0
_LOGGING_SECONDS: Final = 5.0
"""A thread that hangs may hold a lock of logging."""


def end_process(code: int) -> NoReturn:
    """Exit now, without waiting for threads and tasks that hang."""
    flush_logs()
    os._exit(code)


def limit_exit(code: int) -> None:
    """Let the process exit as usual, but end it if that takes too long."""
    # Only one thread may run the exit handlers. The handler that is registered last runs first.
    turn = threading.RLock()
    atexit.register(turn.acquire)

    def skip_threads() -> None:
        if turn.acquire(blocking=False):
            _abandon()
            atexit._run_exitfuncs()  # noqa: SLF001
            with suppress(OSError, ValueError):
                sys.stdout.flush()
            end_process(code)

    def skip_exit_handlers() -> None:
        _abandon()
        end_process(code)

    for timer in (
        threading.Timer(_THREADS_SECONDS, skip_threads),
        threading.Timer(_EXIT_HANDLERS_SECONDS, skip_exit_handlers),
        threading.Timer(_EXIT_HANDLERS_SECONDS + _LOGGING_SECONDS, os._exit, [code]),
    ):
        timer.daemon = True
        timer.start()


def _abandon() -> None:
    """Name the threads that are left, and kill the processes of pools, which would wait for work for ever."""
    frames = sys._current_frames()  # noqa: SLF001
    threads = [
        f"{thread.name} in {frame.f_code.co_name} ({frame.f_code.co_filename}:{frame.f_lineno})"
        for thread in reversed(threading.enumerate())
        if not thread.daemon and (frame := frames.get(thread.ident or 0))
    ]
    logger.warning("Exiting although these threads still run: %s", ", ".join(threads))
    if (multiprocessing := sys.modules.get("multiprocessing")) is not None:
        for child in multiprocessing.active_children():
            child.kill()
