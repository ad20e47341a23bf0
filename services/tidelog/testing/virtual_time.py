"""Virtual time for handlers: `asyncio.sleep`, `asyncio.timeout` and other timers use the harness's clock.

Handlers share the test's event loop with code that needs real timers, such as a database pool. So a context
variable marks the code of handlers, and of the tasks that they start.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Any
from weakref import WeakKeyDictionary

from tidelog.testing.failures import HarnessError
from tidelog_events.instants import LAST_INSTANT, MAX_SECONDS, SECOND, Instant, from_seconds, later

current_attempt: ContextVar[VirtualAttempt | None] = ContextVar("tidelog_testing_attempt", default=None)
"""The attempt whose handler is running, in its task or thread or in a task that it started."""


class VirtualAttempt:
    """An attempt of a job, the call for a chunk, or a delivery to an observer.

    It is *waiting* if it sleeps, or waits for its cancellation or for another job: only virtual time or the
    test can continue it. Otherwise it is *busy*: it computes, or waits for something real such as a socket.
    Virtual time stops while an attempt is busy.

    Attributes:
        number: attempts are numbered in the order in which they start.
        what: describes it in messages, such as `q/1 (mail)`.
        task: runs the handler, if that is async.
        sleeps: its pending `asyncio.sleep`s.
        is_over: whether it has ended.
        chunks: for how many chunks it waits. Middleware may call the handler twice at once.
        call: the call for its latest chunk.
    """

    def __init__(self, number: int, what: str, timers: VirtualTimers) -> None:
        self.number = number
        self.what = what
        self.timers = timers
        self.task: asyncio.Task[Any] | None = None
        self.sleeps: set[asyncio.TimerHandle] = set()
        self.is_over = False
        self.chunks = 0
        self.call: VirtualAttempt | None = None
        self._waits: set[object] = set()
        self._blocked: list[threading.Event] = []
        self._parked_on: object = None

    @property
    def is_waiting(self) -> bool:
        if self.is_over or self.chunks or self._waits or any(not sleep.cancelled() for sleep in self.sleeps):
            return True
        if not all(woken.is_set() for woken in self._blocked):
            return True
        return self._parked_on is not None and self._parked_on is self.place()

    def place(self) -> object:
        """The innermost object that the handler awaits. It changes when the handler makes progress."""
        place: object = self if self.task is None else self.task.get_coro()
        while (inner := getattr(place, "cr_await", None) or getattr(place, "gi_yieldfrom", None)) is not None:
            place = inner
        return place

    def park(self) -> None:
        """Treat it as waiting until it makes progress."""
        self._parked_on = self.place()

    @contextmanager
    def waiting(self) -> Iterator[Callable[[], None]]:
        """Treat it as waiting within the block, or until the function that this yields is called."""
        wait = object()
        self._waits.add(wait)
        try:
            yield lambda: self._waits.discard(wait)
        finally:
            self._waits.discard(wait)

    def block(self, woken: threading.Event) -> None:
        """Treat it as waiting until `woken` is set. Virtual time or the test will set it."""
        self._blocked = [*(each for each in self._blocked if not each.is_set()), woken]


_SLEEP = "_set_result_unless_cancelled"
"""The callback of `asyncio.sleep`. It distinguishes sleeps from timeouts, which only limit another wait."""


@dataclass(order=True, slots=True)
class _Timer:
    at: Instant
    number: int
    call: Callable[[], None] = field(compare=False)
    is_cancelled: Callable[[], bool] = field(compare=False)
    is_left: Callable[[], bool] = field(compare=False)


class VirtualTimers:
    """Timers on virtual time.

    Args:
        now: returns virtual time.
        start: when `time` was 0.
    """

    def __init__(self, now: Callable[[], Instant], start: Instant) -> None:
        self.now = now
        self._start = start
        self._heap: list[_Timer] = []
        self._count = 0

    def time(self) -> float:
        """`loop.time()` for handlers: seconds since the start."""
        return (self.now() - self._start) / SECOND

    def add(
        self,
        at: Instant,
        call: Callable[[], None],
        is_cancelled: Callable[[], bool],
        is_left: Callable[[], bool] = lambda: False,
    ) -> None:
        """Add a timer.

        Args:
            at: when it fires. At once if that is in the past.
            call: what it does.
            is_cancelled: called before it fires.
            is_left: whether it belongs to a task that has outlived its handler.
        """
        self._count += 1
        heappush(self._heap, _Timer(at, self._count, call, is_cancelled, is_left))

    def instant_of(self, when: float) -> Instant:
        """The instant at which `time` returns `when`."""
        return Instant(round(min(self._start + when * SECOND, LAST_INSTANT)))  # `when` may be infinite

    def after(self, seconds: float) -> Instant:
        """The instant this many seconds from now."""
        return later(self.now(), from_seconds(min(seconds, MAX_SECONDS)))

    def next(self) -> Instant | None:
        """When the next timer fires. None if there is none."""
        while self._heap and self._heap[0].is_cancelled():
            heappop(self._heap)
        return self._heap[0].at if self._heap else None

    def next_of_running(self) -> Instant | None:
        """As `next`, but without tasks that have outlived their handler, which may never end."""
        first = self.next()
        if first is None or not self._heap[0].is_left():
            return first
        wanted = (timer.at for timer in self._heap if not timer.is_cancelled() and not timer.is_left())
        return min(wanted, default=None)

    def fire_due(self) -> bool:
        """Fire the timers that are due, in order. False if there were none."""
        fired = False
        while (at := self.next()) is not None and at <= self.now():
            heappop(self._heap).call()
            fired = True
        return fired

    def call_at(
        self,
        attempt: VirtualAttempt,
        loop: asyncio.AbstractEventLoop,
        when: float,
        callback: Callable[..., Any],
        args: tuple[Any, ...],
        context: Context | None,
    ) -> asyncio.TimerHandle:
        """`loop.call_at` for handlers."""
        within = copy_context() if context is None else context
        handle = asyncio.TimerHandle(when, callback, args, loop, within)
        is_sleep = getattr(callback, "__name__", "") == _SLEEP

        def run() -> None:
            if not handle.cancelled():
                callback(*args)

        def fire() -> None:
            attempt.sleeps.discard(handle)
            loop.call_soon(run, context=within)

        if is_sleep:
            attempt.sleeps.add(handle)
        self.add(self.instant_of(when), fire, handle.cancelled, lambda: attempt.is_over)
        return handle


_users: WeakKeyDictionary[asyncio.AbstractEventLoop, int] = WeakKeyDictionary()


def install(loop: asyncio.AbstractEventLoop) -> None:
    """Switch the timers of handlers on this event loop to virtual time. Other timers stay real.

    Raises:
        HarnessError: it is not one of asyncio's own event loops.
    """
    if not isinstance(loop, asyncio.BaseEventLoop):
        raise HarnessError(
            "A harness needs asyncio's default event loop, and this test runs on "
            f"{type(loop).__module__}.{type(loop).__name__}."
        )
    _users[loop] = _users.get(loop, 0) + 1
    if _users[loop] > 1:
        return
    real_time, real_call_at = loop.time, loop.call_at

    def time() -> float:
        attempt = current_attempt.get()
        return real_time() if attempt is None else attempt.timers.time()

    def call_at(
        when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        attempt = current_attempt.get()
        if attempt is None:
            return real_call_at(when, callback, *args, context=context)
        return attempt.timers.call_at(attempt, loop, when, callback, args, context)

    vars(loop).update(time=time, call_at=call_at)


def uninstall(loop: asyncio.AbstractEventLoop) -> None:
    """Undo one `install`."""
    left = _users.pop(loop, 0) - 1
    if left > 0:
        _users[loop] = left
    elif left == 0:
        vars(loop).pop("time", None)
        vars(loop).pop("call_at", None)


def has_ready_callbacks(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether other callbacks are ready to run on the loop. asyncio has no public way to ask."""
    return bool(vars(loop)["_ready"])
