"""Measures the work of a handler: its time without the waits for Tidelog (docs/how-to/history.md)."""

import threading
from collections.abc import Callable
from typing import Final

_lock: Final = threading.RLock()


class WorkMeter:
    """A stopwatch for one attempt, or for the call of a chunk. Any thread may use it.

    It stands still while something waits for Tidelog, unless a step works in another branch. Other tasks and
    threads of a handler are unknown, so their work during such a wait is missed. That is why a call of the
    client counts as a wait only once it is slow.

    Args:
        clock: returns monotonic seconds.
    """

    __slots__ = ("_clock", "_is_on", "_running_since", "_seconds", "_shares", "_steps", "_waits")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._is_on = False
        self._waits = 0
        self._steps = 0
        self._running_since: float | None = None
        self._seconds = 0.0
        self._shares: tuple[tuple[WorkMeter, int], ...] = ()

    def start(self) -> None:
        """The handler begins. Nothing can wait yet."""
        self._is_on = True
        self._running_since = self._clock()

    def stop(self) -> None:
        """The handler has ended. Tasks that outlive it do not count."""
        self._is_on = False
        self.count()

    def count(self, *, waits: int = 0, steps: int = 0, ago: float = 0.0) -> None:
        """Add to the waits for Tidelog, which began so many seconds `ago`, and to the steps that work."""
        with _lock:
            self._waits += waits
            self._steps += steps
            is_working = self._is_on and (self._steps > 0 or not self._waits)
            if is_working and self._running_since is None:
                self._running_since = self._clock()
            elif not is_working and self._running_since is not None:
                self._seconds += max(self._clock() - ago - self._running_since, 0.0)
                self._running_since = None

    def share(self, call: WorkMeter, jobs: int) -> None:
        """Add an equal share of a call that serves so many jobs."""
        self._shares += ((call, jobs),)

    def seconds(self) -> float:
        """The work so far."""
        with _lock:
            seconds = self._seconds
            if self._running_since is not None:
                seconds += self._clock() - self._running_since
        for call, jobs in self._shares:
            seconds += call.seconds() / jobs
        return seconds
