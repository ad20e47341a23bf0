"""Threads for handlers that are plain functions, and calls from threads to an event loop."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context
from queue import SimpleQueue
from typing import TypeAlias

Work: TypeAlias = Callable[[], None]


def is_running(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether this thread runs the event loop."""
    try:
        return asyncio.get_running_loop() is loop
    except RuntimeError:
        return False


class DaemonThreads:
    """Runs each piece of work in an idle thread, or in a new one. The caller limits how many run.

    The threads are daemons: those of `concurrent.futures` are joined at exit, so one handler that hangs would
    keep the process alive. Each piece of work has a new `contextvars` context, and must not raise.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._work: SimpleQueue[Work | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._idle = 0
        self._count = 0

    def submit(self, work: Work) -> None:
        """Run the work soon. Thread-safe."""
        with self._lock:
            if self._idle:
                self._idle -= 1
            else:
                self._count += 1
                threading.Thread(target=self._run, name=f"{self._name}-{self._count}", daemon=True).start()
        self._work.put(work)

    def close(self) -> None:
        """End idle threads now and busy ones after their work. Does not wait."""
        with self._lock:
            for _ in range(self._count):
                self._work.put(None)

    def _run(self) -> None:
        while (work := self._work.get()) is not None:
            Context().run(work)
            with self._lock:
                self._idle += 1


class CallQueue:
    """Runs calls from any thread on an event loop, in order. Calls must not raise.

    It wakes the loop once for many calls. `call_soon_threadsafe` wakes it for each one, which is too slow
    when hundreds of jobs start or end at once. There is no lock, so signal handlers may add calls too. No
    call is missed, because `_run` clears `_is_awake` before it takes the calls.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: deque[Callable[[], object]] = deque()
        self._is_awake = False

    def call_soon(self, call: Callable[[], object]) -> bool:
        """Run the call on the loop soon. Returns False if the loop is closed."""
        self._calls.append(call)
        if not self._is_awake:
            self._is_awake = True
            try:
                self._loop.call_soon_threadsafe(self._run)
            except RuntimeError:  # the loop is closed
                self._is_awake = False
                return False
        return True

    def _run(self) -> None:
        self._is_awake = False
        while self._calls:
            self._calls.popleft()()
