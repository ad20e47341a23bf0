"""Detects that the pump's thread could not run, and names the handler that prevented it.

That thread sends the worker's claims and heartbeats.

A call into C may hold the interpreter lock until it returns: a regular expression that backtracks, arithmetic
on huge numbers. No other thread runs in that time, so no heartbeat is sent (docs/adr/0009).
"""

import asyncio
import logging
import os
import threading
import time
from math import inf
from pathlib import Path

THREAD_PREFIX = "tidelog-job "
"""The names of threads and tasks that run a job begin with this."""

_logger = logging.getLogger("tidelog.worker")

_MAX_SECONDS = 5.0
_CHECKS_PER_SAMPLE = 5
_RECENT_SECONDS = 1.0
_BUSY_SHARE = 0.2
"""A thread can have caused a stall if it used the CPU for this share of it. It is low, for busy hosts."""


class StallWatch:
    """Logs a warning for each stall of the pump's thread. Create this on the handlers' event loop.

    Args:
        lease_seconds: a stall is logged if it took a third of this time, or 5 seconds if that is shorter.
    """

    def __init__(self, lease_seconds: float) -> None:
        self._seconds = min(lease_seconds / 3, _MAX_SECONDS)
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.current_thread()
        self._ran_at = inf
        self._stalled_at = -inf
        self._cpu: dict[threading.Thread, float] = {}

    async def run(self) -> None:
        """Check regularly, until cancelled."""
        try:
            while True:
                self._cpu = _cpu_by_thread()
                for _ in range(_CHECKS_PER_SAMPLE):
                    await asyncio.sleep(self._seconds / _CHECKS_PER_SAMPLE)
                    self.check()
        finally:
            self._ran_at = inf  # handlers may outlive the pump

    def check(self) -> None:
        """Log a stall that has just ended. Call this on the pump's thread."""
        self.check_from_handler()
        self._ran_at = time.monotonic()

    def check_from_handler(self) -> None:
        """Log a stall that has just ended. Call this from any thread, when a handler starts or ends.

        The pump's thread may check too late, and blame the next handler.
        """
        now = time.monotonic()  # it stops while the machine is suspended
        seconds = now - self._ran_at
        if seconds < self._seconds:
            return
        task = asyncio.current_task(self._loop)  # before reading files, which lets other threads run
        self._ran_at = self._stalled_at = now
        culprit = self._busiest(seconds, task)
        if culprit is None:
            _logger.warning(
                "This worker could not run for %.1f s and sent no heartbeats; its jobs may run again. "
                "Check whether the process was stopped%s or its host is overloaded.",
                seconds,
                "" if self._cpu else ", a handler held the interpreter lock,",
            )
        else:
            _logger.warning(
                "%s held the interpreter lock for %.1f s. The worker sent no heartbeats; its jobs may run "
                "again. Run long calls into C, such as slow regular expressions, in a child process.",
                culprit,
                seconds,
            )

    def has_just_ended(self) -> bool:
        """Whether a stall explains a timeout that expires now."""
        self.check()
        return time.monotonic() - self._stalled_at < _RECENT_SECONDS

    def _busiest(self, seconds: float, task: asyncio.Task[object] | None) -> str | None:
        """The handler or thread that used the CPU most. None if none was busy: the process did not run.

        `task` is the one that the handlers' event loop runs.
        """
        used = {thread: cpu - self._cpu.get(thread, 0.0) for thread, cpu in _cpu_by_thread().items()}
        thread = max(used, key=used.__getitem__, default=None)
        # On a throttled host the holder gets a smaller share, but more than fits between two samples.
        if thread is None or used[thread] < min(seconds * _BUSY_SHARE, self._seconds * (1 + _BUSY_SHARE)):
            return None
        name = thread.name
        if thread is self._loop_thread and task is not None:
            name = task.get_name()
        if name.startswith(THREAD_PREFIX):
            return f"The handler {name.removeprefix(THREAD_PREFIX)}"
        return f"The thread {name}"


def _cpu_by_thread() -> dict[threading.Thread, float]:
    """How many seconds of CPU each thread has used. Empty on systems without /proc."""
    ticks = os.sysconf("SC_CLK_TCK")
    cpu: dict[threading.Thread, float] = {}
    for thread in threading.enumerate():
        file = Path(f"/proc/self/task/{thread.native_id}/stat")
        try:
            # After a fork, Python may keep the id that this thread had in the parent.
            if thread is threading.main_thread() and not file.exists():
                file = Path(f"/proc/self/task/{os.getpid()}/stat")
            stat = file.read_text(encoding="utf-8")
        except OSError:  # it has ended
            continue
        user, system = stat.rpartition(")")[2].split()[11:13]
        cpu[thread] = (int(user) + int(system)) / ticks
    return cpu
