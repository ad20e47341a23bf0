"""Stops a process on SIGINT and SIGTERM, or when its parent has ended."""

import asyncio
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import cache
from math import inf
from typing import ClassVar, Final

logger = logging.getLogger("tidelog.cli")

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
_forking: Final = threading.local()
"""`mask`: the signals that were blocked in this thread before it forked."""


class StopRequest(asyncio.Event):
    """Set when the process must stop. Its listeners are called even while the event loop is blocked."""

    signalled_at: ClassVar[float] = inf
    """When this process got its first stop signal, on the monotonic clock."""

    def __init__(self) -> None:
        super().__init__()
        self._listeners: list[Callable[[], None]] = []
        self.was_signalled = False

    def add_listener(self, listener: Callable[[], None]) -> None:
        """Add a callback. It runs in a signal handler, between two bytecodes, so it must not take a lock."""
        self._listeners.append(listener)

    def notify(self) -> None:
        """Call the listeners, and then note that a signal has arrived."""
        while self._listeners:
            self._listeners.pop()()
        self.was_signalled = True
        StopRequest.signalled_at = min(self.signalled_at, time.monotonic())


@asynccontextmanager
async def stop_on_signals(lifeline: int | None = None) -> AsyncIterator[StopRequest]:
    """Handle SIGINT and SIGTERM. The first sets the event, the second cancels this task, the third exits.

    Args:
        lifeline: a socket of the parent process. The event is also set when the parent has ended. The parent
            logs the signal, so this process does not. Only SIGINT cancels it, because systemd sends SIGTERM
            to both, and the parent passes its own on.
    """
    loop = asyncio.get_running_loop()
    stop = StopRequest()
    is_cancelled = False
    task = asyncio.current_task()

    def on_signal(number: signal.Signals) -> None:
        nonlocal is_cancelled
        if not stop.is_set():
            repeat = "Press Ctrl-C again" if number == signal.SIGINT else "Send it again"
            level = logging.INFO if lifeline is None else logging.DEBUG
            message = "Received %s. Stopping after running work has finished. %s to stop now."
            logger.log(level, message, number.name, repeat)
            stop.set()
        elif lifeline is not None and number == signal.SIGTERM:
            return
        elif not is_cancelled and task is not None:
            logger.warning("Received %s again. Stopping now.", number.name)
            is_cancelled = True
            task.cancel(number.name)
        else:
            os._exit(128 + number)  # even if a thread hangs

    def on_orphaned() -> None:
        if lifeline is not None:
            loop.remove_reader(lifeline)
        logger.warning("The parent process has ended. Stopping.")
        stop.set()

    for number in _SIGNALS:
        loop.add_signal_handler(number, on_signal, number)
        # A blocked event loop does not run `on_signal`; Python still calls this handler.
        signal.signal(number, lambda *_: stop.notify())
    if lifeline is not None:
        loop.add_reader(lifeline, on_orphaned)
    try:
        yield stop
    finally:
        for number in _SIGNALS:
            loop.remove_signal_handler(number)
        if lifeline is not None:
            loop.remove_reader(lifeline)


def flush_logs() -> None:
    """Call this before `os._exit`. Sentry's log handler has no `flush`, and relies on an exit handler."""
    logging.shutdown()
    with suppress(Exception):  # the application may not use Sentry
        sys.modules["sentry_sdk"].flush(timeout=2)


@cache
def reset_signals_in_children() -> None:
    """Give forked children Python's default signal handlers. Has an effect once per process.

    A child inherits the pipe that notifies the event loop of signals. Without this,
    `multiprocessing.Process.terminate()` would stop this process instead of the child.
    """
    os.register_at_fork(
        before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_signals
    )


def _block_signals() -> None:
    # A signal between the fork and the reset would still reach the parent.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset_signals() -> None:
    # A wakeup fd shows that an event loop handles signals. Since Python 3.12, asyncio has removed it by now.
    is_ours = getattr(signal.getsignal(signal.SIGTERM), "__module__", None) == __name__
    if signal.set_wakeup_fd(-1) != -1 or is_ours:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _unblock_signals()
